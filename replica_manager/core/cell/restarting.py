"""The part of the cell state that records a restart and the crashed domains. `transitions.restart` changes it.

Source: docs/internals/rules.md, L4 and D2.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from replica_manager.protocol.identifiers import DomainId

FIRST_VERSION_OF_REVIVAL = 3
SKIPS_KEPT = 1024


class Restarting:
    """The domains that the restart is waiting for, and the cursors of those that are back.

    Votes are not stored on disk, and a domain whose disk already contains a request cannot vote on it again. So no vote
    is taken on any request that is on some domain's disk. Instead every domain, passive ones included, executes those
    requests itself from its own cursor. All correct domains reach the same state, and a comparison of snapshots detects
    any that did not.
    """

    def __init__(self, token: int, domains: Iterable[DomainId]) -> None:
        """Wait for all of `domains`."""
        self.token = token
        self._waiting = set(domains)
        self._cursors: dict[DomainId, int] = {}
        self._run_ids: dict[DomainId, int] = {}

    def is_expected(self, domain: DomainId) -> bool:
        """Whether the domain may report that it is back. It may do so again if its server restarts once more."""
        return domain in self._waiting or domain in self._cursors

    def note_back(self, domain: DomainId, cursor: int, life: int) -> None:
        """Record that a domain is back, booted by the process run `life` of its server."""
        self._waiting.discard(domain)
        self._cursors[domain] = cursor
        self._run_ids[domain] = life

    def note_gone(self, domain: DomainId) -> None:
        """Record that a domain will not come back."""
        self._waiting.discard(domain)
        self._cursors.pop(domain, None)
        self._run_ids.pop(domain, None)

    @property
    def is_complete(self) -> bool:
        """Whether no domain is outstanding."""
        return not self._waiting

    @property
    def cursors(self) -> tuple[tuple[DomainId, int], ...]:
        """Each domain that is back, sorted by name, with the first sequence number that is not in its state."""
        return tuple(sorted(self._cursors.items()))

    @property
    def run_ids(self) -> tuple[tuple[DomainId, int], ...]:
        """Each domain that is back, sorted by name, with the process run that booted it."""
        return tuple(sorted(self._run_ids.items()))

    def settled_through(self, threshold: int, f_prime: int) -> int:
        """Return the last sequence number on which too few domains can vote; 0 if fewer than `threshold` are back.

        A vote needs `threshold + f_prime` domains that have not executed the request. Otherwise it could depend on a
        faulty domain that understates its cursor or stays silent.

        Only protocol version 1 uses this rule. It does not tolerate the loss of a server, with both its domains, before
        all domains have caught up.
        """
        ascending = sorted(self._cursors.values())
        if len(ascending) < threshold:
            return 0
        return ascending[min(threshold + f_prime, len(ascending)) - 1] - 1

    def executed_through(self) -> int:
        """Return the last sequence number that any domain has on its disk; 0 if none is back."""
        return max(self._cursors.values(), default=1) - 1

    def row(self) -> list[object]:
        """Return the content in a canonical order."""
        return [self.token, sorted(self._waiting), sorted(self._cursors.items()), sorted(self._run_ids.items())]

    @classmethod
    def of_row(cls, row: list[object]) -> Restarting:
        """Decode the result of `row`."""
        token, waiting, cursors, run_ids = row
        assert isinstance(token, int)
        assert isinstance(waiting, list)
        assert isinstance(cursors, list)
        assert isinstance(run_ids, list)
        restarting = cls(token, map(DomainId, waiting))
        restarting._cursors = {DomainId(name): cursor for name, cursor in cursors}
        restarting._run_ids = {DomainId(name): run_id for name, run_id in run_ids}
        return restarting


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
    """The crashed domains that a restart may boot again from their disks, and the servers' agreement to restart."""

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
    def of_row(cls, row: list[Any]) -> Revival:
        """Decode the result of `row`."""
        ended, wanted_at, paused, attempt, doubtful_through, skipped = row
        ends = {DomainId(domain): End(*end) for domain, *end in ended}
        return cls(ends, wanted_at, dict(paused), attempt, doubtful_through, list(skipped))
