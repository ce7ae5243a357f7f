"""Produces a snapshot: all rows ordered by table and id, with identical bytes from every database.

The rows come from one transaction, whose view is fixed by its first read. They are read in small batches by ascending
key, which bounds memory use and does not delay concurrent requests.
"""

from collections.abc import Iterator
from typing import Final

from sqlalchemy import Connection, Engine, bindparam, select

from rubis_adapter.databases import begin_snapshot
from rubis_adapter.schema import SERVICE_TABLES
from rubis_adapter.update_application import read_cursor
from rubis_adapter.update_manager.row_images import encode_row, split_parts

ROWS_PER_READ: Final = 256
"""A batch takes up to 8 MiB of memory, with descriptions of 32 KiB."""

_PIECES: Final = [
    select(table).where(table.c.id > bindparam("after")).order_by(table.c.id).limit(ROWS_PER_READ)
    for table in SERVICE_TABLES
]


class StateParts:
    """An iterator over the parts of a snapshot. It closes itself when exhausted; call `close` to abandon it earlier."""

    def __init__(self, engine: Engine, part_bytes_max: int) -> None:
        """Begin the transaction, which fixes the snapshot."""
        self._connection: Connection | None = engine.connect()
        begin_snapshot(self._connection)
        self.cursor = read_cursor(self._connection)
        """The cursor as of the snapshot."""
        self._parts = split_parts(_images(self._connection), part_bytes_max)

    def __iter__(self) -> Iterator[bytes]:
        """Return this iterator."""
        return self

    def __next__(self) -> bytes:
        """Return the next part."""
        try:
            return next(self._parts)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the snapshot's transaction."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _images(connection: Connection) -> Iterator[bytes]:
    for table, piece in enumerate(_PIECES):
        last_id = -(2**31)
        while rows := connection.execute(piece, {"after": last_id}).all():
            for row in rows:
                yield encode_row(table, row)
            last_id = rows[-1][0]
            if len(rows) < ROWS_PER_READ:
                break
