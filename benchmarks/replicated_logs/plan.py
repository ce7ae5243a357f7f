"""The order of the sessions, and which of them remain after an interruption. Does no I/O.

A *comparison* measures all systems back to back under the same load. Only the ratios within a comparison are
meaningful, so an interrupted comparison is repeated in full. Each round has one comparison per load and durability, and
the system that goes first rotates.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Self

from benchmarks.replicated_logs.systems import Durability, SystemName


class Point(NamedTuple):
    """The parameters of one load."""

    outstanding: int
    """The number of requests in flight."""
    payload_bytes: int


class Sample(NamedTuple):
    """One session. The first five fields identify it, and the others are its results."""

    round: int
    durability: Durability
    system: SystemName
    outstanding: int
    payload_bytes: int
    requests: int
    throughput_rps: float
    p50_ms: float
    p99_ms: float
    client_cpu_us: float
    """The CPU time of the clients per request."""
    members_cpu_us: float
    """The CPU time of all three members per request."""
    syncs: float | None
    """Syncs of all three members per request, or `None` if the system has no counters. Likewise `peer_bytes`."""
    peer_bytes: float | None
    load_average: float
    """The one-minute load average at the start of the session."""
    steal_percent: float
    """The share of CPU time that the hypervisor withheld from this machine during the session."""
    discarded: int = 0
    """How many attempts at this session failed and were discarded, usually because of a leader election."""

    @property
    def point(self) -> Point:
        """The load of the session."""
        return Point(self.outstanding, self.payload_bytes)

    @property
    def key(self) -> str:
        """The key of the sample in the journal."""
        return f"{self.durability}/{self.system}/{self.outstanding}x{self.payload_bytes}/round-{self.round}"


class Comparison(NamedTuple):
    """One session per system under the same load, in the order of `systems`."""

    round: int
    durability: Durability
    point: Point
    systems: tuple[SystemName, ...]


class Plan(NamedTuple):
    """All sessions of a run."""

    rounds: int
    points: tuple[Point, ...]
    systems: Mapping[Durability, tuple[SystemName, ...]]

    @classmethod
    def of(
        cls,
        rounds: int,
        outstanding: Sequence[int],
        payload_bytes: Sequence[int],
        systems: Mapping[Durability, tuple[SystemName, ...]],
    ) -> Self:
        """Return a plan that combines each number of requests in flight with each payload size."""
        return cls(rounds, tuple(Point(count, size) for size in payload_bytes for count in outstanding), systems)

    def comparisons(self) -> Iterator[Comparison]:
        """Yield all comparisons, round by round."""
        for number in range(self.rounds):
            for durability, systems in self.systems.items():
                for index, point in enumerate(self.points):
                    turn = (number + index) % len(systems)
                    yield Comparison(number, durability, point, systems[turn:] + systems[:turn])

    def session_count(self) -> int:
        """Return the total number of sessions."""
        return sum(len(comparison.systems) for comparison in self.comparisons())


def complete_samples(plan: Plan, samples: Iterable[Sample]) -> list[Sample]:
    """Return the samples that belong to complete comparisons, in the order of the plan."""
    known = {(s.round, s.durability, s.point, s.system): s for s in samples}
    kept = []
    for round_, durability, point, systems in plan.comparisons():
        group = [known.get((round_, durability, point, system)) for system in systems]
        if None not in group:
            kept += [sample for sample in group if sample is not None]
    return kept


def left_to_do(plan: Plan, samples: Iterable[Sample]) -> list[Comparison]:
    """Return the comparisons that are not complete."""
    done = {(s.round, s.durability, s.point) for s in complete_samples(plan, samples)}
    return [c for c in plan.comparisons() if (c.round, c.durability, c.point) not in done]


def seconds_left(sessions_left: int, sessions_done: int, elapsed_s: float, guess_s: float) -> float:
    """Estimate the remaining time from the mean session so far, or from `guess_s` if no session has finished."""
    return sessions_left * (elapsed_s / sessions_done if sessions_done else guess_s)
