"""Simulates the PostgreSQL sessions of a proxy, in virtual time.

The proxy's real code runs between a `workload` of clients and a model of the replicas (`model_cell`, `model_sql`).
Each seed draws the settings, the faults and the internal `limits`. The `record` has only what the clients have seen,
and `rules` judges it. `tests.postgres.interleaved.crowd` applies the same workload and rules to real databases.

The model knows only the simple query protocol and the `statements` of the workload.
"""
