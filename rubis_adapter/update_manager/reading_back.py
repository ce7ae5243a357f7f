"""Reads back the rows that a transaction has changed, just before it commits.

Rows are read once per transaction rather than once per statement, to save round trips. A typical request changes one
row in each of two or three tables, and a single SELECT reads them all. That SELECT returns all numbers and times
in one column, because PyMySQL's work per result column dominates the cost. If they do not have exactly the expected
form, as in a column with a wrong type, the rows are read again column by column. SQLite has no round trips to
save, so its rows are always read in that way.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Select, Table, bindparam, func, literal_column, select

from rubis_adapter.databases import is_sqlite
from rubis_adapter.errors import UnsupportedStatement
from rubis_adapter.schema import SERVICE_TABLES
from rubis_adapter.update_manager.row_images import encode_values

KEYS_PER_READ: Final = 500
STATEMENTS_REMEMBERED_MAX: Final = 256

Key = tuple[int, int]
"""The table's index in `SERVICE_TABLES`, and the row's id."""
Values = list[bytes] | None
"""The encoded values of all columns except `id`, in table order; None if the row does not exist."""

_FORMS: Final[Mapping[type, str]] = {
    int: r"-?\d+",
    Decimal: r"-?\d+\.\d\d",
    datetime: r"(?!0000)\d{4}-(?!00)\d\d-(?!00)\d\d \d\d:\d\d:\d\d",
}
_PARSERS: Final[Mapping[type, Callable[[str], Any]]] = {int: int, Decimal: Decimal, datetime: datetime.fromisoformat}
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
    found: dict[Key, Values] = dict(_read_together(connection, alone)) if alone and not is_sqlite(connection) else {}
    for table in by_table.keys() - {table for table, _ in found}:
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
    """Read one row from each of several tables in one query.

    The result is empty if a row is missing, or if a value does not have the form that the schema prescribes.
    """
    query = _packed_query(tuple(table for table, _ in keys))
    row = connection.execute(query.statement, {f"id_{n}": row_id for n, (_, row_id) in enumerate(keys)}).first()
    if row is None or not query.form.fullmatch(row[0]):
        return {}
    packed, texts = iter(row[0].split(",")), iter(row[1:])
    found = {}
    for (table, _), parsers in zip(keys, query.parsers, strict=True):
        values = [next(texts) if parse is None else parse(next(packed)) for parse in parsers]
        found[table, values[0]] = encode_values(table, values)
    return found


class _PackedQuery(NamedTuple):
    """A query whose first column holds all numbers and times, separated by commas. The texts follow."""

    statement: Select[Any]
    form: re.Pattern[str]
    parsers: Sequence[Sequence[Callable[[str], Any] | None]]
    """By table and column; None for a text."""


@lru_cache(maxsize=STATEMENTS_REMEMBERED_MAX)
def _packed_query(tables: tuple[int, ...]) -> _PackedQuery:
    """Build a query that joins one row from each table, each selected by its own key."""
    first, *others = definitions = [SERVICE_TABLES[table] for table in tables]
    rows: Any = first
    for number, table in enumerate(others, 1):
        rows = rows.join(table, _has_id(table, number))
    columns = [column for table in definitions for column in table.columns]
    packed = [column for column in columns if column.type.python_type in _FORMS]
    texts = [column for column in columns if column.type.python_type not in _FORMS]
    return _PackedQuery(
        select(func.concat_ws(literal_column("','"), *packed), *texts).select_from(rows).where(_has_id(first, 0)),
        re.compile(",".join(_FORMS[column.type.python_type] for column in packed)),
        [[_PARSERS.get(column.type.python_type) for column in table.columns] for table in definitions],
    )


def _has_id(table: Table, number: int) -> Any:
    return table.c.id == bindparam(f"id_{number}")


def _rows(connection: Connection, table: int, ids: Sequence[int]) -> Iterator[Any]:
    for start in range(0, len(ids), KEYS_PER_READ):
        yield from connection.execute(_BY_IDS[table], {"keys": ids[start : start + KEYS_PER_READ]})
