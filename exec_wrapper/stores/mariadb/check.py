"""Checks a MariaDB database: the checksums of all InnoDB pages, and small InnoDB tables with `CHECK TABLE`.

That statement finds what no checksum shows, such as a write that the disk has lost. With other engines it would also
update the statistics, and thus change the query plans of this replica alone.
"""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from exec_wrapper.scrub.innodb_pages import Layout, check_innodb_pages
from exec_wrapper.scrub.steps import QUERIED_BYTES_MAX, Check, Damage, Query, Uncovered
from exec_wrapper.stores.mariadb.catalog import INNODB
from exec_wrapper.stores.mariadb.connection import Row, literal, quote
from exec_wrapper.stores.sql_records import text

Execute = Callable[[bytes], list[Row]]

# A partitioned table would forget its counter if the statement closed it.
_FACTS = b"""
    SELECT engine, data_length + index_length <= %d AND create_options NOT LIKE '%%partitioned%%'
    FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = %s AND table_type = 'BASE TABLE'
"""


def read_layout(execute: Execute) -> Layout:
    """Ask the server where its files are. A check cannot, because it reads pages even while the connection is busy."""
    select = "SELECT " + ",".join("@@innodb_" + name for name in Layout._fields)
    return Layout(*(os.fsdecode(value or b"") for value in execute(select.encode())[0]))


def check_mariadb(directory: Path, layout: Layout, execute: Execute) -> Check:
    """`execute` runs a statement on the store's current connection."""
    yield from check_innodb_pages(directory, layout)
    tables: list[bytes] = []
    yield Query(lambda: tables.extend(row[0] for row in execute(b"SHOW TABLES")))
    for table in tables:
        yield Query(partial(_check_table, execute, table))


def _check_table(execute: Execute, table: bytes) -> Uncovered | None:
    for engine, is_checked in execute(_FACTS % (QUERIED_BYTES_MAX, literal(table))):
        if engine in (b"MyISAM", b"Aria", b"CSV"):
            return Uncovered(f"the files of {text(engine)} tables were not checked; use InnoDB")
        if engine in (INNODB, None) and is_checked != b"0":  # A table that cannot be opened has no engine.
            verdict = execute(b"SET STATEMENT lock_wait_timeout = 0 FOR CHECK TABLE " + quote(table))[-1][3]
            if verdict == b"Corrupt":
                raise Damage(f"CHECK TABLE reports MariaDB's table {text(table)} as corrupt")
            if verdict != b"OK":
                return Uncovered(f"CHECK TABLE has failed on the table {text(table)}")
    return None
