"""Row events of MariaDB: their net effect, and applying them in a time that is linear in the number of rows."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack

import pymysql
from pymysql.constants import ER

from exec_wrapper.stores.mariadb.binlog import DELETE, UPDATE, WRITE, Rows, parse_columns, split_image
from exec_wrapper.stores.mariadb.catalog import Catalog, Column, ForeignKeys, Schema, Table
from exec_wrapper.stores.mariadb.connection import STAGING_TABLE, Connection, Row, quote, staging, temporary_table
from exec_wrapper.stores.mariadb.content import Content, comparable, plain_columns
from exec_wrapper.stores.sql_records import batches, net_effect, text
from exec_wrapper.stores.store import StoreError

_SEARCHED_ROWS_MAX = 64
"""The server may scan a table without a key once for each deleted row. Above this, one scan by digests is faster."""


def may_cascade(rows: Rows, keys: ForeignKeys) -> bool:
    """Whether a foreign key may have changed other rows because of an event."""
    if not rows.checks_foreign_keys or rows.kind == WRITE:
        return False
    if rows.kind == DELETE:
        return rows.table in keys.on_delete
    if rows.table not in keys.on_update:
        return False
    columns, positions = parse_columns(rows.layout), keys.on_update[rows.table]
    values = [split_image(columns, image)[0] for image in rows.images]
    referenced = [[value for index, value in enumerate(row) if index in positions] for row in values]
    return referenced[0::2] != referenced[1::2]


def net_changes(events: Iterable[Rows]) -> Iterator[tuple[bytes, bytes, list[bytes], list[bytes]]]:
    """Yield the name and the layout of each table, with the images of the rows that are gone and of the new ones."""
    tables: dict[tuple[bytes, bytes], tuple[list[bytes], list[bytes]]] = {}
    for table, layout, kind, _, images, _, _ in events:
        removed, added = tables.setdefault((table, layout), ([], []))
        removed += images[0::2] if kind == UPDATE else images if kind == DELETE else []
        added += images[1::2] if kind == UPDATE else images if kind == WRITE else []
    for (table, layout), changes in sorted(tables.items()):
        yield (table, layout, *net_effect(*changes))


class Applier:
    """Applies events to the tables of one schema."""

    def __init__(
        self, connection: Connection, catalog: Catalog, content: Content, schema: Schema, keys: ForeignKeys
    ) -> None:
        self._connection = connection
        self._catalog = catalog
        self._content = content
        self._schema = schema
        self._keys = keys
        self._cleanup = ExitStack()

    def apply(self, events: Sequence[Rows]) -> None:
        """Apply the events that may cascade as they are, and the net effect of those between them.

        This is one transaction, unless triggers have to be dropped for a moment.
        """
        linked: list[Rows] = []  # Events of tables with foreign keys. A cascade must find them applied.
        others: list[Rows] = []
        with self._cleanup:
            self._connection.query(b"BEGIN")
            self._cleanup.callback(self._connection.reset_settings)
            for rows in events:
                if may_cascade(rows, self._keys):
                    self._apply_net_effect(linked)
                    linked.clear()
                    self._connection.apply_event(self._connection.database, rows)
                else:
                    (linked if rows.table in self._keys.tables else others).append(rows)
            self._apply_net_effect(linked + others)
            self._connection.query(b"COMMIT")

    def overwrite(self, changes: Iterable[tuple[bytes, bytes, list[bytes], list[bytes]]]) -> None:
        """Apply changes as `net_changes` yields them, in one transaction. A key to delete may hold any row, or none."""
        with self._cleanup:
            self._connection.query(b"BEGIN")
            self._cleanup.callback(self._connection.reset_settings)
            for name, layout, gone, new in changes:
                table = self._schema.tables[name]
                for image in gone:
                    self._try_to_delete(table, layout, image)
                self._run(table, layout, WRITE, new)
            self._connection.query(b"COMMIT")

    def would_recompute_differently(self, table: Table, columns: Sequence[Column], events: Sequence[Rows]) -> bool:
        """Whether the store's session computes other values for generated columns than the new rows have."""
        for _, layout, _, new in net_changes(rows for rows in events if rows.table == table.name and not rows.omitted):
            if new:
                with staging(self._connection, plain_columns(table)) as stage:
                    stage.add_images(layout, new)
                    if self._content.differs_when_recomputed(columns, STAGING_TABLE):
                        return True
        return False

    def has_updated_differently(self, table: Table, events: Sequence[Rows]) -> bool:
        """Like `would_recompute_differently`, for the stored values that `UPDATE` events lack. It reads the table."""
        updates = [rows for rows in events if rows.table == table.name and rows.kind == UPDATE and rows.omitted]
        if not (updates and table.stored_generated):
            return False
        if not table.primary_key:
            return self._content.differs_when_recomputed(table.stored_generated, quote(table.name))
        key = b",".join(map(quote, table.primary_key))
        with staging(self._connection, plain_columns(table)) as stage:
            stage.add_images(updates[0].layout, [image for rows in updates for image in rows.images[1::2]])
            source = b"%s JOIN (SELECT %s FROM %s) `$updated` USING (%s)" % (quote(table.name), key, STAGING_TABLE, key)
            return self._content.differs_when_recomputed(table.stored_generated, source)

    def _apply_net_effect(self, events: Sequence[Rows]) -> None:
        for name, layout, gone, new in net_changes(events):
            if name not in self._schema.tables:
                raise StoreError(f"an update changes the table {text(name)}, which does not exist")
            table = self._schema.tables[name]
            gone, new = _without_equal_rows(table, layout, gone, new, self._connection.recomputes_generated)
            if table.has_key:
                self._run(table, layout, DELETE, gone)
            else:
                self._delete_without_key(table, layout, gone)
            self._run(table, layout, WRITE, new)

    def _run(self, table: Table, layout: bytes, kind: int, images: Sequence[bytes]) -> None:
        for batch in batches(images):
            self._connection.apply_event(self._connection.database, Rows(table.name, layout, kind, False, batch))

    def _try_to_delete(self, table: Table, layout: bytes, image: bytes) -> bool:
        try:
            self._run(table, layout, DELETE, [image])
        except pymysql.MySQLError as error:
            if error.args[0] != ER.KEY_NOT_FOUND:
                raise
            return False
        return True

    def _delete_without_key(self, table: Table, layout: bytes, images: list[bytes]) -> None:
        """Delete rows from a table without a key: a few through the server's own search, and the rest by their digests.

        That search also compares virtual columns, so it misses a row if one of those has changed its value.
        """
        deleted_count = 0
        for image in images if len(images) <= _SEARCHED_ROWS_MAX else ():
            if not self._try_to_delete(table, layout, image):
                break
            deleted_count += 1
        if deleted_count < len(images):
            self._delete_by_digests(table, layout, images[deleted_count:])

    def _delete_by_digests(self, table: Table, layout: bytes, images: list[bytes]) -> None:
        """Delete all copies of the rows with one statement, and insert again those that should stay."""
        given = [column for column in table.columns if not column.expression]
        stored = [column for column in table.columns if not column.is_virtual]
        with staging(self._connection, plain_columns(table)) as stage:
            stage.add_images(layout, images)
            wanted = stage.select(b"%s, %s" % (_digest(given, STAGING_TABLE), _digest(stored, STAGING_TABLE)))
        name = quote(table.name)
        if triggers := self._catalog.delete_triggers(table.name):
            self._cleanup.enter_context(self._content.without_triggers(self._schema, triggers))
            self._cleanup.callback(self._connection.query, b"ROLLBACK")
            self._connection.query(b"BEGIN")
        with temporary_table(self._connection, b"digest binary(32) PRIMARY KEY") as work:
            self._fill(work, {row[0] for row in wanted})
            values = b"%s, %s" % (_digest(given, name), _digest(stored, name))
            found = Counter(self._connection.stream(b"SELECT %s FROM %s" % (values, _joined(name, work, given))))
            chosen = _choose(table, wanted, found)
            self._fill(work, {row[1] for row in chosen})
            self._connection.query(b"DELETE %s FROM %s" % (name, _joined(name, work, stored)))
        copies = dict(zip(chosen, images, strict=False))
        self._run(table, layout, WRITE, [image for row, image in copies.items() for _ in range(found[row])])

    def _fill(self, work: bytes, digests: Iterable[bytes]) -> None:
        self._connection.query(b"DELETE FROM " + work)
        for batch in batches(b"(x'%s')" % digest.hex().encode() for digest in digests):
            self._connection.query(b"INSERT INTO %s VALUES %s" % (work, b",".join(batch)))


