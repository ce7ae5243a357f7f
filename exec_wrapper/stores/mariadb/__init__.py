"""A MariaDB database as a store.

In:     the server's binary log (`binlog`, `events`); the records of other replicas; SQL dumps (`dump`).
Out:    updates, undo data and snapshots, as records of rows (`content`) and of definitions (`catalog`).
Owns:   the store's own `connection`, and the `history` with which a start returns to a mark.
Never:  imports the driver here or in `binlog`, which hosts and images without MariaDB load too.
"""
