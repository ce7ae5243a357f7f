"""The client side of the framed protocol: a client library, and a proxy for plain HTTP clients.

In:     requests from an application or from unmodified HTTP clients; the servers' addresses.
Out:    the reply that the cell agreed on, or an outcome that states whether the request may have been executed.
Owns:   connections to all servers; requests until they have an outcome; client ids.
Never:  retries a request under another number or id, because only an identical retry is executed at most once.

A request passes through `proxy.server` (the process), `intake.http_listener`, `proxy.port` (client ids for
connections), `failover_client` (sockets and timers), and `failover_core` (decisions, no I/O).
`framed_client` is a single connection without failover.

The modes `pbft` and `rebft` have their own path, which imports none of the failover code: `proxy.voting_server`,
`proxy.voting_ports`, `voting_client` and `voting_core`. Both proxies are built on `proxy.front`.

With `--outside`, `gateway` wraps the client of either proxy. It delivers the service's mail and makes its calls.
With `--postgres-listen`, `postgres` serves PostgreSQL clients through the port of either proxy.
"""
