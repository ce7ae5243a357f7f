"""The base class of a chaos run's load, and its counts of replies and failures."""

import time
from abc import ABC, abstractmethod
from collections import Counter
from dataclasses import dataclass, field

from benchmarks.harness.ledger import Ledger
from benchmarks.harness.load.thread import LoadThread
from images.fault_orders import FaultOrder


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
        self.ledger = Ledger[str]()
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
