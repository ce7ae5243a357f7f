"""Keeps the sequence values that open transactions have drawn, and lets a replay draw them again (T5, C4).

A rollback does not undo `nextval`, so open transactions move sequences away from their *captured* values, those of the
replicated state. A value is the text of the arguments of `setval`, such as `7,true`.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from exec_wrapper.adapters.sql.backend import Backend
from exec_wrapper.adapters.sql.results import Result
from exec_wrapper.protocol.sql.requests import ABORTED, Drawn, Reservation
from exec_wrapper.protocol.sql.wire import CONFLICT

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_IS_CACHED = "SELECT seqcache > 1 FROM pg_sequence WHERE seqrelid = %s AND %s BETWEEN seqmin AND seqmax"


class Draws:
    """The values to which the steps since the last ordered round have moved sequences."""

    def __init__(self, store: "SqlStore") -> None:
        self._store, self._is_hidden = store, False
        self._values: dict[int, str] = {}

    def note(self, backend: Backend, text: bytes, result: Result) -> None:
        """Report what a step has drawn. Its `currval` moves to the proxy, where no undone step can change it."""
        used, named = used_by(backend, self._store), self._store.outline.named_sequences(text)
        if not used and not named:
            return
        last = backend.take_sequence_values(used) if used and result.status != ABORTED else {}
        if last:
            result.facts["sequences"] = last
        drawn = result.facts["drawn"] = []
        for oid, value in self._store.read_sequences(sorted({*used, *named})).items():
            if value != (before := self._current(oid)):
                self._values[oid] = value
                if value.endswith(",true") and str(oid) in last:  # Each step would otherwise skip the values of CACHE.
                    self.set({oid: f"{last[str(oid)]},true"})
            drawn.append((oid, before, self._current(oid)))

    def undo(self, backend: Backend) -> None:
        """Take back what the last step has drawn."""
        self._store.write_sequences({oid: self._current(oid) for oid in used_by(backend, self._store)})
        backend.lane.sql.sequences.count = 0

    def set(self, values: dict[int, str]) -> None:
        """Move sequences."""
        self._store.write_sequences({oid: value for oid, value in values.items() if value != self._current(oid)})
        self._values.update(values)

    def save(self) -> dict[int, str]:
        """Return the argument for `restore`."""
        return dict(self._values)

    def restore(self, values: dict[int, str]) -> None:
        """Take back whatever has been drawn since `save`."""
        self.revert(is_in_doubt=True)
        self.set(values)

    def hide(self) -> None:
        """Until `resume`, give the sequences their values in the replicated state."""
        if self._values and not self._is_hidden:
            self._store.write_sequences({oid: self._captured(oid) for oid in self._values})
        self._is_hidden = True

    def resume(self) -> None:
        """Call this before a step."""
        if self._is_hidden:
            self._store.write_sequences(self._values)
        self._is_hidden = False

    def take(self) -> list[int]:
        """Return the sequences that may have moved, for the caller to capture them."""
        self.resume()
        values, self._values = self._values, {}
        return list(values)

    def revert(self, is_in_doubt: bool = False) -> None:
        """Return to the replicated state. A step that was interrupted may have moved any sequence."""
        try:
            self.hide()
        finally:
            self._values, self._is_hidden = {}, False
        if is_in_doubt:
            self._store.revert_counters()

    def _current(self, oid: int) -> str:
        return self._values.get(oid) or self._captured(oid)

    def _captured(self, oid: int) -> str:
        return self._store.captured_sequences[self._store.outline.sequences[oid]]


def used_by(backend: Backend, store: "SqlStore") -> list[int]:
    """Return the sequences of the replicated state that a connection may have used."""
    if not backend.lane.sql.sequences.count:
        return []
    used = backend.lane.sql.sequences.get()
    return sorted(store.outline.sequences) if used is None else [oid for oid in used if oid in store.outline.sequences]


def reserve(store: "SqlStore", used: list[int], has_set_values: bool) -> list[Drawn]:
    """After a rollback, keep what it has done to sequences. Its object ids become free, so that a replay gets them."""
    names, before, after = store.outline.sequences, store.captured_sequences, store.read_sequences(used)
    drawn = [(oid, before[names[oid]], value) for oid, value in after.items()]
    # A `setval` that has changed nothing would take its sequence back in a replay.
    drawn = [draw for draw in drawn if has_set_values or draw[1] != draw[2]]
    if store.schema.has_changed_catalog:
        store.revert_counters()
        store.write_sequences({oid: value for oid, _, value in drawn})
    return drawn


def prepare_step(store: "SqlStore", reservations: Sequence[Reservation], offset: int) -> None:
    """Set the sequences for the step that starts at `offset`. Raises `SqlError` if a value could be drawn twice."""
    for start, end, drawn in reservations:
        if offset in (start, end):
            _switch(store, drawn, offset == start, offset == 0)


def _switch(store: "SqlStore", drawn: list[Drawn], is_start: bool, is_first_step: bool) -> None:
    """Set sequences back before replayed steps draw again (`is_start`), or forward to their captured values after."""
    names = store.outline.sequences
    with store.own_session() as session:
        for oid, before, after in drawn:
            if not (found := session.query(_IS_CACHED, [oid, before.partition(",")[0]])):
                raise CONFLICT()
            name, captured = names[oid], store.captured_sequences[names[oid]]
            # The transaction's connection may have values in its cache, or a lock for which the store would wait.
            if not is_first_step and (found[0][0] or store.schema.has_changed_catalog):
                if is_start or captured != after:
                    raise CONFLICT()
            # On other rows, an earlier step may have drawn more than it did at first. Setting back would forget that.
            elif is_first_step or store.read_sequences([oid])[oid] == (captured if is_start else after):
                session.set_sequence(name, before if is_start else captured)
            else:
                raise CONFLICT()
