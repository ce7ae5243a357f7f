"""The stores in which an unmodified service keeps its state: directories, MariaDB, PostgreSQL and Redis.

In:     the changes that the service makes; updates and snapshots from other replicas.
Out:    canonical updates, undo data and snapshots.
Owns:   the interface of one store (`store`), its implementations, and `service_state`, which keeps all stores of a
        service at the same sequence number and makes them durable.

An unmodified service commits in several stores, so no cursor is atomic with its state. The durable state is therefore
one journal, a snapshot followed by updates, from which any store can be rebuilt. When the updates outgrow the snapshot
and 8 MiB, a new snapshot replaces both. A start rebuilds directories and Redis. MariaDB and PostgreSQL instead recover
from their own files, and undo what has happened since the last sync (`resume_point`); if they cannot, they are rebuilt
too. Only if the manager has had the disk closed does a start keep the directories, and every database whose content
survives a shutdown. Any other start takes the path of a start after a power cut.

Rebuilding and compacting take time in proportion to the state, and the replica executes nothing meanwhile. The disk
needs up to five times the state: the live stores, the shadow copy against which files are compared, the snapshot, the
updates and the next snapshot. Of a large file, only the written blocks are compared, if they are known for certain
(`files.written`). A file with a writable mapping is compared after every request (`files.mappings`).

An update is a request's sorted net effect, because row order depends on query plans. MariaDB uses its binary log,
which omits cascaded rows, so undoing such a request rebuilds the store. PostgreSQL uses triggers, because logical
decoding omits schema changes. A schema change travels as content, since a replayed statement may read the clock.
A large PostgreSQL database omits the rows that a replica can derive from its own (`postgresql.migration`).
Small tables are rewritten in key order, because PostgreSQL's physical order differs between replicas.

A defect in applying updates or loading snapshots would make every journal useless at once. The live stores are
therefore flushed after each write, and kept through a rebuild (`live_copies`). `spare service dump` can read them.
"""
