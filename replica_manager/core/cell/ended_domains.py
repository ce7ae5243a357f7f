"""The part of the cell state that records crashed domains. `revival` explains how the cell boots them again."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from replica_manager.protocol.identifiers import DomainId

FIRST_VERSION_OF_REVIVAL = 3
SKIPS_KEPT = 1024


class End(NamedTuple):
    """The record of a domain that crashed without being proven faulty."""

    position: int
    """Position at which it was retired. If its domain record changes later, it was retired for another reason."""
    skipped: int = 0
    """The lowest sequence number skipped since then; 0 if none. A disk with a higher cursor has executed that
    request.
    """


@dataclass(slots=True)
class Revival:
    """The revivable domains, and the restart that the servers have agreed on to boot them."""

    ended: dict[DomainId, End] = field(default_factory=dict)
    """The crashed domains. One that a restart boots again stays here until that restart is complete."""
    wanted_at: int = 0
    """Position of a `RebootWanted` that no `RestartBegun` has followed yet; 0 if there is none."""
    paused: dict[int, int] = field(default_factory=dict)
    """Server → the highest sequence number that it may have answered."""
    attempt: int = 0
    """How many consecutive restarts before the latest one were not followed by a decided request."""
    doubtful_through: int = 0
    """Requests up to here may have been answered by a process that is gone, so they are never skipped automatically."""
    skipped: list[int] = field(default_factory=list)
    """The most recently skipped sequence numbers. Without them, a restarted server would report these as executed."""

    def note_skip(self, sequence: int) -> None:
        """Record a skipped request. Crashed domains cannot be asked about it, so their cursors are checked later."""
        self.skipped = [*self.skipped, sequence][-SKIPS_KEPT:]
        for domain, end in self.ended.items():
            self.ended[domain] = end._replace(skipped=min(end.skipped or sequence, sequence))

    def row(self) -> list[object]:
        """Return the content in a canonical order."""
        ended = [[domain, *end] for domain, end in sorted(self.ended.items())]
        return [ended, self.wanted_at, sorted(self.paused.items()), self.attempt, self.doubtful_through, self.skipped]

    @classmethod
    def of_row(cls, row: list[Any]) -> "Revival":
        """Decode the result of `row`."""
        ended, wanted_at, paused, attempt, doubtful_through, skipped = row
        ends = {DomainId(domain): End(*end) for domain, *end in ended}
        return cls(ends, wanted_at, dict(paused), attempt, doubtful_through, list(skipped))
