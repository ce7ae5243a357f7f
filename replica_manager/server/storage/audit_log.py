"""Writes the audit log of one server or witness.

A power failure loses at most the unsynced records of the last second. The server records even those again when it
replays the agreed log after its restart. If a checkpoint has replaced those entries, the audit log records the range
that it lacks, and the other servers' audit logs have the changes. With `durability = "none"`, this log is not synced
either.
"""

import asyncio
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import DomainRecord
from replica_manager.records.audit.chain import (
    AGREED_KINDS,
    BORN,
    CHANGES_DROPPED,
    LINE_TORN,
    LOG_CLOSED,
    LOG_OPENED,
    NOTED_KINDS,
    RECORDS_LOST,
    ROLES_READ,
    AuditRecord,
    End,
    Head,
    content_of,
    encode,
    read_chain,
)
from replica_manager.records.audit.file import AuditFile
from replica_manager.records.events.log import plain
from replica_manager.system.event_loop import Report

SYNC_INTERVAL_S = 1.0
"""The interval at which new records are synced."""
WAITING_MAX = 1000
"""Records that are buffered while the disk fails. Beyond this the oldest are dropped, and the drop is recorded."""
KNOWN_MAX = 5_000
"""How many of the newest changes are remembered, to recognize them when they are replayed after a restart."""
FAILED = "audit_failed"


class _Waiting(NamedTuple):
    at_us: int
    kind: str
    position: int
    data: dict[str, Any]


class _Known:
    """The newest changes in the audit log since the cell was bootstrapped."""

    def __init__(self) -> None:
        self.newest = 0
        """The highest position up to which changes are recorded, or recorded as missing."""
        self._contents: OrderedDict[bytes, int] = OrderedDict()
        """The position of each change, by its `_key`."""
        self._forgotten_through = -1

    def has(self, position: int, content: bytes) -> bool:
        """Return whether a change is recorded. A change that is too old to be remembered counts as recorded."""
        is_old = 0 < position <= self._forgotten_through
        return is_old or _key(position, content) in self._contents

    def add(self, position: int, content: bytes) -> None:
        """Remember a change as recorded."""
        self.newest = max(self.newest, position)
        self._contents[_key(position, content)] = position
        if len(self._contents) > KNOWN_MAX:
            _, forgotten = self._contents.popitem(last=False)
            self._forgotten_through = max(self._forgotten_through, forgotten)


def _key(position: int, content: bytes) -> bytes:
    """Return a digest, so that a change takes little memory whatever its size."""
    return sha256(b"%d %s" % (position, content)).digest()


class _CellRoles(Protocol):
    """The part of the cell state that the audit log reads. Witnesses and Byzantine servers have no cell state."""

    @property
    def sequence(self) -> int: ...
    @property
    def domains(self) -> Mapping[DomainId, DomainRecord]: ...
    @property
    def live_servers(self) -> tuple[int, ...]: ...


