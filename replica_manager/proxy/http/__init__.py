"""The path of an HTTP request through the proxy, from `intake.http_listener` to a client library.

In:     whole requests, each with its connection.
Out:    calls to the failover client (`port`) or the voting client (`voting_ports`); the lines of the `access_log`.
Owns:   the pool of client ids, and the assignment of ids to connections.
Never:  opens a socket.
"""
