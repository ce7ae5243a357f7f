"""The interface that release 0.2.0 offers for reading and writing a MariaDB database. The store does not use it."""

from collections.abc import Generator, Iterable
from typing import NamedTuple

from exec_wrapper.stores.mariadb.catalog import Catalog
from exec_wrapper.stores.mariadb.connection import Connection, Row, quote
from exec_wrapper.stores.mariadb.content import Content

__all__ = ["Cascades", "Row", "Schema", "Session", "quote"]


class Schema(NamedTuple):
    """See `mariadb.catalog.Schema`. A table is its `CREATE` statement."""

    collation: bytes
    tables: dict[bytes, bytes]
    objects: list[bytes]


class Cascades(NamedTuple):
    """See `mariadb.catalog.ForeignKeys`."""

    on_delete: set[bytes]
    on_update: dict[bytes, set[int]]


class Session(Connection):
    """A `Connection` with the methods of `Catalog` and `Content`."""

    def __init__(self, socket: str, database: str) -> None:
        super().__init__(socket, database)
        self._catalog = Catalog(self)
        self._content = Content(self, self._catalog)

    def counters(self) -> dict[bytes, bytes]:
        """Return the next AUTO_INCREMENT value of each table that has one."""
        return self._catalog.status().counters

    def schema(self) -> Schema:
        """Read all definitions."""
        options, tables, objects, _ = self._catalog.schema().supported()
        return Schema(options[0], {name: table.definition for name, table in tables.items()}, objects)

    def cascades(self) -> Cascades:
        """Read which foreign keys cascade deletes or updates."""
        keys = self._catalog.foreign_keys(self._catalog.schema().tables)
        return Cascades(keys.on_delete, keys.on_update)

    def records(self, schema: Schema, tables: Iterable[bytes]) -> Generator[bytes, None, None]:
        """Yield the records that create `tables` and the routines, views and triggers of `schema`."""
        return self._content.records(self._catalog.schema()._replace(objects=schema.objects), tables)

    def write(self, kind: bytes, fields: list[bytes]) -> None:
        """Apply one record of a snapshot."""
        self._content.write(kind, fields)

    def reorder(self, table: bytes) -> None:
        """Sort a small table that is not stored in the order of a key."""
        self._content.reorder(self._catalog.table(table))
