"""Simulated time, and an abstract cell: one order, execution before the vote, void requests, rewinds and power cuts."""

import heapq
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.service_adapter import RequestContext
from replica_manager.protocol.requests import Outcome
from tests.simulation.outside import shop

START_US = 1_800_000_000_000_000
OnDecided = Callable[[Outcome, bytes], None]


class Clock:
    def __init__(self) -> None:
        self.now_ms = 0
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._count = 0

    @property
    def wall_us(self) -> int:
        return START_US + 1000 * self.now_ms

    def after(self, delay_ms: int, action: Callable[[], object]) -> None:
        self._count += 1
        heapq.heappush(self._events, (self.now_ms + delay_ms, self._count, action))

    def run_until(self, end_ms: int) -> None:
        while self._events and self._events[0][0] <= end_ms:
            self.now_ms, _, action = heapq.heappop(self._events)
            action()
        self.now_ms = end_ms


@dataclass
class Entry:
    """An ordered request."""

    payload: bytes
    context: RequestContext
    quirk: str
    on_decided: OnDecided
    result: shop.Result


class Cell:
    """`happens(fault)` decides whether a fault occurs now. `on_stable` sees each stable entry, before its client."""

    def __init__(
        self,
        clock: Clock,
        random: Random,
        happens: Callable[[str], bool],
        on_ordered: Callable[[bytes], None],
        on_stable: Callable[[shop.State, Entry], None],
        has_cold_replica: bool,
        daemon: shop.Daemon | None,
    ) -> None:
        self._daemon = daemon
        self.stable = shop.State({}, {})
        self._clock = clock
        self._random = random
        self._happens = happens
        self._on_ordered = on_ordered
        self._on_stable = on_stable
        self._has_cold_replica = has_cold_replica
        self._open: deque[Entry] = deque()
        self._cache: dict[str, str] = {}
        self._sequence = self._down_until_ms = 0

    @property
    def open_count(self) -> int:
        return len(self._open)

    def submit(self, payload: bytes, on_decided: OnDecided) -> None:
        after = self._clock.after
        if self._clock.now_ms < self._down_until_ms:
            after(5000, lambda: on_decided(Outcome.UNAVAILABLE, b""))
        elif self._happens("lost request"):
            outcome = self._random.choice([Outcome.UNAVAILABLE, Outcome.UNDECIDED])
            after(self._random.randrange(3000), lambda: on_decided(outcome, b""))
        elif self._happens("late request"):
            after(1000, lambda: on_decided(Outcome.UNDECIDED, b""))
            after(self._random.choice([500, 1100, 5000, 65_000]), lambda: self._order(payload, lambda *_: None))
        else:
            after(self._random.randrange(20), lambda: self._order(payload, on_decided))

    def cut_power(self, duration_ms: int) -> None:
        """Stable entries are in the synced log. Of the others, the newest may be lost."""
        self._down_until_ms = self._clock.now_ms + duration_ms
        for entry in self._open:
            self._clock.after(3000, lambda decide=entry.on_decided: decide(Outcome.UNDECIDED, b""))  # type: ignore[misc]
            entry.on_decided = lambda *_: None
        for _ in range(self._random.randint(0, len(self._open))):
            self._open.pop()
        self._rewind()

    def _order(self, payload: bytes, on_decided: OnDecided) -> None:
        if self._clock.now_ms < self._down_until_ms:
            on_decided(Outcome.UNDECIDED, b"")
            return
        self._sequence += 1
        context = RequestContext(self._sequence, self._clock.wall_us, self._random.randbytes(32))
        quirk = (
            self._random.choice(shop.QUIRKS) if b'["resume"' in payload and self._happens("different replay") else ""
        )
        state = self._open[-1].result.state if self._open else self.stable
        self._open.append(Entry(payload, context, quirk, on_decided, self._execute(state, payload, context, quirk)))
        self._on_ordered(payload)
        self._clock.after(self._random.randrange(5, 60), self._decide)

    def _execute(self, state: shop.State, payload: bytes, context: RequestContext, quirk: str) -> shop.Result:
        result = shop.execute(state, payload, context, self._cache, quirk, self._daemon)
        if self._has_cold_replica:
            other = state._replace(records=dict(reversed(state.records.items())))
            its_result = shop.execute(other, payload, context._replace(wants_update=False), {}, quirk)
            shop.require(its_result == result, "correct replicas differ")
        return result

    def _decide(self) -> None:
        if not self._open:
            return
        if self._happens("rewind"):
            self._rewind()
        entry = self._open.popleft()
        outcome, reply = Outcome.ANSWERED, entry.result.reply
        if self._happens("void") or (f'["{m.RESUME}"'.encode() in entry.payload and self._happens("void resume")):
            outcome, reply = self._random.choice([Outcome.VOID, Outcome.SKIPPED]), b""
            self._rewind()
        else:
            self._on_stable(self.stable, entry)
            self.stable = entry.result.state
            if self._happens("lost reply"):
                outcome, reply = self._random.choice([Outcome.UNDECIDED, Outcome.REPLY_LOST, Outcome.DISPUTED]), b""
        self._clock.after(self._random.randrange(20), lambda: entry.on_decided(outcome, reply))

    def _rewind(self) -> None:
        self._cache.clear()
        state = self.stable
        for entry in self._open:
            entry.result = self._execute(state, entry.payload, entry.context, entry.quirk)
            state = entry.result.state
