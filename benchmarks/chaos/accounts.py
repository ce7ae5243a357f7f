"""The bookkeeping of a chaos run's load, and the interface of that load. Pure.

`Tally` counts replies and failures. `Ledger` tracks writes: each carries a unique token, and at the end every
acknowledged token must be in every database exactly once.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from images.fault_orders import FaultOrder


class Fate(Enum):
    """What the client was told of a write."""

    OPEN = "no answer yet, or none that decides: executed or not"
    ACKNOWLEDGED = "executed"
    REFUSED = "surely not executed"


@dataclass(frozen=True, slots=True)
class Accounts:
    """What the databases have of the writes, against what clients were told."""

    acknowledged: int
    undecided: int
    lost: list[str]
    """`domain: token` of writes that were acknowledged and are not there."""
    doubled: list[str]
    """Writes that are there more than once."""
    revived: list[str]
    """Writes that are there although the client was told that they were not executed."""


@dataclass(slots=True)
class Ledger:
    """Fates by token."""

    fates: dict[str, Fate] = field(default_factory=dict)

    def sent(self, token: str) -> None:
        """A write is about to be sent for the first time."""
        assert token not in self.fates, f"the token {token} is used twice"
        self.fates[token] = Fate.OPEN

    def acknowledged(self, token: str) -> None:
        """The client has the reply."""
        self.fates[token] = Fate.ACKNOWLEDGED

    def refused(self, token: str) -> None:
        """The client was told that nothing happened."""
        self.fates[token] = Fate.REFUSED

    def settle(self, databases: Mapping[str, Mapping[str, int]]) -> Accounts:
        """Compare with how often each database, by domain, has each token."""
        fates = list(self.fates.values())
        accounts = Accounts(fates.count(Fate.ACKNOWLEDGED), fates.count(Fate.OPEN), [], [], [])
        for domain, counts in sorted(databases.items()):
            for token, fate in self.fates.items():
                count, name = counts.get(token, 0), f"{domain}: {token}"
                if count == 0 and fate is Fate.ACKNOWLEDGED:
                    accounts.lost.append(name)
                if count > 1:
                    accounts.doubled.append(name)
                if count > 0 and fate is Fate.REFUSED:
                    accounts.revived.append(name)
        return accounts


@dataclass(slots=True)
class Tally:
    """Counts of one load."""

    began_s: float
    """Monotonic."""
    per_second: list[int] = field(default_factory=list)
    """Successful replies in each second since then."""
    failures: Counter[str] = field(default_factory=Counter)
    replies: int = 0

    @property
    def requests(self) -> int:
        """Requests that ended, well or not."""
        return self.replies + sum(self.failures.values())

    def replied(self, now_s: float) -> None:
        """A request was answered."""
        self.replies += 1
        self._until(now_s)
        self.per_second[int(now_s - self.began_s)] += 1

    def failed(self, reason: str, now_s: float) -> None:
        """A request failed."""
        self._until(now_s)
        self.failures[reason] += 1

    def _until(self, now_s: float) -> None:
        second = int(now_s - self.began_s)
        self.per_second += [0] * (second + 1 - len(self.per_second))


class Load(Protocol):
    """Clients of the cell that go on whatever happens to it."""

    tally: Tally
    ledger: Ledger

    def start(self) -> None:
        """Begin; returns when requests are about to be sent."""
        ...

    def inject_fault(self, order: FaultOrder, *, is_for_passive: bool) -> None:
        """Have a request of a client order a domain to misbehave; return when it is answered.

        Raises:
            LoadFailed: it is not answered.
        """
        ...

    def require_running(self) -> None:
        """Raise `LoadFailed` if the load has ended."""
        ...

    def write_once(self) -> None:
        """Change something that carries no token, in the place of clients that have become quiet.

        Raises:
            LoadFailed: it is not answered.
        """
        ...

    def become_quiet(self) -> None:
        """Have all clients send nothing new, and wait for what is under way; idempotent."""
        ...

    def stop(self, patience_s: float) -> None:
        """Become quiet and end; what takes longer than `patience_s` is given up.  Idempotent."""
        ...
