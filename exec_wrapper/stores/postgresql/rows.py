"""Turns changed rows and sequences into records, checks that other replicas can copy them, and writes such records.

`postgresql.store` describes the records.
"""

from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from itertools import chain, groupby
from typing import Generic

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.postgresql.connection import Connection, SessionT
from exec_wrapper.stores.postgresql.indexes import require_indexable
from exec_wrapper.stores.sql_records import batches, spooled
from exec_wrapper.stores.store import StoreError, UndoneChange, UnsupportedChange

Effect = tuple[str, list[bytes], list[bytes]]
"""A table, its rows that are gone, and those that are new."""
_DELETE, _ROWS = pack_fields([b"delete"]), pack_fields([b"rows"])


class RowCapture(Generic[SessionT]):
    """The rows and sequences of one database. A check that refuses a change raises `UnsupportedChange`."""

    def __init__(self, connection: Connection[SessionT]) -> None:
        self._connection = connection
        self.sequences: dict[str, str] = {}
        """The values in the replicated state, by the names of their sequences."""
        self.unordered: set[str] = set()
        """The tables whose physical order may differ between replicas."""

    def apply(self, records: list[bytes]) -> None:
        """Write records of rows and sequences in one transaction, and add them to the history."""
        fields = [unpack_fields(record) for record in records]
        tables = [subject.decode() for kind, subject, *_ in fields if kind in (b"rows", b"delete")]
        with self._connection.errors(), self._session.transaction(), self._session.suspended(tables):
            late = {name.encode() for name in tables if self._session.tables[name].calls_functions}
            self.write(sorted(fields, key=lambda record: record[1] in late))  # The functions may read other tables.
            for kind, subject, *rows in fields:
                if kind != b"sequence":
                    self._connection.history.add(self._session.tables[subject.decode()].oid, kind == b"rows", rows)

    def write(self, records: Iterable[list[bytes]]) -> None:
        """Write unpacked records. The caller has suspended their tables."""
        for (kind, subject), group in groupby(records, lambda fields: fields[:2]):
            name, batches = subject.decode(), (fields[2:] for fields in group)
            if kind == b"sequence":
                for values in batches:
                    self.sequences[name] = values[0].decode()
                    self._session.set_sequence(name, self.sequences[name])
            elif kind == b"rows":
                for rows in batches:
                    self._session.insert(name, rows)
                self.unordered.add(name)
            elif kind == b"delete":
                self._session.delete(name, list(chain.from_iterable(batches)))  # A table without a key is scanned once.
                self.unordered.add(name)
            else:
                raise StoreError(f"a PostgreSQL record has the unknown kind {kind[:20]!r}")

    def change_records(self, effects: Iterable[Effect]) -> tuple[list[bytes], list[bytes]]:
        """Return the records of the net effects on tables, and those that undo them."""
        forward: list[bytes] = []
        backward: list[bytes] = []
        for name, gone, new in effects:
            self.unordered.add(name)
            removed = [pack_fields([name.encode(), *batch]) for batch in batches(gone)]
            added = [pack_fields([name.encode(), *batch]) for batch in batches(new)]
            forward += [_DELETE + body for body in removed] + [_ROWS + body for body in added]
            backward += [_DELETE + body for body in added] + [_ROWS + body for body in removed]
        return forward, backward

    def accept(
        self, effects: list[Effect], sequences: dict[str, str], before_undo: Callable[[], None] = lambda: None
    ) -> None:
        """Check a change. If it is refused, undo it and return to `sequences`, which spares the caller a rebuild."""
        try:
            for name, gone, new in effects:
                self.require_readable(name, gone)
                self.require_copyable(name, new)
        except UnsupportedChange as error:
            before_undo()
            self.take_back(effects)
            self.write(map(unpack_fields, sequence_records(dict(sequences.items() - self.sequences.items()))))
            raise UndoneChange(str(error)) from error

    def take_back(self, effects: Iterable[Effect]) -> None:
        """Undo the effects, each in a transaction of its own."""
        session = self._session
        for name, gone, new in effects:
            self.require_readable(name, gone)
            are_readable = session.reads_back(name, new)
            with session.transaction(), session.suspended([name]):
                if new:
                    session.delete(name, new, are_readable)
                self.write([b"rows", name.encode(), *batch] for batch in batches(gone))
                self._connection.history.add(session.tables[name].oid, False, new)
                self._connection.history.add(session.tables[name].oid, True, gone)
            self.unordered.add(name)

    def require_readable(self, name: str, rows: list[bytes]) -> None:
        """Refuse rows that change when they are read back from their text."""
        if not self._session.reads_back(name, rows):
            raise UnsupportedChange(
                f"table {name} has a value that PostgreSQL cannot read back from its text form; store it as text"
            )

    def require_copyable(self, name: str, rows: list[bytes]) -> None:
        """Refuse new rows that another replica would not store and index exactly as this one has."""
        self.require_readable(name, rows)
        require_indexable(self._session, name, rows)

    def check_rows(self, name: str, rows: Iterable[bytes], check: Callable[[str, list[bytes]], None]) -> None:
        """Pass rows to `check` in batches. They are spooled, because reading them occupies the session."""
        with spooled(rows) as kept:
            for batch in batches(kept):
                check(name, batch)

    def check_new_indexes(self, known: Container[int]) -> None:
        """Refuse stored rows that another replica could not add to an index whose OID is not `known`."""
        for name, table in self._session.tables.items():
            if table.calls_functions and (new := [oid for oid in table.computed_indexes if oid not in known]):
                check = partial(require_indexable, self._session, only=new)
                self.check_rows(name, self._session.select_rows(name), check)

    @property
    def _session(self) -> SessionT:
        return self._connection.session


def row_records(kind: bytes, name: str, rows: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the records of one kind for the rows of a table."""
    return (pack_fields([kind, name.encode(), *batch]) for batch in batches(rows))


def sequence_records(values: dict[str, str]) -> list[bytes]:
    """Return the records that set sequences to these values."""
    return [pack_fields([b"sequence", name.encode(), value.encode()]) for name, value in values.items()]
