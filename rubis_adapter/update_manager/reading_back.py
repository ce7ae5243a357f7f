"""Reads back the rows that a transaction has changed, just before it commits.

Rows are read once per transaction rather than once per statement, to save round trips. A typical request changes one
row in each of two or three tables, and a single SELECT reads them all.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from sqlalchemy import Connection, Select, Table, bindparam, select

from rubis_adapter.errors import UnsupportedStatement
from rubis_adapter.schema import SERVICE_TABLES
from rubis_adapter.update_manager.row_images import COLUMN_COUNTS, encode_values

KEYS_PER_READ: Final = 500
STATEMENTS_REMEMBERED_MAX: Final = 256

Key = tuple[int, int]
"""The table's index in `SERVICE_TABLES`, and the row's id."""
Values = list[bytes] | None
"""The encoded values of all columns except `id`, in table order; None if the row does not exist."""

_BY_IDS: Final = [select(table).where(table.c.id.in_(bindparam("keys", expanding=True))) for table in SERVICE_TABLES]


def read_back(connection: Connection, touched: Mapping[Key, bool]) -> dict[Key, Values]:
    """Return the current values of the touched rows.

    Args:
      connection: the connection with the transaction that changed the rows.
      touched: for each row, whether it must exist; False if the last statement that touched it was a DELETE.

    Raises:
      UnsupportedStatement: a row is missing although no statement deleted it.
    """
    by_table: dict[int, list[int]] = {}
    for table, row_id in sorted(touched):
        by_table.setdefault(table, []).append(row_id)
    alone = [(table, ids[0]) for table, ids in by_table.items() if len(ids) == 1 and touched[table, ids[0]]]
    found: dict[Key, Values] = dict(_read_together(connection, alone)) if alone else {}
    for table in by_table.keys() - {table for table, _ in alone}:
        for row in _rows(connection, table, by_table[table]):
            found[table, row[0]] = encode_values(table, row)
    for (table, row_id), must_exist in touched.items():
        if (table, row_id) not in found:
            if must_exist:
                name = SERVICE_TABLES[table].name
                raise UnsupportedStatement(f"{name}: row {row_id} is not found under its key after the statement")
            found[table, row_id] = None
    return found


def _read_together(connection: Connection, keys: Sequence[Key]) -> dict[Key, list[bytes]]:
    """Read one row from each of several tables in one query. The result is empty if any row is missing."""
    statement = _joined(tuple(table for table, _ in keys))
    values = connection.execute(statement, {f"id_{number}": row_id for number, (_, row_id) in enumerate(keys)}).first()
    if values is None:
        return {}
    found, start = {}, 0
    for table, _ in keys:
        row = values[start : start + COLUMN_COUNTS[table]]
        found[table, row[0]] = encode_values(table, row)
        start += len(row)
    return found


@lru_cache(maxsize=STATEMENTS_REMEMBERED_MAX)
def _joined(tables: tuple[int, ...]) -> Select[Any]:
    """Build a query that joins one row from each table, each selected by its own key."""
    first, *others = (SERVICE_TABLES[table] for table in tables)
    rows: Any = first
    for number, table in enumerate(others, 1):
        rows = rows.join(table, _has_id(table, number))
    return select(*(SERVICE_TABLES[table] for table in tables)).select_from(rows).where(_has_id(first, 0))


def _has_id(table: Table, number: int) -> Any:
    return table.c.id == bindparam(f"id_{number}")


def _rows(connection: Connection, table: int, ids: Sequence[int]) -> Iterator[Any]:
    for start in range(0, len(ids), KEYS_PER_READ):
        yield from connection.execute(_BY_IDS[table], {"keys": ids[start : start + KEYS_PER_READ]})
