"""Remembers the rows that the application has locked and read, so that capturing their UPDATE needs no further read.

A page typically reads a row with `SELECT … WHERE id = … FOR UPDATE`, and then updates it by the same id. The values are
taken from the database's answer to that SELECT. The lock keeps them current until this transaction changes the table.
SQLite's driver reports no row count for a SELECT, so nothing is remembered there.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from sqlalchemy import BinaryExpression, BindParameter, Connection, CursorResult, Select, Table, Update
from sqlalchemy.sql import operators

from rubis_adapter.schema import SERVICE_TABLES
from rubis_adapter.update_manager.row_images import encode_values

ROWS_MAX: Final = 1000
"""Further rows are not remembered, and are read again if they are updated."""

_PLACES: Final[Mapping[object, tuple[int, int]]] = {
    column: (table, place)
    for table, definition in enumerate(SERVICE_TABLES)
    for place, column in enumerate(definition.columns, -1)
}
"""Each column's table, and its index counted from the first column after `id`."""


class LockedRows:
    """The locked rows of the transactions in progress. Call `clear` whenever a transaction ends."""

    def __init__(self) -> None:
        """Start with no rows."""
        self._rows: dict[tuple[Connection, int, int], Mapping[int, object]] = {}

    def clear(self) -> None:
        """Forget all rows."""
        self._rows.clear()

    def forget(self, table: int) -> None:
        """Forget the rows of a table that a statement may change."""
        self._rows = {key: row for key, row in self._rows.items() if key[1] != table}

    def note(self, statement: Select[Any], parameters: Mapping[str, Any], result: CursorResult[Any]) -> None:
        """Remember the row of a locking read of plain columns by id. `result` is not consumed."""
        places = [_PLACES.get(column) for column in statement.selected_columns]
        if not places or places[0] is None or result.cursor.rowcount != 1 or len(self._rows) >= ROWS_MAX:
            return
        table = places[0][0]
        row_id = selected_id(statement, SERVICE_TABLES[table], parameters)
        if row_id is None or any(place is None or place[0] != table for place in places):
            return
        row = result.cursor.fetchone()
        result.cursor.scroll(0, "absolute")
        if row is not None and len(row) == len(places):
            self._rows[result.connection, table, row_id] = {
                place[1]: value for place, value in zip(places, row, strict=True) if place is not None
            }

    def former(self, connection: Connection, table: int, row_id: int, places: Sequence[int]) -> dict[int, bytes] | None:
        """Return the encoded values of a row's columns by index, or None unless all of them are remembered."""
        row = self._rows.get((connection, table, row_id))
        if row is None or any(place not in row for place in places):
            return None
        return dict(zip(places, encode_values(table, [row_id, *(row[place] for place in places)]), strict=True))


def selected_id(statement: Select[Any] | Update, table: Table, parameters: Mapping[str, Any]) -> int | None:
    """Return the id if the statement's whole condition is `table.id = <integer>`, and None otherwise."""
    match statement._where_criteria:
        case [BinaryExpression(operator=operators.eq, right=BindParameter() as right) as condition]:
            if right.unique and any(name.startswith(("id_", "param_")) for name in parameters):
                return None  # A parameter could replace the value under the name that the compiler generates.
            row_id = parameters.get(right.key, right.effective_value)
            return row_id if condition.left is table.c.id and type(row_id) is int else None
        case _:
            return None
