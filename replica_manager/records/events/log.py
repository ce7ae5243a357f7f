"""A server's event log. Recent events are kept in memory, and all events are written to a file of bounded size.

Recording is cheap and never raises an error: logging an event about a full disk must not crash the server.
"""

import itertools
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from replica_manager.records.events.alarms import alarm_of
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.rate import EventRate

RING_EVENTS_MAX = 2_000
"""The number of events kept in memory: twice as many as one call returns. Older events are only in the file."""
TEXT_CHARACTERS_MAX = 500
VALUE_CHARACTERS_MAX = 2000
"""Longer values in an event's data are truncated, because events are meant to be read by people."""
SUPPRESSED = "events_suppressed"
FILE_FAILED = "event_file_failed"

_WORD_BREAK = re.compile(r"[_-]+")


class Event(msgspec.Struct, frozen=True):
    """One named event."""

    id: int
    """Counts up by one on each server. The numbering continues after a restart if the file still exists."""
    at_us: int
    """The server's clock, microseconds since 1970-01-01 UTC."""
    server: int
    kind: str
    text: str
    """A one-line description for operators."""
    data: dict[str, Any]
    """Machine-readable values: numbers, strings and lists. Bytes are encoded in hexadecimal."""


class EventLog:
    """Records events. Not thread-safe: use it only from the server's event loop."""

    def __init__(
        self,
        server: int,
        clock_us: Callable[[], int],
        file: EventFile | None = None,
        rate: EventRate | None = None,
        ring_events_max: int = RING_EVENTS_MAX,
        *,
        count: Callable[[str, dict[str, Any]], None] | None = None,
    ) -> None:
        """Open the log, continuing the numbering in `file`.

        Args:
            server: the id of the server that the events belong to.
            clock_us: returns the wall-clock time in microseconds since 1970.
            file: where events are stored; if `None`, they are kept in memory only.
            rate: the rate limit per kind; by default 20 per second after a burst of 100.
            ring_events_max: the number of events kept in memory.
            count: receives the kind and data of every event, including those that the rate limit suppresses.
        """
        self._server = server
        self._clock_us = clock_us
        self._file = file
        self._rate = rate or EventRate()
        self._ring: deque[Event] = deque(maxlen=ring_events_max)
        self._next_id = file.next_id if file else 1
        self._watchers: list[Callable[[], None]] = []
        self._count = count
        self.mark: Callable[[str, dict[str, Any]], str] | None = None
        """During a drill: returns its id for an event that it has caused, and otherwise an empty string."""
        self.is_planned: Callable[[str, dict[str, Any]], bool] | None = None
        """Returns whether an event is an expected part of planned work; see `planned`."""

    @property
    def newest_id(self) -> int:
        """Id of the newest event; 0 before the first one."""
        return self._next_id - 1

    def record(self, kind: str, /, **data: Any) -> None:
        """Record an event, unless the rate limit suppresses it.

        `kind` is a name in snake case, from a fixed set. The optional value `text` replaces the generated description.
        """
        if self.mark is not None and (drill := self.mark(kind, data)):
            data = {**data, "drill": drill, "text": f"drill: {data.get('text') or _describe(kind, plain(data))}"}
        if self.is_planned is not None and self.is_planned(kind, data):
            data = {**data, "planned": True}
        if self._count is not None:
            self._count(kind, data)
        now_us = self._clock_us()
        if self._rate.admits(kind, now_us):
            self._append(kind, data, now_us)
        self.report_suppressed(now_us)

    def report(self, kind: str, data: Mapping[str, Any]) -> None:
        """Like `record`, with the data as a mapping."""
        self.record(kind, **data)

    def report_suppressed(self, now_us: int | None = None) -> None:
        """Record how many events of each kind the rate limit suppressed, if a report is due. Call this periodically."""
        for kind, count in self._rate.take_suppressed(self._clock_us() if now_us is None else now_us):
            self._append(SUPPRESSED, {"of_kind": kind, "count": count}, self._clock_us())

    def since(self, since_id: int, limit: int, kinds: Iterable[str] | None = None) -> Sequence[Event]:
        """Return the first `limit` events in memory with ids above `since_id`, oldest first.

        If `since_id` is negative, return the newest `limit` events instead.
        """
        self.report_suppressed()
        wanted = None if kinds is None else frozenset(kinds)
        found = [event for event in self._ring if event.id > since_id and (wanted is None or event.kind in wanted)]
        return found[-limit:] if since_id < 0 else found[:limit]

    def newer_than(self, since_id: int) -> Sequence[Event]:
        """Return all events in memory with ids above `since_id`, oldest first, in time proportional to their number."""
        found = list(itertools.takewhile(lambda event: event.id > since_id, reversed(self._ring)))
        return found[::-1]

    @property
    def file_errors(self) -> int:
        """The number of events that were not written to the file."""
        return self._file.write_errors if self._file else 0

    def watch(self, on_event: Callable[[], None]) -> Callable[[], None]:
        """Call `on_event` after every new event until the returned function is called."""
        self._watchers.append(on_event)
        return lambda: self._watchers.remove(on_event)

    def close(self) -> None:
        """Record the remaining counts of suppressed events, and close the file."""
        for kind, count in self._rate.take_suppressed(None):
            self._append(SUPPRESSED, {"of_kind": kind, "count": count}, self._clock_us())
        if self._file:
            self._file.close()

    def _append(self, kind: str, data: dict[str, Any], now_us: int) -> None:
        values = {key: plain(value) for key, value in data.items() if key != "text"}
        text = str(data["text"]) if "text" in data else _describe(kind, values)
        event = Event(self._next_id, now_us, self._server, kind, text[:TEXT_CHARACTERS_MAX], values)
        self._next_id += 1
        self._ring.append(event)
        if self._file:
            self._file.append(event.id, msgspec.json.encode(event) + b"\n")
            if (alarm := alarm_of(kind, values)) and "drill" not in values:
                self._file.mark_alarm(alarm)
            if self._file.has_failed_newly():
                self._append(
                    FILE_FAILED, {"text": "the event file cannot be written; events are kept in memory only"}, now_us
                )
        for on_event in tuple(self._watchers):
            on_event()


def _describe(kind: str, values: dict[str, Any]) -> str:
    """Generate a description from an event's kind and values."""
    words = _WORD_BREAK.sub(" ", kind)
    texts = {key: " ".join(map(str, value)) if isinstance(value, list) else str(value) for key, value in values.items()}
    details = ", ".join(
        f"{_WORD_BREAK.sub(' ', key)} {text}" for key, text in texts.items() if text not in ("", "None")
    )
    return f"{words}: {details}" if details else words


def plain(value: Any) -> Any:
    """Convert `value` to JSON types, truncating long strings and collections."""
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value[: VALUE_CHARACTERS_MAX // 2]).hex()
    if isinstance(value, str):
        return value[:VALUE_CHARACTERS_MAX]
    if isinstance(value, list | tuple | set | frozenset):
        return [plain(element) for element in list(value)[:100]]
    if isinstance(value, dict):
        return {str(key): plain(element) for key, element in list(value.items())[:100]}
    return str(value)[:VALUE_CHARACTERS_MAX]
