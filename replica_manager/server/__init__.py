"""The server and witness processes: the I/O around the pure `core` and `agreement` packages. Trusted.

In:     client requests, peer messages, frames from domains, hypervisor events, operator commands.
Out:    replies, peer messages, frames to domains, hypervisor calls, log writes, events.
Owns:   every socket, file, thread and timer of a member.
Never:  interprets a request or a reply, or decides a vote; the core does that.

Start reading at `main` (server) or `witness`. `assembly` builds a server, and `replica` runs its core.
"""
