"""Where an unmodified service keeps its state: directories, MariaDB and PostgreSQL.

`store` is the interface of one store.  `service_state` moves all stores of a service together, and makes them durable.
"""