def _choose(table: Table, wanted: Sequence[Row], found: "Counter[Row]") -> list[Row]:
    """Return the row to delete for each wanted one, and subtract it from `found`, which then counts those that stay.

    A row is a pair of digests: of its columns that are not generated, and of all its stored columns. A snapshot of
    release 0.2.0 leaves out stored generated columns, so a row also matches if only its first digest is equal.
    """
    similar: dict[bytes, list[Row]] = {}
    missing = []
    for index, row in enumerate(wanted):
        if found[row]:
            found[row] -= 1
        else:
            missing.append(index)
    for row in found.elements() if missing else ():
        similar.setdefault(row[0], []).append(row)
    chosen = list(wanted)
    for index in missing:
        if not similar.get(wanted[index][0]):
            raise StoreError(f"an update deletes a row that table {text(table.name)} does not have")
        chosen[index] = similar[wanted[index][0]].pop()
        found[chosen[index]] -= 1
    return chosen


def _joined(table: bytes, work: bytes, columns: Sequence[Column]) -> bytes:
    return b"%s STRAIGHT_JOIN %s ON %s.digest = %s" % (table, work, work, _digest(columns, table))


def _digest(columns: Sequence[Column], table: bytes) -> bytes:
    parts = [b"QUOTE(SHA2(%s, 256))" % comparable(column, b"%s.%s" % (table, quote(column.name))) for column in columns]
    return b"UNHEX(SHA2(CONCAT(%s), 256))" % b",".join(parts or [b"''"])


def _without_equal_rows(
    table: Table, layout: bytes, gone: list[bytes], new: list[bytes], recomputes_generated: bool
) -> tuple[list[bytes], list[bytes]]:
    """Remove the pairs of images that differ only in values that the server ignores.

    Such a row may never have been committed.
    """
    ignored = [column.expression if recomputes_generated else column.is_virtual for column in table.columns]
    stored = [index for index, is_ignored in enumerate(ignored) if not is_ignored]
    columns = parse_columns(layout)
    if not (gone and new) or len(stored) == len(columns):
        return gone, new

    def identity(image: bytes) -> tuple[object, ...]:
        values = split_image(columns, image)[0]
        return tuple(values[index] for index in stored)

    unmatched: dict[tuple[object, ...], list[bytes]] = {}
    for image in new:
        unmatched.setdefault(identity(image), []).append(image)
    deleted = []
    for image in gone:
        if equal := unmatched.get(identity(image)):
            equal.pop()
        else:
            deleted.append(image)
    return deleted, [image for images in unmatched.values() for image in images]