class AuditLog:
    """Records commands, and changes of roles and membership. Call all methods except `sync` from the event loop."""

    def __init__(
        self, server: int, clock_us: Callable[[], int], file: AuditFile, report: Report, *, is_synced: bool = True
    ) -> None:
        """Continue the audit log of `server` in `file`.

        `report` logs the event `audit_failed`, once per series of failures. Without `is_synced`, no record is synced.

        Raises:
            OSError: the file cannot be read.
        """
        self._server, self._clock_us, self._file, self._report = server, clock_us, file, report
        self._is_synced = is_synced
        chain = read_chain(file.read(), server)
        self._end: End = chain.end
        self._known = _Known()
        self._accused: set[str] = set()
        for record in chain.records:
            self._learn(record)
        head = file.read_head()
        self._lost_head = head if head is not None and not chain.knows(head) else None
        """The last record that was synced, if the file no longer contains it unchanged."""
        self._is_new = not chain.records
        self._has_lost_head = bool(chain.records) and (head is None or not file.had_head)
        self._position = 0
        """The position of the newest agreed change passed to `note`, whether or not it was recorded."""
        self._waiting: deque[_Waiting] = deque()
        self._dropped: list[int] = []
        """The positions of the changes that were dropped from the buffer."""
        self._must_check_end = True
        """Whether the file may end in a partial line."""
        self._failing: set[str] = set()
        self._synced = head.number if head is not None and self._lost_head is None else 0
        self._lock = threading.Lock()
        self._is_closed = False

    def open(self, standing: str, cell: _CellRoles | None, *, is_loss: bool) -> None:
        """Record that the server starts.

        Args:
            standing: its member state.
            cell: the cell state from which it replays the agreed log; `None` on a witness.
            is_loss: the operator accepted the loss of the log's end, so positions may be reused for other entries.
        """
        has_lost = self._is_new or self._lost_head is not None or self._file.size > self._end.offset
        if self._lost_head is not None:
            self._add(RECORDS_LOST, {"head_number": self._lost_head.number, "head": self._lost_head.stated.hex()})
        if standing == BORN:
            self._forget_former_cell()
        values = {"standing": standing, "is_loss_accepted": is_loss, "is_head_missing": self._has_lost_head}
        self._add(LOG_OPENED, values)
        if cell is not None and (standing == BORN or (has_lost and cell.sequence > self._known.newest)):
            self._read_roles(cell)
        self._write_waiting()

    def note(self, kind: str, data: Mapping[str, Any]) -> None:
        """Record an event of the core, if it is an auditable change that is not recorded yet.

        A server that restarts or rejoins replays earlier changes, which must not be recorded twice.
        """
        if kind not in NOTED_KINDS:
            return
        values: dict[str, Any] = plain(data)
        position = 0
        if kind in AGREED_KINDS:
            # The end of a restart has no sequence number: it follows its role changes, at the same position.
            position = self._position = values.pop("sequence", self._position)
        content = content_of(kind, values)
        if self._known.has(position, content) or self._is_accused_again(kind, values):
            return
        self._known.add(position, content)
        self._add(kind, values, position)
        self._write_waiting()

    def note_command(self, kind: str, data: dict[str, Any], *, may_wait: bool = False) -> bool:
        """Record a command, and return whether it was written. If not, it stays buffered only with `may_wait`."""
        self._write_waiting()
        if self._waiting and not may_wait:
            return False
        self._add(kind, data)
        self._write_waiting()
        if self._waiting and not may_wait:
            self._waiting.pop()
            return False
        return not self._waiting

    def skip_to(self, cell: _CellRoles) -> None:
        """Record that a snapshot skipped the changes up to the position of `cell`, and record the resulting roles."""
        if cell.sequence > self._known.newest:
            self._read_roles(cell)
            self._write_waiting()

    def _read_roles(self, cell: _CellRoles) -> None:
        roles = {record.domain: [record.role.value, record.reason] for record in cell.domains.values()}
        values = {"since": self._known.newest, "through": cell.sequence, "roles": roles}
        self._known.newest = cell.sequence
        self._add(ROLES_READ, plain({**values, "live_servers": cell.live_servers}))

    async def tend(self) -> None:
        """Retry failed writes and sync new records. Call this every `SYNC_INTERVAL_S`."""
        self._write_waiting()
        if self._end.number == self._synced:
            return
        try:
            await asyncio.to_thread(self.sync)
        except OSError as error:
            self.tell_failure(error, "sync")
        else:
            self._failing.discard("sync")

    def sync(self) -> None:
        """Sync the log. This blocks, so call it from a thread.

        Raises:
            OSError: the disk has failed.
        """
        with self._lock:
            end = self._end
            if self._is_synced and not self._is_closed and end.number > self._synced:
                self._file.sync(Head(end.number, end.stated))
                self._synced = end.number

    def tell_failure(self, error: OSError, step: str) -> None:
        """Report a disk error, once per step until that step succeeds again."""
        if step not in self._failing:
            self._failing.add(step)
            self._report(FAILED, {"reason": f"{step}: {error}"})

    def close(self) -> None:
        """Record a clean shutdown, sync and close the file. Blocks."""
        self._add(LOG_CLOSED, {})
        self._write_waiting()
        try:
            self.sync()
        except OSError as error:
            self.tell_failure(error, "sync")
        with self._lock:
            self._is_closed = True
            self._file.close()

    def _learn(self, record: AuditRecord) -> None:
        if record.is_bootstrap:
            self._forget_former_cell()
        elif record.kind == ROLES_READ:
            self._known.newest = max(self._known.newest, record.number_in("through"))
        elif record.kind in NOTED_KINDS:
            self._known.add(record.position, record.content)
            self._is_accused_again(record.kind, record.data)

    def _forget_former_cell(self) -> None:
        """Forget the known changes: a bootstrapped cell reuses positions and domain names."""
        self._known = _Known()
        self._accused.clear()

    def _is_accused_again(self, kind: str, data: Mapping[str, Any]) -> bool:
        """Return whether this is a repeated contradicting vote of a domain, and remember the first.

        A faulty domain may contradict in every vote until it is proven faulty. The first vote is enough evidence.
        """
        if kind != "vote_contradicts":
            return False
        domain = str(data.get("domain"))
        is_again = domain in self._accused
        self._accused.add(domain)
        return is_again

    def _add(self, kind: str, data: dict[str, Any], position: int = 0) -> None:
        self._waiting.append(_Waiting(self._clock_us(), kind, position, data))
        while len(self._waiting) > WAITING_MAX:
            self._dropped.append(self._waiting.popleft().position)

    def _write_waiting(self) -> None:
        try:
            if self._file.is_disturbed():
                self._begin_again()
            if self._must_check_end:
                self._record_partial_line()
                self._must_check_end = False
            if self._dropped:
                positions = [position for position in self._dropped if position]
                span = {"since": min(positions, default=1) - 1, "through": max(positions, default=0)}
                self._write(self._clock_us(), CHANGES_DROPPED, 0, {"count": len(self._dropped), **span})
                self._dropped.clear()
            while self._waiting:
                self._write(*self._waiting[0])
                self._waiting.popleft()
        except OSError as error:
            self._must_check_end = True
            self.tell_failure(error, "write")
        else:
            self._failing.discard("write")

    def _begin_again(self) -> None:
        """Continue whatever is at the log's path, after another program has changed it. Record what it lacks."""
        with self._lock:
            former = self._end
            self._file.reopen()
            chain = read_chain(self._file.read(), self._server)
            self._end, self._synced, self._must_check_end = chain.end, 0, True
        if not chain.knows(Head(former.number, former.stated)):
            values = {"head_number": former.number, "head": former.stated.hex()}
            self._waiting.appendleft(_Waiting(self._clock_us(), RECORDS_LOST, 0, values))
            reason = "another program has rotated, changed or deleted the log; new records go to the file at its path"
            self._report(FAILED, {"reason": reason})

    def _record_partial_line(self) -> None:
        """Terminate and record a partial line at the end of the file. The line itself stays in place."""
        if not self._file.ends_with_line:
            self._file.append(b"\n")
            self._take_completed()
        torn = self._file.size - self._end.offset
        if torn:
            values = {"offset": self._end.offset, "bytes": torn}
            self._write(self._clock_us(), LINE_TORN, 0, values, skipped=torn)

    def _take_completed(self) -> None:
        """If the partial line lacked only its newline, it is now a valid record. Do not write that record again."""
        chain = read_chain(self._file.read(), self._server)
        is_new, self._end = chain.end.number > self._end.number, chain.end
        if not is_new:
            return
        record = chain.records[-1]
        if record.kind == CHANGES_DROPPED:
            self._dropped.clear()
        elif self._waiting and self._waiting[0][:3] == (record.at_us, record.kind, record.position):
            self._waiting.popleft()

    def _write(self, at_us: int, kind: str, position: int, data: dict[str, Any], skipped: int = 0) -> None:
        """Append a record after `skipped` bytes of a partial line. If the write fails, this object is unchanged."""
        number = self._end.number + 1
        record = AuditRecord(number, at_us, self._server, kind, position, data)
        line, stated = encode(record, self._end.stated)
        self._file.append(line)
        self._end = End(number, stated, self._end.offset + skipped + len(line))


def open_audit_log(
    config: Config, member: MemberId, clock_us: Callable[[], int], report: Report, stack: AsyncExitStack
) -> AuditLog:
    """Continue the audit log of `member`. `stack` closes it."""
    file = AuditFile(*CellPaths.of(config).audit_files(member))
    audit = AuditLog(member.number, clock_us, file, report, is_synced=config.cell.durability != "none")
    stack.callback(audit.close)
    return audit
