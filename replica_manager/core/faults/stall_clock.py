"""The adaptive timeout for a missing vote.

The clock runs only for the lowest open request, and only once some domain has voted on it. If it ran from delivery, one
pause of a loaded host would make every request in flight look stalled. The timeout is twice the longest recent delay of
a vote after the first vote, within the configured bounds.

A faulty domain could exploit this by answering more and more slowly, raising its own timeout and slowing the whole
cell. The timeout therefore drops to its minimum if the cell has recently spent a long time waiting for votes, and far
longer than the local domains spent executing.

See docs/internals/rules.md, M1: the stall clock starts at the first vote.
"""

from replica_manager.protocol.identifiers import DomainId

LAG_FACTOR = 2
HALVING_MS = 300_000
"""Half-life of an observed delay, so that a slow phase of the service does not raise the timeout forever.

It is long because a false suspicion resumes one domain and boots another. That slows the rest down, which can cause the
next false suspicion.
"""
WAIT_HALVING_MS = 30_000
"""Half-life of the accumulated waiting time and execution time."""
TIMEOUT_MS = 10_000
"""Accumulated waiting time at which the timeout may drop; reached by waiting about a quarter of the time."""
MS_PER_MIB = 200
"""Added to the limit for each full MiB of a request and its result."""
SLOWNESS_MAX = 10
"""The timeout drops only if waiting exceeds local execution time by this factor; the service may simply be slow."""


class StallClock:
    """The clock of the lowest open request, and its timeout."""

    def __init__(self, start_ms: int, max_ms: int) -> None:
        """`start_ms` is the initial and minimum timeout; `max_ms` is the maximum."""
        self._start_ms = start_ms
        self._max_ms = max_ms
        self._longest_lags_ms: dict[DomainId, float] = {}
        self._former_lag_ms = 0.0
        """The longest delay among domains that were replaced without being at fault."""
        self._waited_ms = 0.0
        self._worked_ms = 0.0
        self._decayed_at_ms = 0
        self._sequence = 0
        self._voted_ms: int | None = None

    def note_lag(self, domain: DomainId, lag_ms: int, now_ms: int) -> None:
        """Record that a domain voted `lag_ms` after the first vote."""
        self._decay(now_ms)
        if lag_ms > self._longest_lags_ms.get(domain, 0.0):
            self._longest_lags_ms[domain] = lag_ms

    def on_retired(self, domain: DomainId, *, is_at_fault: bool) -> None:
        """Forget the delay of a retired domain if it was at fault. Otherwise it still indicates the service's speed."""
        lag_ms = self._longest_lags_ms.pop(domain, 0.0)
        if not is_at_fault:
            self._former_lag_ms = max(self._former_lag_ms, lag_ms)

    def note_work(self, worked_ms: int) -> None:
        """Record the time that a local domain took to produce a reply."""
        self._worked_ms += worked_ms

    def note_wait(self, waited_ms: int) -> None:
        """Record time during which an unordered read had some of its votes, but not all."""
        self._waited_ms += waited_ms

    def forgive(self) -> None:
        """Reset the accumulated waiting time, because a newly activated domain did not cause it."""
        self._waited_ms = 0.0

    def _decay(self, now_ms: int) -> None:
        passed_ms = now_ms - self._decayed_at_ms
        if passed_ms > 0:
            share = 0.5 ** (passed_ms / HALVING_MS)
            self._former_lag_ms *= share
            for domain in self._longest_lags_ms:
                self._longest_lags_ms[domain] *= share
            share = 0.5 ** (passed_ms / WAIT_HALVING_MS)
            self._waited_ms *= share
            self._worked_ms *= share
            self._decayed_at_ms = now_ms

    @property
    def is_running(self) -> bool:
        """Whether the tracked request had a vote, but not all, when it was last seen."""
        return self._voted_ms is not None

    @property
    def limit_ms(self) -> int:
        """The current timeout for a vote, measured from the first vote on the request."""
        return self._limit_ms(self._waited_ms)

    def _limit_ms(self, waited_ms: float) -> int:
        if waited_ms >= TIMEOUT_MS and waited_ms > SLOWNESS_MAX * self._worked_ms:
            return self._start_ms
        longest_ms = max(self._former_lag_ms, max(self._longest_lags_ms.values(), default=0.0))
        return int(min(self._max_ms, max(self._start_ms, LAG_FACTOR * longest_ms)))

    def watch(self, sequence: int, now_ms: int, *, has_vote: bool) -> None:
        """Track `sequence` as the lowest open request; 0 if none is open."""
        self._decay(now_ms)
        if sequence != self._sequence:
            if self._voted_ms is not None:
                self._waited_ms += now_ms - self._voted_ms
            self._sequence = sequence
            self._voted_ms = None
        if has_vote and self._voted_ms is None:
            self._voted_ms = now_ms

    def restart(self, now_ms: int) -> None:
        """Restart the clock because the delay was not a domain's fault, for example after a pause of this process."""
        if self._voted_ms is not None:
            self._voted_ms = now_ms

    def share(self, now_ms: int, byte_count: int = 0) -> float:
        """Return the fraction of the timeout that the tracked request has used. At 1 or more it is stalled.

        `byte_count` is the size of the request and its result. Replicas that process megabytes differ by seconds.
        """
        if self._sequence == 0:
            return 0.0
        # A request without any vote may hang every domain that executes it. Activating more would hang them too.
        if self._voted_ms is None:
            return 0.0
        waiting_ms = now_ms - self._voted_ms
        limit_ms = self._limit_ms(self._waited_ms + waiting_ms) + (byte_count >> 20) * MS_PER_MIB
        return waiting_ms / min(self._max_ms, limit_ms)
