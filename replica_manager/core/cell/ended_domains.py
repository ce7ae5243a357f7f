"""The part of the cell state that records crashed domains. `revival` explains how the cell boots them again."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from replica_manager.protocol.identifiers import DomainId

FIRST_VERSION_OF_REVIVAL = 3
SKIPS_KEPT = 1024


class End(NamedTuple):
    """What the cell remembers of a domain that merely ended."""

    position: int
    """At which it was retired.  A later change of its record means that it was retired for another reason."""
    skipped: int = 0
    """The lowest number that was skipped since; a disk with a higher cursor has executed it.  0: none."""


@dataclass(slots=True)
class Revival:
    """Revivable domains, and the restart that the servers have begun for them."""

    ended: dict[DomainId, End] = field(default_factory=dict)
    """A domain stays here during the restart that boots it, until that restart is complete."""
    wanted_at: int = 0
    """Position of the `RebootWanted` that no `RestartBegun` has followed yet; 0: none."""
    paused: dict[int, int] = field(default_factory=dict)
    """Server → the highest number that it may have answered."""
    attempt: int = 0
    """Restarts in a row before the newest one after which no request was decided."""
    doubtful_through: int = 0
    """A number up to here may have been answered by a process that can no longer say so."""
    skipped: list[int] = field(default_factory=list)
    """The newest numbers that were skipped.  A restarted server would otherwise report them as executed."""

    def note_skip(self, sequence: int) -> None:
        """A number is skipped; domains that are not running cannot be asked whether they have executed it."""
        self.skipped = [*self.skipped, sequence][-SKIPS_KEPT:]
        for domain, end in self.ended.items():
            self.ended[domain] = end._replace(skipped=min(end.skipped or sequence, sequence))

    def row(self) -> list[object]:
        """Return everything in a canonical order."""
        ended = [[domain, *end] for domain, end in sorted(self.ended.items())]
        return [ended, self.wanted_at, sorted(self.paused.items()), self.attempt, self.doubtful_through, self.skipped]

    @classmethod
    def of_row(cls, row: list[Any]) -> "Revival":
        """Return what `row` wrote."""
        ended, wanted_at, paused, attempt, doubtful_through, skipped = row
        ends = {DomainId(domain): End(*end) for domain, *end in ended}
        return cls(ends, wanted_at, dict(paused), attempt, doubtful_through, list(skipped))
