"""The bookkeeping of a chaos run's load, which is pure, and the base class of that load.

`Tally` counts replies and failures. `Ledger` tracks writes: each carries a unique token, and at the end every
acknowledged token must be in every database exactly once.
"""

import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from benchmarks.harness.load.thread import LoadThread
from images.fault_orders import FaultOrder


class WriteStatus(Enum):
    """The outcome of a write, as reported to its client."""

    OPEN = "no reply, or an inconclusive one: it may have been executed"
    ACKNOWLEDGED = "executed"
    REFUSED = "certainly not executed"


@dataclass(frozen=True, slots=True)
class Accounts:
    """The writes in the databases, compared with the outcomes that clients received."""

    acknowledged: int
    undecided: int
    lost: list[str]
    """Acknowledged writes that are missing, as `domain: token`."""
    doubled: list[str]
    """Writes that are in a database more than once."""
    revived: list[str]
    """Writes that are in a database although the client was told that they were not executed."""


@dataclass(slots=True)
class Ledger:
    """The outcome of each write, by token."""

    statuses: dict[str, WriteStatus] = field(default_factory=dict)

    def sent(self, token: str) -> None:
        """Record a write before it is sent for the first time."""
        assert token not in self.statuses, f"the token {token} is used twice"
        self.statuses[token] = WriteStatus.OPEN

    def acknowledged(self, token: str) -> None:
        """Record that the client has received the reply."""
        self.statuses[token] = WriteStatus.ACKNOWLEDGED

    def refused(self, token: str) -> None:
        """Record that the cell reported the write as not executed."""
        self.statuses[token] = WriteStatus.REFUSED

    def settle(self, databases: Mapping[str, Mapping[str, int]]) -> Accounts:
        """Compare the outcomes with `databases`, which holds the count of each token by domain."""
        statuses = list(self.statuses.values())
        accounts = Accounts(statuses.count(WriteStatus.ACKNOWLEDGED), statuses.count(WriteStatus.OPEN), [], [], [])
        for domain, counts in sorted(databases.items()):
            for token, status in self.statuses.items():
                count, name = counts.get(token, 0), f"{domain}: {token}"
                if count == 0 and status is WriteStatus.ACKNOWLEDGED:
                    accounts.lost.append(name)
                if count > 1:
                    accounts.doubled.append(name)
                if count > 0 and status is WriteStatus.REFUSED:
                    accounts.revived.append(name)
        return accounts


@dataclass(slots=True)
class Tally:
    """The reply and failure counts of one load."""

    began_s: float
    """When the load started, on the monotonic clock."""
    per_second: list[int] = field(default_factory=list)
    """Successful replies in each second since `began_s`."""
    failures: Counter[str] = field(default_factory=Counter)
    replies: int = 0

    @property
    def requests(self) -> int:
        """The number of finished requests, successful or failed."""
        return self.replies + sum(self.failures.values())

    def replied(self, now_s: float) -> None:
        """Count a successful reply."""
        self.replies += 1
        self._until(now_s)
        self.per_second[int(now_s - self.began_s)] += 1

    def failed(self, reason: str, now_s: float) -> None:
        """Count a failed request."""
        self._until(now_s)
        self.failures[reason] += 1

    def _until(self, now_s: float) -> None:
        second = int(now_s - self.began_s)
        self.per_second += [0] * (second + 1 - len(self.per_second))


class Load(ABC):
    """Clients that keep sending requests to the cell during all faults."""

    def __init__(self, thread: LoadThread, quiet_timeout_s: float) -> None:
        self.tally = Tally(time.monotonic())
        self.ledger = Ledger()
        self._thread = thread
        self._quiet_timeout_s = quiet_timeout_s

    def start(self) -> None:
        """Start the clients; return just before they send their first requests."""
        self._thread.start()

    @abstractmethod
    def inject_fault(self, order: FaultOrder, *, is_for_passive: bool) -> None:
        """Send a request that commands a domain to misbehave, and wait for the reply.

        Raises:
            LoadFailed: the request was not answered.
        """

    def require_running(self) -> None:
        """Raise `LoadFailed` if the load has stopped."""
        self._thread.require_running()

    @abstractmethod
    def write_once(self) -> None:
        """Send one write without a token. This causes refreshes when the clients write rarely or have stopped.

        Raises:
            LoadFailed: the request was not answered.
        """

    def become_quiet(self) -> None:
        """Stop sending new requests and wait for those in flight. Idempotent."""
        self._thread.become_quiet(self._quiet_timeout_s)

    def stop(self, timeout_s: float) -> None:
        """Stop the load, abandoning requests that take longer than `timeout_s`. Idempotent."""
        self._thread.stop(timeout_s)
