"""Links between the members of a cell, over mutual TLS 1.3, and fencing of a silent server.

In:     messages to other members, bytes from the private network.
Out:    messages from authenticated members; link up, link down and refusal events.
Owns:   the peer port, one connection per pair of members, the send queues.
Never:  passes on a byte before the sender's certificate is verified; retransmits a lost frame.

From the wire up: `link` (TLS and frames), `connection`, `transport`, `codec`, `channel` (messages), `messaging`.

Each pair of members has one TLS connection, since a second could hide a half-dead one. TLS runs over memory buffers, so
it can be tested without sockets. The identity is the certificate's URI. Links are lossy on purpose: a full queue drops
its oldest frames, and the protocols retransmit. Long messages are repeated slowly, so that they can arrive over a slow
link.
"""
