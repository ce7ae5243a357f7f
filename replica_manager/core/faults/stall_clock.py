"""How long to wait for a vote.

Counted from a request's delivery, one pause of a loaded machine would make every number in flight look stalled; so
the clock of a number runs only while it is the lowest open one and some domain has voted on it.  The limit follows
what domains really need: twice the longest lag behind the first vote of late.

A domain that answers ever more slowly would set its own limit so, and the pace of the whole cell.  Hence patience ends:
if the cell has waited for votes for long of late, and far longer than domains here had to work in that time, the limit
is the lowest again.

Source: design "Noticing" (`M1` of its list of traps).
"""

from replica_manager.protocol.identifiers import DomainId

LAG_FACTOR = 2
HALVING_MS = 300_000
"""An observed lag counts half after this time: a service that was slow for a while is not waited for for ever.

Long, for a domain that is suspected without being at fault has another one woken and then booted, which slows all
others down, so that the next one is suspected.
"""
WAIT_HALVING_MS = 30_000
"""The time that the cell has waited for votes, and that domains have worked, count half after this."""
TIMEOUT_MS = 10_000
"""The cell may have waited for so long of late, as `WAIT_HALVING_MS` has it: a quarter of the time, if it goes on."""
MS_PER_MIB = 200
"""Added to the limit for each full MiB of a request and its result."""
SLOWNESS_MAX = 10
"""Patience ends only if it waited so many times longer than a domain here worked: service and load may be heavy."""


class StallClock:
    """The clock of the lowest open number, and the limit that it runs against."""

    def __init__(self, start_ms: int, max_ms: int) -> None:
        """Begin with the limit `start_ms`, which is also its lower bound; `max_ms` is the upper one."""
        self._start_ms = start_ms
        self._max_ms = max_ms
        self._longest_lags_ms: dict[DomainId, float] = {}
        self._former_lag_ms = 0.0
        """The longest one of domains that were replaced without being at fault."""
        self._waited_ms = 0.0
        self._worked_ms = 0.0
        self._decayed_at_ms = 0
        self._sequence = 0
        self._voted_ms: int | None = None

    def note_lag(self, domain: DomainId, lag_ms: int, now_ms: int) -> None:
        """A domain voted `lag_ms` after the first one."""
        self._decay(now_ms)
        if lag_ms > self._longest_lags_ms.get(domain, 0.0):
            self._longest_lags_ms[domain] = lag_ms

    def on_retired(self, domain: DomainId, *, is_at_fault: bool) -> None:
        """A domain is gone: if it was at fault, how slow it was says nothing of those that are left."""
        lag_ms = self._longest_lags_ms.pop(domain, 0.0)
        if not is_at_fault:
            self._former_lag_ms = max(self._former_lag_ms, lag_ms)

    def note_work(self, worked_ms: int) -> None:
        """A domain here worked so long for an answer."""
        self._worked_ms += worked_ms

    def forgive(self) -> None:
        """Others vote from now on: what was waited for is not their fault."""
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
    def limit_ms(self) -> int:
        """How long a vote may stay out after another domain's."""
        return self._limit_ms(self._waited_ms)

    def _limit_ms(self, waited_ms: float) -> int:
        if waited_ms >= TIMEOUT_MS and waited_ms > SLOWNESS_MAX * self._worked_ms:
            return self._start_ms
        longest_ms = max(self._former_lag_ms, max(self._longest_lags_ms.values(), default=0.0))
        return int(min(self._max_ms, max(self._start_ms, LAG_FACTOR * longest_ms)))

    def watch(self, sequence: int, now_ms: int, *, has_vote: bool) -> None:
        """`sequence` is the lowest open number now; 0: none is open."""
        self._decay(now_ms)
        if sequence != self._sequence:
            if self._voted_ms is not None:
                self._waited_ms += now_ms - self._voted_ms
            self._sequence = sequence
            self._voted_ms = None
        if has_vote and self._voted_ms is None:
            self._voted_ms = now_ms

    def restart(self, now_ms: int) -> None:
        """This process was paused: what came meanwhile was not late."""
        if self._voted_ms is not None:
            self._voted_ms = now_ms

    def share(self, now_ms: int, byte_count: int = 0) -> float:
        """Return how much of its time the watched number has used; from 1 on it stalls.

        `byte_count` is the size of its request and result: replicas that move megabytes differ by seconds.
        """
        if self._sequence == 0:
            return 0.0
        # A request on which nobody has voted may be one that hangs whoever executes it: more domains would hang too.
        if self._voted_ms is None:
            return 0.0
        waiting_ms = now_ms - self._voted_ms
        limit_ms = self._limit_ms(self._waited_ms + waiting_ms) + (byte_count >> 20) * MS_PER_MIB
        return waiting_ms / min(self._max_ms, limit_ms)
