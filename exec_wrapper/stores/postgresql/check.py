"""Checks a PostgreSQL database: the checksums of all pages, and the B-trees of small tables with `amcheck`.

`amcheck` finds what no checksum shows, such as a write that the disk has lost. It runs between requests, because in the
background its locks would block them, and its snapshot would keep dead rows on this replica alone.
"""

from functools import partial
from pathlib import Path
from typing import Any, Callable, List, Optional, Tuple

import psycopg2

from exec_wrapper.scrub.postgresql_pages import check_postgresql_pages
from exec_wrapper.scrub.steps import BUSY, QUERIED_BYTES_MAX, Check, Damage, Query, Uncovered

Execute = Callable[[str], List[Tuple[Any, ...]]]

# An expression or a predicate would run the service's code, so only the structure of such an index is checked.
_INDEXES = """
    SELECT c.oid, c.oid::regclass::text, indrelid, num_nonnulls(indexprs, indpred) = 0
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam
    WHERE c.oid >= 16384 AND relkind = 'i' AND relpersistence <> 't' AND amname = 'btree' AND indisvalid AND indisready
"""
_IS_LOCKED = """
    SELECT count(*) FROM pg_lock_status() WHERE mode = 'AccessExclusiveLock' AND locktype IN ('relation', 'object')
"""
# The functions exist only in this transaction, so that the catalogs stay equal on all replicas. In a database for SQL
# clients, the usual `pg_table_size` returns NULL.
_CHECK = """
    CREATE FUNCTION spare_capture.check_index(regclass, boolean) RETURNS void LANGUAGE c STRICT
    AS '$libdir/amcheck', 'bt_index_check';
    CREATE FUNCTION spare_capture.checked_bytes(regclass) RETURNS bigint LANGUAGE internal STRICT AS 'pg_table_size';
    SELECT spare_capture.check_index({index}, {is_plain})
    WHERE greatest(spare_capture.checked_bytes({table}), spare_capture.checked_bytes({index})) <= {bytes_max}
"""
_CORRUPTED, _LOCK_TIMEOUT = ("XX001", "XX002"), "55P03"


def check_postgresql(directory: Path, execute: Execute) -> Check:
    """`execute` runs statements on the store's current connection."""
    yield from check_postgresql_pages(directory)
    indexes: List[int] = []
    yield Query(lambda: indexes.extend(row[0] for row in execute(_INDEXES)))
    for index in indexes:
        yield Query(partial(_check_index, execute, index))


def _check_index(execute: Execute, index: int) -> Optional[Uncovered]:
    if execute(_IS_LOCKED)[0][0]:  # The transaction of an SQL client stays open between its requests.
        return BUSY
    for _, name, table, is_plain in execute(_INDEXES + " AND c.oid = %d" % index):
        execute("BEGIN; SET LOCAL lock_timeout = 100")
        try:
            execute(_CHECK.format(index=index, table=table, is_plain=is_plain, bytes_max=QUERIED_BYTES_MAX))
        except psycopg2.Error as error:
            if error.pgcode in _CORRUPTED:
                raise Damage("PostgreSQL's index %s is broken, or does not match its table" % name) from None
            if error.pgcode == _LOCK_TIMEOUT:
                return BUSY
            return Uncovered("amcheck has failed on the index %s with SQLSTATE %s" % (name, error.pgcode))
        finally:
            execute("ROLLBACK")
    return None
