"""Finds the MariaDB tables whose rows may have changed without a row event.

The text of a statement does not say which tables it affects, so the evidence comes from the storage. The server
creates, renames or deletes a file of each table that it creates, alters, renames or drops. `TRUNCATE` is the exception:
it gives an InnoDB table a new id, and with other engines it shows in the row count.
"""

import re
from collections.abc import Iterable
from contextlib import suppress

from exec_wrapper.stores.files.selection import Exclusions
from exec_wrapper.stores.files.tree import FileTree
from exec_wrapper.stores.files.watch import FileWatch
from exec_wrapper.stores.mariadb.catalog import Table
from exec_wrapper.stores.mariadb.connection import Connection, Row
from exec_wrapper.stores.store import UnsupportedChange

_NOT_OF_TABLES = ("*.TRG*", "*.TRN*", "db.opt*", "#sql*")
_EVERYTHING = b""


class TableWatch:
    """Watches the storage of one database."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._watch = FileWatch(FileTree(connection.directory, Exclusions(_NOT_OF_TABLES)), file_watches_max=0)
        self._files: set[bytes] = set()
        self.ids: set[Row] = set()
        """The name and the id of each InnoDB table, as of `reset`."""

    def close(self) -> None:
        """Stop watching."""
        self._watch.close()

    def reset(self) -> None:
        """Forget what has happened so far."""
        self._watch.add_names(b"")
        self.has_noticed()
        self._files.clear()
        self.ids = self._read_ids()

    def has_noticed(self) -> bool:
        """Whether a file was created, renamed or deleted since `reset`."""
        while True:
            with suppress(UnsupportedChange):
                self._files.update(map(_table_part, self._watch.read()))
                return bool(self._files)
            self._files.add(_EVERYTHING)  # The database was dropped.

    def touched(self, tables: Iterable[Table]) -> set[bytes]:
        """Return the tables whose storage was replaced, altered or renamed since `reset`."""
        self.has_noticed()
        files = self._files | {_table_part(name.partition(b"/")[2]) for name, _ in self.ids ^ self._read_ids()}
        return {table.name for table in tables if table.file in files or _EVERYTHING in files}

    def _read_ids(self) -> set[Row]:
        rows = self._connection.query(b"SELECT name, table_id FROM information_schema.innodb_sys_tables")
        return {row for row in rows if row[0].startswith(self._connection.directory.name.encode() + b"/")}


def _table_part(file: bytes) -> bytes:
    """Remove the extension, the partition, and the mark of a name that Windows reserves."""
    return re.split(rb"[.#]|@@@", file)[0]
