"""NFS servers and Linux's own client, for measurements and tests.

In:     a directory for a server's state, and shell commands.
Out:    what the commands print when they run on a mount of that server.
Owns:   the `servers`, and the guest that mounts them (`kernel_client`).
Never:  mounts anything on the host.
"""
