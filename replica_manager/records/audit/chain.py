"""Parses an audit log and finds the breaks in its hash chain. No I/O.

Whether unparsable bytes count as a break depends on the record that follows them. They are accepted if that record
continues the chain and is a `line_torn` record with exactly their offset and length. A server that finds a torn line,
at start-up or after its disk was full, can therefore keep appending without modifying the file.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from replica_manager.records.audit.record import (
    CHANGES_DROPPED,
    GENESIS,
    LINE_TORN,
    LOG_CLOSED,
    LOG_OPENED,
    RECORDS_LOST,
    AuditRecord,
    Line,
    parse,
)

HEAD_BYTES = 86
"""The size of a head file: 20 digits, a space, 64 hex digits and a newline. It fits in a sector, so writes are
atomic.
"""


class Head(NamedTuple):
    """The number and hash of the newest record that is known to be durable."""

    number: int
    stated: bytes

    def encode(self) -> bytes:
        """Return the content of the head file."""
        return f"{self.number:020d} {self.stated.hex()}\n".encode()


def decode_head(content: bytes) -> Head | None:
    """Parse the content of a head file; return `None` if it is invalid."""
    number, _, stated = content.strip().partition(b" ")
    try:
        head = Head(int(number), bytes.fromhex(stated.decode()))
    except (ValueError, UnicodeDecodeError):
        return None
    return head if len(head.stated) == len(GENESIS) else None


class End(NamedTuple):
    """The number and hash of the last valid record, from which the next record continues the chain."""

    number: int = 0
    stated: bytes = GENESIS
    offset: int = 0
    """The file offset just after that record's newline."""


@dataclass(slots=True)
class Chain:
    """The parsed content of an audit log."""

    records: list[AuditRecord] = field(default_factory=list)
    """All records that can be parsed, in file order, including those that break the chain."""
    first_break: str = ""
    """Describes the first record that does not continue the chain; empty if the chain is intact."""
    break_count: int = 0
    notes: list[str] = field(default_factory=list)
    """Harmless irregularities, such as torn lines."""
    losses: list[str] = field(default_factory=list)
    """Losses of records that the server detected and recorded in the log itself."""
    end: End = field(default_factory=End)
    hashes: dict[int, bytes] = field(default_factory=dict)
    """The hashes of the valid records, by record number."""

    def knows(self, head: Head) -> bool:
        """Return whether the record that `head` names is valid and still has the hash in `head`."""
        return not head.number or self.hashes.get(head.number) == head.stated

    @property
    def is_closed(self) -> bool:
        """Whether the newest record shows that the process shut down cleanly."""
        return bool(self.records) and self.records[-1].kind == LOG_CLOSED


def read_chain(content: bytes, server: int) -> Chain:
    """Parse and verify the audit log of `server`."""
    chain, pending = Chain(), list[str]()
    previous = End()
    """The previous record, even if it is invalid, so that one modified record counts as only one break."""
    for offset, raw in _lines(content):
        line = parse(raw.rstrip(b"\n"))
        if line is not None and _is_torn_record(line, chain.end, offset):
            chain.notes.append(_torn_note(line.record, pending))
            pending.clear()
        elif line is None or not _is_next(line, previous, server):
            pending.append(_describe(line, previous, server))
        else:
            _count_breaks(chain, pending)
            pending = []
        if line is None:
            continue
        chain.records.append(line.record)
        previous = End(line.record.number, line.stated, offset + len(raw))
        if not pending:
            chain.end = previous
            chain.hashes[line.record.number] = line.stated
            _note_losses(chain, line.record)
    if len(pending) == 1 and not content.endswith(b"\n"):
        # The server is writing this line, or exited while writing it. Its next start then appends a `line_torn` record.
        chain.notes.append(f"the last line is incomplete: {pending.pop()}")
    _count_breaks(chain, pending)
    return chain


def check_head(chain: Chain, head: Head | None) -> str:
    """Compare a log with its head file. Return a description of the problem, or an empty string."""
    if head is None:
        return "the head file cannot be read, so this server's files cannot show whether the log was truncated"
    newest = max((record.number for record in chain.records), default=0)
    if head.number > newest:
        return f"{_missing(newest + 1, head.number)} missing at the end: the log was truncated"
    if not chain.knows(head) and (head.number in chain.hashes or not chain.first_break):
        return f"record {head.number} does not match the head file: the log was replaced"
    return ""


def _lines(content: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    # `splitlines` would also split at a carriage return, and a torn line may contain any byte.
    for raw in content.split(b"\n"):
        is_last = offset + len(raw) == len(content)
        if raw or not is_last:
            yield offset, raw if is_last else raw + b"\n"
        offset += len(raw) + 1


def _is_next(line: Line, previous: End, server: int) -> bool:
    record = line.record
    return record.number == previous.number + 1 and record.server == server and line.continues(previous.stated)


def _is_torn_record(line: Line, end: End, offset: int) -> bool:
    record = line.record
    return (
        record.kind == LINE_TORN
        and record.data == {"offset": end.offset, "bytes": offset - end.offset}
        and record.number == end.number + 1
        and line.continues(end.stated)
    )


def _describe(line: Line | None, previous: End, server: int) -> str:
    expected = previous.number + 1
    if line is None:
        return f"record {expected} cannot be read"
    number = line.record.number
    if number > expected:
        return f"{_missing(expected, number - 1)} missing before record {number}"
    if number < expected:
        return f"record {number} appears where record {expected} was expected"
    if line.record.server != server:
        return f"record {number} belongs to server {line.record.server}"
    return f"record {number} was changed: its hash does not match its content and the hash of record {number - 1}"


def _missing(first: int, last: int) -> str:
    return f"record {first} is" if first == last else f"records {first} to {last} are"


def _torn_note(record: AuditRecord, pending: Sequence[str]) -> str:
    what = "an incomplete line" if len(pending) == 1 else "incomplete lines"
    return f"record {record.number} reports {what} of {record.data['bytes']} bytes before it"


def _note_losses(chain: Chain, record: AuditRecord) -> None:
    if record.kind == RECORDS_LOST:
        chain.losses.append(
            f"record {record.number} reports that records up to {record.data.get('head_number')} were lost"
        )
    elif record.kind == CHANGES_DROPPED:
        chain.losses.append(
            f"record {record.number} reports that {record.data.get('count')} changes could not be written to disk"
        )
    elif record.kind == LOG_OPENED and record.data.get("is_head_missing"):
        chain.losses.append(f"record {record.number} reports that the head file was missing when the server started")


def _count_breaks(chain: Chain, pending: Sequence[str]) -> None:
    if pending and not chain.first_break:
        chain.first_break = pending[0]
    chain.break_count += len(pending)
