"""The state of a cell restart: which domains are back from their disks, and at which cursors.

Votes are not stored on disk, and a domain whose disk already contains a request cannot vote on it again. So no vote is
taken on any request that is on some domain's disk. Instead every domain, passive ones included, executes those requests
itself from its own cursor. All correct domains reach the same state, and a comparison of snapshots detects any that did
not.

Source: docs/protocol.md, L4: restarting a cell.
"""

from collections.abc import Iterable

from replica_manager.protocol.identifiers import DomainId


class Restarting:
    """The domains that the restart is waiting for, and the cursors of those that are back."""

    def __init__(self, token: int, domains: Iterable[DomainId]) -> None:
        """Wait for all of `domains`."""
        self.token = token
        self._waiting = set(domains)
        self._cursors: dict[DomainId, int] = {}
        self._lives: dict[DomainId, int] = {}

    def is_expected(self, domain: DomainId) -> bool:
        """Whether the domain may report that it is back. It may do so again if its server restarts once more."""
        return domain in self._waiting or domain in self._cursors

    def note_back(self, domain: DomainId, cursor: int, life: int) -> None:
        """Record that a domain is back, booted by the process run `life` of its server."""
        self._waiting.discard(domain)
        self._cursors[domain] = cursor
        self._lives[domain] = life

    def note_gone(self, domain: DomainId) -> None:
        """Record that a domain will not come back."""
        self._waiting.discard(domain)
        self._cursors.pop(domain, None)
        self._lives.pop(domain, None)

    @property
    def is_complete(self) -> bool:
        """Whether no domain is outstanding."""
        return not self._waiting

    @property
    def cursors(self) -> tuple[tuple[DomainId, int], ...]:
        """Each domain that is back, sorted by name, with the first sequence number that is not in its state."""
        return tuple(sorted(self._cursors.items()))

    @property
    def lives(self) -> tuple[tuple[DomainId, int], ...]:
        """Each domain that is back, sorted by name, with the process run that booted it."""
        return tuple(sorted(self._lives.items()))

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
        return [self.token, sorted(self._waiting), sorted(self._cursors.items()), sorted(self._lives.items())]

    @classmethod
    def of_row(cls, row: list[object]) -> "Restarting":
        """Decode the result of `row`."""
        token, waiting, cursors, lives = row
        assert isinstance(token, int)
        assert isinstance(waiting, list)
        assert isinstance(cursors, list)
        assert isinstance(lives, list)
        restarting = cls(token, map(DomainId, waiting))
        restarting._cursors = {DomainId(name): cursor for name, cursor in cursors}
        restarting._lives = {DomainId(name): life for name, life in lives}
        return restarting
