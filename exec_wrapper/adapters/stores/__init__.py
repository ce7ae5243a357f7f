"""The stores in which an unmodified service keeps its state: directories, MariaDB and PostgreSQL.

In:     the changes that the service makes; updates and snapshots from other replicas.
Out:    canonical updates, undo data and snapshots.
Owns:   the interface of one store (`store`), its implementations, and `service_state`, which keeps all stores of a
        service at the same sequence number and makes them durable.
"""
