"""`spare bench stores`: whether a small request costs more when its store is ten times as large.

In:     the names of `cases`.
Out:    the CPU time of a write and of a read at both sizes, and their ratios (`run`).
Owns:   the cells for each kind of store, with their clients (`cells`), and the wrapped service in `site`.
Never:  reaches into a replica. It fills and uses a store as a client does.
"""
