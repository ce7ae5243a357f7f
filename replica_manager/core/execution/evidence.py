"""Keeps the requests and results of recent disputed votes in memory, for operators. Pure.

Nothing in the protocol reads the evidence. A request with equal votes reaches this module only if a local domain is
still executing it when the request log releases its values.
"""

from collections.abc import Iterable
from typing import NamedTuple

from replica_manager.core.execution.request_log import RECORD_BYTES, RequestRecord

DISPUTES_MAX = 256
BYTES_MAX = 64 * 1024 * 1024
"""Older disputes are dropped beyond this size. The newest one always stays; the limits on frames bound its size."""
OVERDUE_BYTES_MAX = 4 * 1024 * 1024
REQUEST_BYTES_MAX = 64 * 1024


class Kept(NamedTuple):
    """The evidence of one dispute."""

    record: RequestRecord
    """Its votes and outcome stay up to date while the request log has it."""
    request: bytes | None
    """The beginning of the request; None if it had already been released."""
    shared: dict[bytes, tuple[bytes, bytes]]
    """The record's values. The request log adds to this dictionary, and replaces it instead of emptying it."""
    late: dict[bytes, tuple[bytes, bytes]]
    """Results of local domains, including those that arrived when the record no longer needed them."""

    @classmethod
    def of(cls, record: RequestRecord) -> Kept:
        """Refer to what `record` holds now."""
        request = bytes(record.payload[:REQUEST_BYTES_MAX]) if len(record.payload) == record.payload_bytes else None
        return cls(record, request, record.values, {})

    def values(self) -> dict[bytes, tuple[bytes, bytes]]:
        """Return the reply and update for each vote whose value this server has seen."""
        votes = set(self.record.votes.values())
        return {digest: value for digest, value in (self.shared | self.late).items() if digest in votes}

    @property
    def byte_count(self) -> int:
        """The size of the request and all values."""
        values = (*self.shared.values(), *self.late.values())
        return len(self.request or b"") + sum(len(reply) + len(update) for reply, update in values)


class Evidence:
    """One server's evidence, by sequence number, in the order in which the disputes were noticed."""

    def __init__(self) -> None:
        """Start empty."""
        self.kept: dict[int, Kept] = {}
        self._overdue: dict[int, Kept] = {}

    def hold(self, records: Iterable[RequestRecord]) -> None:
        """Hold exactly these stable requests, up to `OVERDUE_BYTES_MAX`, because a late local vote may still differ."""
        earlier, self._overdue, bytes_left = self._overdue, {}, OVERDUE_BYTES_MAX
        for record in records:
            kept = self._overdue[record.sequence] = earlier.get(record.sequence) or Kept.of(record)
            bytes_left -= kept.byte_count + RECORD_BYTES
            if bytes_left <= 0:
                return

    def keep(self, record: RequestRecord) -> None:
        """Keep a request on which votes differ, with its present and future values."""
        if record.sequence not in self.kept:
            self.kept[record.sequence] = self._overdue.get(record.sequence) or Kept.of(record)
            if len(self.kept) > DISPUTES_MAX:
                del self.kept[next(iter(self.kept))]

    def add(self, record: RequestRecord, digest: bytes, reply: bytes, update: bytes) -> None:
        """Add a local domain's result to the evidence of `record`, if there is any."""
        kept = self.kept.get(record.sequence)
        if kept is not None and digest not in kept.shared:
            kept.late[digest] = (reply, update)

    def trim(self) -> None:
        """Drop the oldest disputes beyond `BYTES_MAX`. Call this periodically, since values arrive at any time."""
        excess = sum(kept.byte_count for kept in self.kept.values()) - BYTES_MAX
        while excess > 0 and len(self.kept) > 1:
            excess -= self.kept.pop(next(iter(self.kept))).byte_count
