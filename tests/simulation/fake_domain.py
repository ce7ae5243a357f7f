"""A correct domain in memory: speaks the wrapper's frames as values, keeps a small deterministic service.

The service is a register file: `set KEY VALUE`, `get KEY`, `append KEY VALUE`.  Its update is the changed row.
"""

from collections import deque
from collections.abc import Iterator

from exec_wrapper.protocol.wire import (
    READS_TOKEN,
    Applied,
    ApplyUpdates,
    CancelState,
    Execute,
    Executed,
    FromWrapper,
    NextPart,
    OmitUpdates,
    Ping,
    Pong,
    Read,
    Readable,
    ReadDetached,
    ReadDone,
    SetPart,
    SetState,
    StatePart,
    StateSet,
    Sync,
    Synced,
    TakeState,
    ToWrapper,
    WrapperHello,
)

ROWS_PER_PART = 8
SLOWLY = b" slowly"
"""A read that ends with this is detached."""


class DomainDied(Exception):
    """Raised by a domain that ends while it handles a frame: its hypervisor tells."""


class FakeDisk:
    """What a domain has written: what is durable, and what is so only if its machine ends well."""

    def __init__(self) -> None:
        """A clean image."""
        self.rows: dict[bytes, bytes] = {}
        self.cursor = 1
        self._unsynced: list[tuple[int, dict[bytes, bytes]]] = []
        self.backups: deque[tuple[int, dict[bytes, bytes]]] = deque([(1, {})], maxlen=4)
        """Its latest durable states."""

    def restore(self, backup: tuple[int, dict[bytes, bytes]]) -> None:
        """Go back to an older state, as a disk that has acknowledged syncs without writing."""
        self.cursor, self.rows = backup
        self._unsynced.clear()

    def write(self, cursor: int, rows: dict[bytes, bytes]) -> None:
        """Write the state before `cursor`; durable with the next `sync`."""
        self._unsynced.append((cursor, dict(rows)))

    def sync(self) -> None:
        """Make everything durable."""
        self.lose(0)

    @property
    def unsynced_count(self) -> int:
        """Writes that can be lost."""
        return len(self._unsynced)

    def lose(self, count: int) -> None:
        """The newest `count` writes that were not synced are lost; the others are durable."""
        kept = self._unsynced[: len(self._unsynced) - count]
        if kept:
            self.cursor, self.rows = kept[-1]
            self.backups.append(kept[-1])
        self._unsynced.clear()


