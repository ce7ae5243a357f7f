"""The history file format: JSON lines that are written as events occur and stay readable after an interruption.

The first line identifies the format. Every other line is an event:

    {"format": "spare-history", "version": 1, "service": "key-value", "clock": "monotonic", "unit": "ns"}
    {"event": "sent", "id": 7, "client": "3.1", "at": 81230144, "payload": "S\\u0000\\u0000\\u0000\\u0002k1…"}
    {"event": "replied", "id": 7, "at": 81911002, "reply": "\\u0000"}
    {"event": "refused", "id": 7, "at": 81911002}

- `id` numbers the requests in the file from 1. `client` names the sender and is used only in explanations.
- `at` is in nanoseconds on one monotonic clock, so histories from different machines cannot be merged.
- `payload` and `reply` are bytes decoded as Latin-1, so that text in them can be found with grep.
- `sent` is written before the request is first sent. Retries are not recorded.
- `replied` means that the reply arrived.
- `refused` means that the request was certainly never executed. The reader drops it from the history.
- A request with neither `replied` nor `refused` is pending: it may or may not have taken effect.

Lines are not buffered. If the writer is killed in the middle of a line, the reader ignores that line. The history is
still correct: a request is sent only after its `sent` line is complete, and a missing reply only makes the request
pending.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec

from benchmarks.linearizability.model import Operation

_BYTES_AS_TEXT = "latin-1"


class HistoryError(Exception):
    """Raised when a file is not a valid history. The message names the file, the line and the likely cause."""


class Header(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line."""

    format: Literal["spare-history"] = "spare-history"
    version: Literal[1] = 1
    service: str = "key-value"
    clock: Literal["monotonic"] = "monotonic"
    unit: Literal["ns"] = "ns"


class _Event(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="event"):
    """The fields that all events have."""

    id: int
    at: int


class Sent(_Event, frozen=True, tag="sent"):
    """A request is about to be sent for the first time."""

    client: str
    payload: str


class Replied(_Event, frozen=True, tag="replied"):
    """The reply to a request arrived."""

    reply: str


class Refused(_Event, frozen=True, tag="refused"):
    """A request was certainly not executed and never will be."""


Event = Sent | Replied | Refused

_encoder = msgspec.json.Encoder()
_header_decoder = msgspec.json.Decoder(Header)
_event_decoder: msgspec.json.Decoder[Event] = msgspec.json.Decoder(Event)


class HistoryWriter:
    """A context manager that writes one history. The caller reads the clock and passes the times.

    Example:
        with HistoryWriter(Path("history.jsonl")) as history:
            request = history.sent("3.1", encode_get(b"k"), time.monotonic_ns())
            history.replied(request, reply, time.monotonic_ns())
    """

    def __init__(self, path: Path) -> None:
        """Create the file, replacing any existing one, and write the header.

        Raises:
            OSError: the file cannot be written.
        """
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = path.open("wb", buffering=0)
        self._count = 0
        self._write(Header())

    def sent(self, client: str, payload: bytes, at_ns: int) -> int:
        """Record a request and return its id. Call this before sending the request."""
        self._count += 1
        self._write(Sent(self._count, at_ns, client, payload.decode(_BYTES_AS_TEXT)))
        return self._count

    def replied(self, request: int, reply: bytes, at_ns: int) -> None:
        """Record the reply to a request."""
        self._write(Replied(request, at_ns, reply.decode(_BYTES_AS_TEXT)))

    def refused(self, request: int, at_ns: int) -> None:
        """Record that a request was not executed and never will be."""
        self._write(Refused(request, at_ns))

    def _write(self, line: Header | Event) -> None:
        data = _encoder.encode(line) + b"\n"
        written = self._file.write(data)
        if written != len(data):
            raise OSError(
                f"{self._file.name}: only {written} of {len(data)} bytes were written; check the free disk space"
            )

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def __enter__(self) -> HistoryWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def read_history(path: Path) -> list[Operation]:
    """Return the operations in a history file, in the order in which they were sent.

    Raises:
        HistoryError: the file is not a history, or its events are inconsistent.
        OSError: the file cannot be read.
    """
    lines = enumerate(_complete_lines(path), 1)
    try:
        _header_decoder.decode(next(lines, (0, b""))[1])
    except msgspec.DecodeError as error:
        raise HistoryError(
            f"{path} does not start with a history header: {error}; record one with `python -m "
            "benchmarks.linearizability.load`"
        ) from error
    operations: dict[int, Operation] = {}
    for number, line in lines:
        try:
            _take(operations, _event_decoder.decode(line))
        except (msgspec.DecodeError, ValueError) as error:
            raise HistoryError(f"{path}, line {number}: {error}; the file was changed or damaged") from error
    return list(operations.values())


def _complete_lines(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        yield from (line for line in file if line.endswith(b"\n"))


def _take(operations: dict[int, Operation], event: Event) -> None:
    present = operations.get(event.id)
    match event:
        case Sent(client=client, payload=payload):
            if present is not None:
                raise ValueError(f"request {event.id} is sent twice")
            operations[event.id] = Operation(client, payload.encode(_BYTES_AS_TEXT), event.at)
        case Replied(reply=reply):
            sent = _open(event, present)
            if event.at < sent.invoked_ns:
                raise ValueError(f"request {event.id} is answered before it is sent")
            data = reply.encode(_BYTES_AS_TEXT)
            operations[event.id] = Operation(sent.client, sent.payload, sent.invoked_ns, event.at, data)
        case Refused():
            _open(event, present)
            del operations[event.id]


def _open(event: Event, present: Operation | None) -> Operation:
    if present is None or not present.is_pending:
        raise ValueError(f"request {event.id} is not in flight")
    return present
