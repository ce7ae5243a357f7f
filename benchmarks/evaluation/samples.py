"""The records that the evaluation stores in the journal. Their field names are JSON keys."""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec

from benchmarks.harness.meter import ComponentUse

RUN: Final = "run/"
"""The key prefix of the records that describe the machine at each start of the command."""
IDLE_RECOVERY: Final = "idle-recovery/"
"""The key prefix of the recovery of the cell that has served the main load."""
FAILURE: Final = "failure/"
"""The key prefix of `Failure` records."""


class Failure(NamedTuple):
    """A failed attempt at a measurement, which was then retried or skipped."""

    reason: str
    is_of_clients: bool
    """Whether a client got a wrong reply or none. Otherwise a system failed to become ready."""


class Refresh(msgspec.Struct, frozen=True):
    """One refresh of a passive domain."""

    server: int
    updates: int
    duration_ms: float


class LoadSample(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one session of client load on one system."""

    system: str
    """The `SystemKey.key` of the system."""
    mode: str
    f: int
    batch: int
    clients: int
    think_time_scale: float
    round: int
    is_timeline: bool
    throughput_rps: float
    """Replies per second during the session, excluding the ramps, at the pace of the slowest replica."""
    p50_ms: float
    p99_ms: float
    session_s: float
    requests: int
    """Answered and failed requests, including the ramps. Costs per request are divided by this number."""
    failed_requests: int
    """Includes the ramps."""
    window_s: float
    """How long resource use was counted, including the ramps."""
    components: list[ComponentUse]
    public_bytes: dict[str, int] | None
    """Traffic between clients and each server, in both directions. `None` if it cannot be measured separately."""
    private_bytes: dict[str, int] | None
    """Traffic between members, by sender."""
    energy_j: float | None
    """The energy that the machine's processors used, or `None` if the machine does not report it."""
    refreshes: list[Refresh]
    is_disturbed: bool
    """Whether domains or their roles changed during the session, because a domain was suspected or exited."""
    load_average: list[float]
    steal_percent: float
    series: list[tuple[float, dict[str, float]]]
    """One entry per poll: the seconds since the load started, and each component's CPU time since that start."""

    def cpu_s(self, *roles: str) -> float:
        """Return the CPU time of the components with these roles, or of all components if no role is given."""
        return sum(part.cpu_s for part in self._of(roles))

    def write_bytes(self, *roles: str) -> int:
        """Return the disk writes of the components with these roles, or of all components if no role is given."""
        return sum(part.write_bytes for part in self._of(roles))

    def memory_bytes(self, *roles: str) -> int:
        """Return the memory of the components with these roles, or of all components if no role is given."""
        return sum(part.memory_bytes for part in self._of(roles))

    def _of(self, roles: tuple[str, ...]) -> Iterable[ComponentUse]:
        return (part for part in self.components if not roles or part.role in roles)

    @property
    def domain_write_bytes(self) -> int:
        """The disk writes of the domains, which exclude the agreement logs."""
        return sum(part.write_bytes for part in self.components if part.role not in ("manager", "witness"))

    @property
    def load_key(self) -> tuple[int, float]:
        """The number of clients and the think time scale."""
        return self.clients, self.think_time_scale


def load_sample(plain: Any) -> LoadSample:
    """Convert a journal record to a `LoadSample`."""
    return msgspec.convert(plain, LoadSample)