class FakeDomain:
    """One execution replica; `receive` returns its answers.

    Its state has formats 1, 2, …, of which it reads and writes those up to `newest_format`: from 2 on each row of a
    part is preceded by the number of the format.
    """

    newest_format = 1
    lanes = 1
    read_prefixes: tuple[bytes, ...] = ()
    """Empty for a wrapper without unordered reads."""

    def __init__(self, name: str, rows_per_part: int = ROWS_PER_PART, disk: FakeDisk | None = None) -> None:
        """Boot from a disk; None: from a clean one."""
        self._rows_per_part = rows_per_part
        self.name = name
        self.disk = disk or FakeDisk()
        self.rows = dict(self.disk.rows)
        self.cursor = self.disk.cursor
        self.previous = self.cursor - 1
        self.executed: list[int] = []
        self.applied: list[int] = []
        self.detached: list[ReadDone] = []
        """The answers to its detached reads, which the test delivers when it likes."""
        self.is_blocking = False
        """Whether it executes and applies nothing while it gives its state."""
        self._held: list[ToWrapper] = []
        self._parts: Iterator[StatePart] | None = None
        self._setting = 0
        self.has_updates = True
        self._setting_mark = self._giving_mark = b""

    def hello(self) -> WrapperHello:
        """The first frame of a connection."""
        is_concurrent = not self.is_blocking
        return WrapperHello(b"e" * 16, self.cursor, self.newest_format, is_concurrent, "registers", "1", "fake")

    @property
    def is_blocked(self) -> bool:
        """Whether a snapshot keeps it from executing."""
        return self.is_blocking and self._parts is not None

    def receive(self, frame: ToWrapper) -> list[FromWrapper]:
        """Handle one frame of the manager, and what was held back before it."""
        if self.is_blocked and self._is_held_back(frame):
            self._held.append(frame)
            return []
        answers = self._handle(frame)
        while self._held and self._parts is None:
            answers += self._handle(self._held.pop(0))
        return answers

    def _is_held_back(self, frame: ToWrapper) -> bool:
        return isinstance(frame, Execute | Read | ApplyUpdates | TakeState | Sync)

    def _note_change(self, sequence: int, key: bytes) -> None:
        """A row is about to change."""

    def _write_behind(self) -> None:
        self.disk.write(self.cursor, self.rows)

    def _handle(self, frame: ToWrapper) -> list[FromWrapper]:
        if isinstance(frame, Execute):
            self._check_previous(frame.previous)
            self.previous = frame.sequence
            return [self._execute(frame)]
        if isinstance(frame, Read):
            assert self.read_prefixes, f"{self.name}: was sent a read without having offered any"
            assert frame.sequence > self.previous, f"{self.name}: a read at {frame.sequence} after {self.previous}"
            if frame.payload.endswith(SLOWLY):
                self.detached.append(self._read(frame))
                return [ReadDetached(frame.token)]
            return [self._read(frame)]
        if isinstance(frame, ApplyUpdates):
            self._check_previous(frame.previous)
            self._apply(frame)
            return [Applied(frame.up_to)]
        if isinstance(frame, TakeState):
            self._check_previous(frame.previous)
            self.previous = frame.point - 1
            self._giving_mark = self._mark(frame.state_format)
            self._parts = self._state(frame.point)
            return []
        if isinstance(frame, NextPart):
            return self._next_parts(frame.count)
        if isinstance(frame, Sync):
            self.disk.write(self.cursor, self.rows)
            self.disk.sync()
            return [Synced(self.cursor)]
        if isinstance(frame, OmitUpdates):
            self.has_updates = False
            return []
        if isinstance(frame, Ping):
            is_offer = frame.token == READS_TOKEN and self.read_prefixes
            return [Readable(self.lanes, self.read_prefixes) if is_offer else Pong(frame.token)]
        if isinstance(frame, CancelState):
            self._parts = None
            return []
        if isinstance(frame, SetState):
            self.rows, self._setting, self._setting_mark = {}, frame.point, self._mark(frame.state_format)
            return []
        if isinstance(frame, SetPart):
            return self._set_part(frame)
        raise AssertionError(f"not for a fake: {frame}")

    def _check_previous(self, previous: int) -> None:
        assert previous == self.previous, f"{self.name}: gap, frame after {previous}, mine is {self.previous}"

    def _execute(self, frame: Execute) -> Executed:
        assert frame.sequence >= self.cursor, f"{self.name}: {frame.sequence} executed again"
        command, key, *value = frame.payload.split(b" ", 2)
        old = self.rows.get(key, b"")
        self.cursor = frame.sequence + 1
        self.executed.append(frame.sequence)
        if command == b"get":
            return Executed(frame.sequence, old, b"")
        new = value[0] if command == b"set" else old + value[0]
        self.rows[key] = new
        self._write_behind()
        update = key + b" " + new if self.has_updates else b""
        return Executed(frame.sequence, b"%d:" % frame.timestamp_us + new, update)

    def _read(self, frame: Read) -> ReadDone:
        command, key, *_ = frame.payload.split(b" ", 2)
        is_answered = command == b"get"
        return ReadDone(frame.token, is_answered, self.rows.get(key, b"") if is_answered else b"")

    def _apply(self, frame: ApplyUpdates) -> None:
        for sequence, update in frame.updates:
            assert self.cursor <= sequence <= frame.up_to, f"{self.name}: update {sequence} out of order"
            key, value = update.split(b" ", 1)
            self._note_change(sequence, key)
            self.rows[key] = value
            self.applied.append(sequence)
            self.cursor = sequence + 1
        self.cursor = frame.up_to + 1
        self.previous = frame.up_to
        if frame.updates:
            self._write_behind()

    def _mark(self, state_format: int) -> bytes:
        assert 1 <= state_format <= self.newest_format, f"{self.name}: state format {state_format}"
        return b"" if state_format == 1 else b"%d|" % state_format

    def _state(self, point: int) -> Iterator[StatePart]:
        rows, size, mark = sorted(self.rows.items()), self._rows_per_part, self._giving_mark
        parts = [rows[i : i + size] for i in range(0, len(rows), size)] or [[]]
        for index, part in enumerate(parts):
            data = b"\n".join(mark + key + b" " + value for key, value in part)
            yield StatePart(point, index, index == len(parts) - 1, data)

    def _set_part(self, frame: SetPart) -> list[FromWrapper]:
        for row in frame.data.split(b"\n") if frame.data else ():
            assert row.startswith(self._setting_mark), f"{self.name}: a part of another format than was said"
            key, value = row.removeprefix(self._setting_mark).split(b" ", 1)
            self.rows[key] = value
        if not frame.is_last:
            return []
        self.cursor, self.previous = self._setting, self._setting - 1
        self.disk.write(self.cursor, self.rows)
        return [StateSet(self._setting)]

    def _next_parts(self, count: int) -> list[FromWrapper]:
        parts: list[FromWrapper] = []
        while self._parts is not None and len(parts) < count:
            part = next(self._parts)
            parts.append(part)
            if part.is_last:
                self._parts = None
        return parts
