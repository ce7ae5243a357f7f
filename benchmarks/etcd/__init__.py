"""`spare bench etcd`: compares a whole cell of the key-value service with three members of etcd.

In:     the numbers of clients, the size of a value, and the rounds.
Out:    `report.json`: throughput, latency and CPU time per write, and the ratios of the cell to etcd.
Owns:   the cell, the members of etcd (`members`), and the clients of both (`load`, `messages`).
Never:  reports a write that a power failure could lose.
Source: the manual of etcd 3.4.

Both systems run on loopback, tolerate one fault, use TLS between their members, and keep their stores on disk. Clients
connect to the leader without TLS.
"""
