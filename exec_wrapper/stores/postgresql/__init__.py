"""The PostgreSQL database of a service as a store. `adapters.sql` builds another store on `base` and `rows`.

In:     the rows that triggers log (`capture.sql`); the records of other replicas; SQL dumps (`dump`).
Out:    updates, undo data and snapshots, as records of rows, sequences and definitions (`schema`, `migration`).
Owns:   the store's own connection (`session`), and the `history` with which a start returns to a mark.
Never:  imports the driver here or in `dump_script`, which images without PostgreSQL load too.
"""
