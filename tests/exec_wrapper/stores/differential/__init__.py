"""A seeded property test of the SQL stores: a replicated database behaves like the database alone.

`comparison` runs the requests of a seed on three servers. The module named after each database generates the requests,
and exports its generator as `WORKLOAD`.

    python -m tests.exec_wrapper.stores.differential --database postgresql --statements 100000 --first 1
"""
