"""The domain's side of a cell that serves PostgreSQL clients. `replica_manager.proxy.postgresql` is the other.

In:     the steps of transactions, from the proxy (`protocol.sql`).
Out:    the server's messages in canonical form; updates and snapshots.
Owns:   the connections to the server, and a store whose state includes the system catalogs.
Never:  lets a reply depend on what a replica has cached.

A *step* is a client's messages up to a Query, Sync or Flush. The *transcript* of a transaction is its steps so far,
each with its time, its seed and the digest of its result. Every request has the whole transcript: a short tail in the
request, and the rest *staged* in the replicated state. Any replica can thus execute any request, by replaying the
transcript. A replica keeps the latest transaction open so that it need not, but that is only a cache. Open
transactions therefore survive rewinds, recoveries and power cuts without any help from a manager.

Readers and the writers of *rounds* are open at the same time. The *window* in the replicated state lets any replica
rebuild them; see docs/internals/rules/postgresql-concurrency.md. `engine` coordinates `readers`, `writers` and
`rebuild`.

Only a step that ends a writing transaction changes the state. All others are tried as unordered reads.
"""
