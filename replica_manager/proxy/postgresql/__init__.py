"""The part of the proxy that serves PostgreSQL clients: `spare proxy --postgres-listen`.

In:     connections that speak version 3.0 of PostgreSQL's protocol.
Out:    requests to the cell; the replies that the cell has voted on.
Owns:   TLS, logins, sessions and the open transaction.
Never:  passes a statement on before its client has logged in, or a row before it was voted on.
Source: the PostgreSQL manual, "Frontend/Backend Protocol".

`listener` takes a connection through TLS and the login (`scram`), and then hands it to `database`. Its
`session` gives each step a `route`: by itself or in `batches`, on one of the `pins`, in `rounds`, or with the turn.
The decisions have no I/O: `phases` has the transitions of a transaction, `routing` chooses the way of a step, and
`deadlocks` ends cycles among the waits that each step's `waiter` reports. `clean_up` follows an ended session.
"""
