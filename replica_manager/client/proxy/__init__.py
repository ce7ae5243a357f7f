"""`spare proxy`, which gives unmodified HTTP clients failover between a cell's servers.

In:     HTTP or HTTPS connections.
Out:    framed-protocol requests to the cell; HTTP responses; log lines for the operator.
Owns:   the pool of client ids, and the assignment of ids to connections.
Never:  reports a request as not executed if the cell may have executed it.
"""
