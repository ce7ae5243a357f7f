"""`spare proxy`, which gives unmodified clients failover between a cell's servers.

In:     HTTP, HTTPS, PostgreSQL and NFS connections.
Out:    framed-protocol requests to the cell; responses; the service's mail and calls; log lines for the operator.
Owns:   the listening sockets, and the proxy's links to the servers.
Never:  reports a request as not executed if the cell may have executed it.

`server` is the process for the mode `spare`. `voting_server` is that for `pbft` and `rebft`, and imports none of the
failover code. Both are built on `listeners`. `http` passes requests to the client library. With `--postgres-listen`,
`postgresql` serves SQL clients. With `--outside`, `gateway` delivers the service's mail and makes its calls.
With `--nfs-listen`, `nfs` serves NFS clients. Each of these folders has a module `part`, which is registered in the
table `listeners.PARTS`.

The framed protocol has its own port, because guessing the protocol invites request smuggling. That port checks that a
payload is exactly one HTTP request. The proxy stays connected to all servers for fast failover, and reuses client ids,
because opening one costs a log entry. An id is reused after an undecided request too: its next number keeps that
request from executing later. Each proxy or library client holds `f+1` connections, which does not suit thousands of
client processes.
"""
