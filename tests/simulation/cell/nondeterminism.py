"""The simulated service under best-effort determinism: requests with several results, and domains that rewind."""

import random

from exec_wrapper.protocol.wire import (
    CONTINUATION_PREFIX,
    DAEMON_LOST,
    Execute,
    Executed,
    FromWrapper,
    Read,
    ReadDone,
    Rewind,
    Rewound,
    Sync,
    SyncBefore,
    Synced,
    ToWrapper,
)
from tests.simulation.fake_domain import FakeDisk, FakeDomain

CHOICES = {b"coin": 2, b"noise": 40, b"flip": 2, b"salt": 40, b"stamp": 40, b"maybe": 2}
"""Nondeterministic commands, and how many results each has."""


def choices_of(payload: bytes) -> int:
    """Return how many results a request has."""
    return 4 if payload.startswith(CONTINUATION_PREFIX) else CHOICES.get(payload.split(b" ", 1)[0], 1)


def resolve(payload: bytes, choice: int) -> tuple[bytes, bytes]:
    """Return the deterministic request that one result of `payload` amounts to, and what is appended to its reply."""
    if payload.startswith(CONTINUATION_PREFIX):  # The daemon is lost, or has one of two results.
        run = payload.removeprefix(CONTINUATION_PREFIX)
        return (b"set %b-%d" % (run, choice % 2), b"") if choice else (b"get nothing", DAEMON_LOST)
    command, key, *rest = payload.split(b" ", 2)
    read, write, mark = b"get " + key, b" ".join([b"set", key, *rest]), b"|%d" % choice
    match command:
        case b"coin" | b"noise":
            return read, mark
        case b"flip" | b"salt":
            return write + b"-%d" % choice, b""
        case b"stamp":
            return write, mark
        case b"maybe":
            return (write if choice else read), b""
        case _:
            return payload, b""


class RewindingDomain(FakeDomain):
    """Keeps what it executes undoable until it is told to sync it."""

    def __init__(self, name: str, rows_per_part: int, disk: FakeDisk, draw: random.Random) -> None:
        super().__init__(name, rows_per_part, disk)
        self._draw = draw
        self._synced = self.cursor
        self._undo: list[tuple[int, bytes, bytes | None]] = []

    def rows_before(self, cursor: int) -> dict[bytes, bytes]:
        """Return the state without the requests from `cursor` on."""
        rows = dict(self.rows)
        for sequence, key, old in reversed(self._undo):
            if sequence >= cursor and old is None:
                rows.pop(key, None)
            elif sequence >= cursor:
                rows[key] = old
        return rows

    def _is_held_back(self, frame: ToWrapper) -> bool:
        return isinstance(frame, SyncBefore | Rewind) or super()._is_held_back(frame)

    def _handle(self, frame: ToWrapper) -> list[FromWrapper]:
        assert not isinstance(frame, Sync), f"{self.name}: told to make tentative requests durable"
        if not isinstance(frame, SyncBefore | Rewind):
            return super()._handle(frame)
        assert frame.cursor <= self.previous + 1, f"{self.name}: {frame} after {self.previous}"
        rows = self.rows_before(frame.cursor)
        if isinstance(frame, SyncBefore):
            self.disk.write(frame.cursor, rows)
            self.disk.sync()
            self._synced = frame.cursor
            self._undo = [one for one in self._undo if one[0] >= frame.cursor]
            return [Synced(frame.cursor)]
        assert frame.cursor >= self._synced, f"{self.name}: {frame} below what is synced"
        self.rows, self.cursor, self.previous = rows, frame.cursor, frame.cursor - 1
        self._undo = [one for one in self._undo if one[0] < frame.cursor]
        return [Rewound(frame.cursor)]

    def _execute(self, frame: Execute) -> Executed:
        payload, mark = resolve(frame.payload, self._draw.randrange(choices_of(frame.payload)))
        self._note_change(frame.sequence, payload.split(b" ", 2)[1])
        executed = super()._execute(frame._replace(payload=payload))
        return executed._replace(reply=executed.reply + mark)

    def _read(self, frame: Read) -> ReadDone:
        payload, mark = resolve(frame.payload, self._draw.randrange(choices_of(frame.payload)))
        done = super()._read(frame._replace(payload=payload))
        return done._replace(reply=done.reply + mark) if done.is_answered else done

    def _note_change(self, sequence: int, key: bytes) -> None:
        self._undo.append((sequence, key, self.rows.get(key)))

    def _write_behind(self) -> None:
        """Nothing reaches the disk before a sync."""
