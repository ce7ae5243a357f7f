"""The journal under best-effort determinism: each entry holds the updates that its slot has settled.

An entry's `sequence` is the last settled sequence number, so it lags behind delivery. Checkpoints, snapshots and log
truncation all use it, and none of them waits for a later slot. The backlog at a slot is therefore part of the state
there: the log stores it for its base, and a manifest carries it.
"""

from collections import deque
from typing import NamedTuple

import msgspec

from agreement.errors import StorageError
from agreement.pbft.messages import AgreementState, Head
from agreement.pbft.state import Accepted, Delivery
from agreement.storage import Put
from replica_manager.byzantine.context import Context, Scan
from replica_manager.byzantine.journal import Entry, Journal, Position
from replica_manager.byzantine.messages import Manifest
from replica_manager.byzantine.replies import LOST
from replica_manager.byzantine.settlement import Backlog, Effects, Operation, Snapshot

KEY = b"core/s"
UNKNOWN = 2**62
"""The journal's sequence number while it has no backlog. No domain reaches it, so the server asks for a transfer."""


class Input(NamedTuple):
    """What a domain needs to execute an operation. The time is the agreed one."""

    time_us: int
    seed: bytes
    payload: bytes


class SettledJournal(Journal):
    """A journal whose entries all have `updates`."""

    def __init__(self, context: Context, scan: Scan) -> None:
        """Continue from the stored backlog. Raises `StorageError` if that is damaged."""
        base, stored = context.agreement.history.base, Snapshot()
        self._context = context
        self.effects: deque[tuple[Entry, Effects]] = deque()
        """Those that execution has not taken yet."""
        self.inputs: dict[int, Input] = {}
        """By sequence number. An operation has none if the log no longer holds its slot."""
        super().__init__(base)
        for _, value in scan(KEY, KEY + b"\0"):
            try:
                stored = msgspec.msgpack.decode(value, type=Snapshot)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise StorageError(f"the record of the unsettled operations cannot be decoded: {error}") from error
        if stored.slot >= base.slot:
            self._continue_from(stored)

    def restart_at(self, state: AgreementState) -> None:
        """See `Journal`. Without the skipped slots, nothing is known to be settled until `resume`."""
        super().restart_at(state)
        self.base = self.end = self.base._replace(sequence=UNKNOWN)
        self.backlog: Backlog | None = None
        self._snapshots: dict[int, Snapshot] = {}
        """At every checkpoint above the base."""
        self._marks: dict[int, bytes] = {}
        """For the operations that have a result, and that no entry covers yet."""
        self.effects.clear()
        self.inputs.clear()

    def _continue_from(self, snapshot: Snapshot) -> None:
        self.base = self.end = Position(snapshot.slot, snapshot.settled, snapshot.time_us)
        self._entries = []
        self.backlog = Backlog(snapshot, self._context.agreement.signatures, self._context.application.is_well_formed)

    def resume(self, manifest: Manifest) -> None:
        """See `Journal`. The slots that were delivered meanwhile are interpreted now."""
        if self.backlog is None:
            entries = self._entries
            self._continue_from(msgspec.msgpack.decode(manifest.extra, type=Snapshot))
            self._context.write(Put(KEY, manifest.extra))
            for entry in entries:
                self.append(entry.delivery)

    @property
    def extra(self) -> bytes | None:
        """See `Journal`."""
        return None if self.backlog is None else msgspec.msgpack.encode(self.backlog.snapshot(self.end.time_us))

    def _add(self, entry: Entry) -> Entry:
        delivery, backlog = entry.delivery, self.backlog
        entry.sequence, entry.updates, entry.used_bytes = self.end.sequence, (), None
        if backlog is None:
            return super()._add(entry)
        if delivery.slot <= self.base.slot:
            self._recall_inputs(backlog, delivery)
            return entry
        effects = backlog.deliver(delivery)
        entry.used_bytes = effects.used_bytes
        for operation, accepted in effects.admitted:
            self._keep_input(operation, accepted, delivery.head)
        for operation, decision, _ in effects.decided:
            self._marks[operation.sequence] = bytes([decision.outcome]) + decision.reply
        entry.sequence, lost = backlog.settled, bytes([LOST.outcome]) + LOST.digest
        entry.updates = [(operation.sequence, update) for operation, _, update in effects.decided if update]
        entry.marks = b"".join([self._marks.pop(one, lost) for one in range(entry.first, entry.sequence + 1)])
        if delivery.is_checkpoint:
            self._snapshots[delivery.slot] = backlog.snapshot(entry.time_us)
        self.effects.append((entry, effects))
        return super()._add(entry)

    def _recall_inputs(self, backlog: Backlog, delivery: Delivery) -> None:
        requests = {accepted.summary.digest: accepted for accepted in delivery.accepted}
        for operation in backlog.unsettled:
            if operation.request in requests:
                self._keep_input(operation, requests[operation.request], delivery.head)

    def _keep_input(self, operation: Operation, accepted: Accepted, head: Head) -> None:
        assert accepted.request is not None
        time_us, payload = accepted.time_us + operation.index, accepted.request.operations[operation.index]
        self.inputs[operation.sequence] = Input(time_us, head.seed(operation.sequence), payload)

    def drop_through(self, slot: int) -> None:
        """See `Journal`. The write goes into the same atomic batch as the truncation of the log."""
        if slot in self._snapshots:
            self._context.write(Put(KEY, msgspec.msgpack.encode(self._snapshots[slot])))
            self._snapshots = {later: one for later, one in self._snapshots.items() if later > slot}
        super().drop_through(slot)

    @property
    def awaited(self) -> set[bytes]:
        """See `Journal`."""
        untaken = {operation.request for _, effects in self.effects for operation, _, _ in effects.decided}
        return untaken | {operation.request for operation in (self.backlog.unsettled if self.backlog else ())}
