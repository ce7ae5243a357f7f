"""Applies updates from other replicas directly to the database, in merged batches.

Only the last image of each row is written, using multi-row statements. The application is not involved.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, TypeVar

from sqlalchemy import Connection

from rubis_adapter.databases import delete_sql, insert_rows, truncate
from rubis_adapter.errors import MalformedUpdate
from rubis_adapter.schema import SERVICE_TABLES, SPARE_STATE_ROW, spare_state
from rubis_adapter.update_manager.row_images import FORMAT, RowImage, Value, decode_images, encode_row

ROWS_PER_STATEMENT: Final = 200
"""Even with the longest texts, this stays below MariaDB's `max_allowed_packet` and PostgreSQL's 65,535 parameters."""

Rows = Mapping[int, tuple[Value, ...] | None]
"""By row id: the values of all columns except `id`, or None for a deleted row."""

_HAS_SECOND_KEY: Final = [any(index.unique for index in table.indexes) for table in SERVICE_TABLES]
"""Whether each table has a unique key besides the primary key.

In such a table, an upsert could hit the wrong row when a unique value moves between rows. Its rows are therefore
deleted and inserted again.
"""

Anything = TypeVar("Anything")


def merge(updates: Iterable[bytes]) -> Mapping[int, Rows]:
    """Return the last image of each row, by table (index in `SERVICE_TABLES`) and id.

    Raises:
      MalformedUpdate: an update cannot be decoded.
    """
    merged: dict[int, dict[int, tuple[Value, ...] | None]] = {}
    for update in updates:
        for image in decode_images(update):
            merged.setdefault(image.table, {})[image.id] = image.values
    return merged


def apply_rows(connection: Connection, merged: Mapping[int, Rows]) -> None:
    """Write merged row images in the connection's transaction."""
    for table, rows in sorted(merged.items()):
        present = sorted((row_id, *values) for row_id, values in rows.items() if values is not None)
        replaced = sorted(rows) if _HAS_SECOND_KEY[table] else sorted(i for i, values in rows.items() if values is None)
        for chunk in _chunks(replaced):
            connection.exec_driver_sql(delete_sql(connection, SERVICE_TABLES[table], len(chunk)), tuple(chunk))
        _write(connection, table, present, is_upsert=not _HAS_SECOND_KEY[table])


def sample_update(connection: Connection) -> bytes:
    """Return an update that writes the newest row of each table as it is."""
    return bytes([FORMAT]) + b"".join(
        encode_row(index, row)
        for index, table in enumerate(SERVICE_TABLES)
        for row in connection.execute(table.select().order_by(table.c.id.desc()).limit(1))
    )


def insert_images(connection: Connection, images: Iterable[RowImage]) -> None:
    """Insert the rows of a snapshot part in the connection's transaction. Raises `MalformedUpdate`."""
    by_table: dict[int, list[tuple[Value, ...]]] = {}
    for image in images:
        if image.values is None:
            raise MalformedUpdate(f"a snapshot part marks row {image.id} as deleted")
        by_table.setdefault(image.table, []).append((image.id, *image.values))
    for table, rows in by_table.items():
        _write(connection, table, rows, is_upsert=False)


def empty_tables(connection: Connection) -> None:
    """Delete all of the service's rows. On MariaDB, this commits the transaction."""
    truncate(connection, SERVICE_TABLES)


def write_cursor(connection: Connection, cursor: int) -> None:
    """Write the cursor in the connection's transaction, creating its row if necessary."""
    row = spare_state.c.id == SPARE_STATE_ROW
    if connection.execute(spare_state.update().where(row).values(cursor=cursor)).rowcount == 0:
        connection.execute(spare_state.insert().values(id=SPARE_STATE_ROW, cursor=cursor))


def read_cursor(connection: Connection) -> int:
    """Return the cursor in the database; 0 if the database holds no complete state."""
    row = spare_state.c.id == SPARE_STATE_ROW
    return connection.execute(spare_state.select().with_only_columns(spare_state.c.cursor).where(row)).scalar() or 0


def _write(connection: Connection, table: int, rows: Sequence[tuple[Value, ...]], is_upsert: bool) -> None:
    for chunk in _chunks(rows):
        insert_rows(connection, SERVICE_TABLES[table], chunk, is_upsert)


def _chunks(rows: Sequence[Anything]) -> Iterable[Sequence[Anything]]:
    return (rows[start : start + ROWS_PER_STATEMENT] for start in range(0, len(rows), ROWS_PER_STATEMENT))
