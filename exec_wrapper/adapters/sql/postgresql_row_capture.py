"""Captures what the transactions of SQL clients do to rows and sequences."""

from collections.abc import Callable, Iterable

from exec_wrapper.adapters.sql.postgresql_session import Log, SqlSession
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.postgresql.rows import Effect, RowCapture, row_records, sequence_records
from exec_wrapper.stores.sql_records import net_effect
from exec_wrapper.stores.store import Change, StoreError


class SqlRowCapture(RowCapture[SqlSession]):
    """Also limits the size of a row, and counts the changes that make a vacuum due."""

    netted = b""
    """An empty record for each *netted* table: one without a key, whose last change removed and added equal rows.

    Its net effect then does not show which row has become which."""

    def logged_change(
        self, log: Log, before: dict[str, str], moved: list[str], before_undo: Callable[[], None]
    ) -> Change:
        """Check and return the change of the logged rows, and of the sequences that have `moved` since `before`."""
        effects = [(name, *net_effect(*rows)) for name, rows in sorted(log.items())]
        self.accept(effects, before, before_undo)
        netted = (
            name for name, gone, _ in effects if len(gone) < len(log[name][0]) and len(log[name][1]) + len(gone) > 1
        )
        keyless = (name for name in netted if not self._session.tables[name].lookup)
        self.netted = pack_fields([pack_fields([b"rows", name.encode()]) for name in keyless])
        forward, backward = self.change_records(effects)
        forward += sequence_records({name: self.sequences[name] for name in moved})
        backward += sequence_records({name: before[name] for name in moved})
        return Change(pack_fields(forward), pack_fields(backward))

    def change_records(self, effects: Iterable[Effect]) -> tuple[list[bytes], list[bytes]]:
        listed = list(effects)
        for name, gone, new in listed:
            self._session.count_changes(name, len(gone) + len(new))
        return super().change_records(listed)

    def require_copyable(self, name: str, rows: list[bytes]) -> None:
        self._session.require_small(max(map(len, rows), default=0))
        super().require_copyable(name, rows)

    def return_cached_values(
        self, take: Callable[[list[int]], dict[str, int]], names: list[str] | None
    ) -> dict[str, int]:
        """Set sequences back to the last value that was really used; see `SqlStore.return_cached_values`."""
        session = self._session
        with self._connection.errors():
            moved = sorted(item for item in session.sequences(names).items() if item not in self.sequences.items())
            used = take([session.catalog.sequences[name].oid for name, _ in moved]) if moved else {}
            for name, value in moved:
                if value.endswith(",true") and (last := used.get(str(session.catalog.sequences[name].oid))) is not None:
                    session.set_sequence(name, f"{last},true")
        return used

    def repeat(self, updates: list[bytes], is_backward: bool, is_beside_locks: bool) -> None:
        """Write the net effect that updates have on rows, or its reverse, in one transaction. Sequences stay."""
        session = self._session
        records = [unpack_fields(record) for update in updates for record in unpack_fields(update)]
        effects = [(name, new, gone) if is_backward else (name, gone, new) for name, gone, new in _net_effects(records)]
        if not is_beside_locks:
            self.apply(super().change_records(effects)[0])
            return
        with self._connection.errors(), session.transaction(), session.suspended(name for name, *_ in effects):
            session.query(f"SET LOCAL lock_timeout = {max(1, int(1000 * session.limits.redo_wait_s))}")
            for name, gone, new in sorted(effects, key=lambda effect: session.tables[effect[0]].calls_functions):
                if self._untraceable(name, records, is_merged=len(updates) > 1):
                    raise StoreError(f"an update may have changed a locked row of table {name}")
                is_whole = len(updates) == 1 and [b"rows", name.encode()] not in records
                session.replace_beside_locks(name, gone, new, is_whole)
                self._connection.history.add(session.tables[name].oid, False, gone)
                self._connection.history.add(session.tables[name].oid, True, new)

    def await_untraceable(self, update: bytes) -> None:
        """Wait for the locks that `repeat` could leave on the wrong rows."""
        records = [unpack_fields(record) for record in unpack_fields(update)]
        with self._connection.errors():
            for name, *_ in _net_effects(records):
                if places := self._untraceable(name, records, is_merged=False):
                    self._session.await_rows(name, places)

    def _untraceable(self, name: str, records: list[list[bytes]], is_merged: bool) -> list[str]:
        """In a table without a key, return the `ctid` of each locked row whose fate the net effect does not show."""
        if self._session.tables[name].lookup:
            return []
        is_netted = [b"rows", name.encode()] in records
        gone = {row for record in records if record[:2] == [b"delete", name.encode()] for row in record[2:]}
        locked = self._session.key_shared_rows(name) if gone or is_netted else []
        return [place for text, place, count in locked if is_netted or (text in gone and (is_merged or count > 1))]

    def revert_sequences(self) -> None:
        """Set the sequences back to their values in the replicated state."""
        for name, value in self._session.sequences().items():
            if value != self.sequences[name]:
                self._session.set_sequence(name, self.sequences[name])


def merge_updates(records: list[list[bytes]]) -> bytes:
    """Return the net effect of consecutive updates of rows and sequences."""
    merged = [*{record[1]: pack_fields(record) for record in records if record[0] == b"sequence"}.values()]
    for name, gone, new in _net_effects(records):
        merged += [*row_records(b"delete", name, gone), *row_records(b"rows", name, new)]
    return pack_fields(merged)


def _net_effects(records: list[list[bytes]]) -> list[Effect]:
    tables: dict[bytes, tuple[list[bytes], list[bytes]]] = {}
    for kind, name, *rows in records:
        if kind != b"sequence":
            tables.setdefault(name, ([], []))[kind == b"rows"].extend(rows)
    return [(name.decode(), *net_effect(*changes)) for name, changes in tables.items()]
