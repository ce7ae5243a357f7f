"""`spare proxy`, which gives unmodified HTTP clients failover between a cell's servers.

In:     HTTP or HTTPS connections.
Out:    framed-protocol requests to the cell; HTTP responses; log lines for the operator.
Owns:   the pool of client ids, and the assignment of ids to connections.
Never:  reports a request as not executed if the cell may have executed it.

The framed protocol has its own port, because guessing the protocol invites request smuggling. That port checks that a
payload is exactly one HTTP request. The proxy stays connected to all servers for fast failover, and reuses client ids,
because opening one costs a log entry. An id is reused after an undecided request too: its next number keeps that
request from executing later. Each proxy or library client holds `f+1` connections, which does not suit thousands of
client processes.
"""
