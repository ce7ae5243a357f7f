"""Measures the worst-case delay of a reply when an active domain lies or is killed, as in the thesis.

Before each sample, the passive replica that will be activated is as far behind as possible: it has a backlog of `U_max
- 1` updates and is paused (or idle, with `passive_mode = "running"`). An active domain then returns a wrong reply to
the next write, or is killed while executing it. The cell repairs itself completely after each sample.

Source: SPARE §4.11.5.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any, Literal

from benchmarks.faults.clients import Answer, CellClients
from benchmarks.faults.services import SERVICES, ServiceName
from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.load.results import RequestFailed
from benchmarks.harness.report import Report
from benchmarks.harness.statistics import percentile
from images.fault_orders import FaultKind, FaultOrder
from replica_manager.deploy.machine.cell import NotInTime, wait_until
from replica_manager.deploy.machine.cleanup import kill_at_once
from replica_manager.protocol.reasons import OFFERED

# -- the timeline of one fault ---------------------------------------------------------------------------------
# Derives from the servers' events how long each step of handling one fault took. Pure.
#
# Each event carries its server's wall-clock time. In a benchmark, all servers run on one machine and share that clock.
#
# Source: SPARE §4.11.5 (fault handling from the suspicion to the stable reply).

Event = Mapping[str, Any]

STEPS = ("round", "offer", "activated", "awake", "applied", "voted", "answered")
"""The milestones in their usual order. `awake` and `applied` happen concurrently with the first three.

The cell asks for another voter (`round`), a passive replica is offered (`offer`) and becomes active (`activated`). It
has resumed (`awake`), applied its backlog (`applied`) and voted (`voted`), and the client has the reply (`answered`).
"""
_OFFERED = OFFERED.format(number="")
"""The prefix of the reason with which a round activates a passive replica."""


@dataclass(frozen=True)
class Request:
    """The request during which the fault happened."""

    sent_us: int
    replied_us: int


@dataclass(frozen=True)
class Timeline:
    """The handling of one fault, from its detection to the reply."""

    latency_ms: float
    """The time from the first detection on any server until the client has the stable reply."""
    unnoticed_ms: float
    """The time from sending the request to that detection."""
    activated: str
    """The passive replica that was activated to supply the missing vote."""
    applied_updates: int
    """The number of updates that it had to apply first."""
    milestones_ms: dict[str, float]
    """The time from the detection to each of `STEPS`. Steps that were not needed are omitted."""


def timeline_of(events: Sequence[Event], request: Request) -> Timeline | None:
    """Return the timeline of the fault, or None if no fault was handled before the reply.

    Args:
        events: the events of all servers, starting before the request.
        request: the request that stalled.
    """
    later = [event for event in events if event["at_us"] >= request.sent_us]
    detected_us = _first(later, lambda e: e["kind"] in ("stall_began", "domain_gone"))
    activation = next((event for event in later if _is_activation(event)), None)
    if detected_us is None or activation is None or detected_us > request.replied_us:
        return None
    domain = str(activation["data"]["domain"])
    applied = [e for e in later if e["kind"] in ("refreshed", "caught_up") and e["data"]["domain"] == domain]
    applied = [event for event in applied if event["at_us"] <= request.replied_us]
    times_us = {
        "round": _first(later, lambda e: e["kind"] == "round_opened"),
        "offer": _first(later, lambda e: e["kind"] == "offer_ordered" and e["data"]["domain"] == domain),
        "activated": activation["at_us"],
        "awake": _first(later, lambda e: e["kind"] == "sleeper_awake" and e["data"]["domain"] == domain),
        "applied": max((event["at_us"] for event in applied), default=None),
        "voted": _first(later, lambda e: e["kind"] == "stalled_voted" and e["data"]["domain"] == domain),
        "answered": request.replied_us,
    }
    return Timeline(
        latency_ms=_ms(request.replied_us - detected_us),
        unnoticed_ms=_ms(detected_us - request.sent_us),
        activated=domain,
        applied_updates=sum(event["data"]["updates"] for event in applied),
        milestones_ms={step: _ms(at_us - detected_us) for step, at_us in times_us.items() if at_us is not None},
    )


def _is_activation(event: Event) -> bool:
    data = event["data"]
    return bool(
        event["kind"] == "role_changed" and data.get("role") == "active" and data["reason"].startswith(_OFFERED)
    )


def _first(events: Iterable[Event], is_wanted: Any) -> int | None:
    return min((event["at_us"] for event in events if is_wanted(event)), default=None)


def _ms(microseconds: int) -> float:
    return round(microseconds / 1000, 2)


def breakdown(timelines: Sequence[Timeline]) -> dict[str, float]:
    """Return the median of every milestone, in ms after the detection."""
    found = {}
    for step in STEPS:
        values = [timeline.milestones_ms[step] for timeline in timelines if step in timeline.milestones_ms]
        if values:
            found[step] = round(median(values), 2)
    return found


# -- the measurement -------------------------------------------------------------------------------------------

Fault = Literal["lie", "kill"]
SUSPENDED_S = 1.5
"""How long the passive replica must be paused before the fault. The hypervisor is queried once a second."""
KILL_AFTER_S = 0.03
"""The delay from sending the write to the kill. By then the victim has received it, but is not yet suspected."""
FILL_ATTEMPTS = 6
ATTEMPTS_PER_SAMPLE = 3
EXTRA_SAMPLES = 5
"""Further attempts. The servers' offers race, so about half of the faults activate a replica with a smaller backlog."""
SETTLED_S = 30.0
"""The time limit for the events of a fault to appear after the reply."""


@dataclass(frozen=True)
class Sample:
    """The measurement of one fault."""

    waiting_updates: int
    """The backlog, before the fault, of the domain that was activated."""
    is_worst_case: bool
    """Whether the activated domain had the maximum backlog."""
    whole_again_s: float
    """The time until the cell had full redundancy again."""
    timeline: Timeline


@dataclass
class Series:
    """All samples for one combination of service, fault, `U_max` and passive mode."""

    service: ServiceName
    fault: Fault
    updates_max: int
    passive_mode: str
    samples: list[Sample] = field(default_factory=list)
    discarded: list[str] = field(default_factory=list)
    """The reason for each attempt that produced no sample."""

    @property
    def worst(self) -> list[Sample]:
        """The worst-case samples; the figures use only these."""
        return [sample for sample in self.samples if sample.is_worst_case]

    def row(self) -> dict[str, Any]:
        """Return the figures and all samples as plain values."""
        timelines = [sample.timeline for sample in self.worst]
        latencies = [timeline.latency_ms for timeline in timelines]
        return {
            "service": self.service,
            "fault": self.fault,
            "updates_max": self.updates_max,
            "passive_mode": self.passive_mode,
            "samples": len(latencies),
            "median_ms": round(median(latencies), 2) if latencies else None,
            "p90_ms": percentile(latencies, 0.9) if latencies else None,
            "milestones_ms": breakdown(timelines),
            "all_samples": [asdict(sample) for sample in self.samples],
            "void": self.discarded,
        }


class LatencyRun:
    """Measures the latency of fault handling in one cell."""

    def __init__(
        self, cell: MeasuredCell, clients: CellClients, service: ServiceName, updates_max: int, passive_mode: str
    ) -> None:
        """Measure in `cell`, whose `U_max` is `updates_max`."""
        self._service = SERVICES[service]
        self._cell = cell
        self._clients = clients
        self._updates_max = updates_max
        self._passive_mode = passive_mode
        self._written = 0
        self._command_number = int(time.time()) % 100_000_000

    def run(self, fault: Fault, wanted: int, report: Report) -> Series:
        """Take samples until `wanted` of them are the worst case, or the extra attempts are used up.

        Raises:
            RequestFailed: a client received no reply, or a wrong one.
        """
        series = Series(self._service.name, fault, self._updates_max, self._passive_mode)
        for _ in range(wanted * ATTEMPTS_PER_SAMPLE + EXTRA_SAMPLES):
            if len(series.worst) >= wanted:
                break
            try:
                sample = self._sample(fault)
            except NotInTime as error:
                series.discarded.append(str(error))
                report(f"no sample: {error}")
                continue
            series.samples.append(sample)
            count = f"{len(series.worst)}/{wanted}"
            note = f", not the worst case: the backlog was {sample.waiting_updates} updates"
            report(
                f"{self._service.name}, {fault}, U_max {self._updates_max}, {self._passive_mode}, {count}: "
                f"{sample.timeline.latency_ms:.1f} ms{'' if sample.is_worst_case else note}"
            )
        return series

    def _sample(self, fault: Fault) -> Sample:
        self._cell.wait_until_whole()
        server = self._cell.leader()  # its offer has the shortest way into the log
        passive, victim = self._cell.domain(server, "passive"), self._cell.domain(server, "active")
        self._make_lag(server, passive)
        waiting = {name: row.waiting_updates or 0 for name, row in self._cell.own_domains().items()}
        newest = self._cell.newest_events()
        answer = self._lie(server, victim) if fault == "lie" else self._kill(server, victim)
        if not self._service.is_right(answer.reply):
            raise RequestFailed(f"a client received a wrong reply: {answer.reply!r}")
        found: list[Timeline] = []

        def has_timeline() -> bool:
            timeline = timeline_of(self._cell.events_since(newest), Request(answer.sent_us, answer.replied_us))
            found.extend([timeline] if timeline else [])
            return bool(found)

        wait_until(has_timeline, f"the servers log the fault of {victim}", SETTLED_S)
        whole_s = self._cell.wait_until_whole()
        lagged = waiting.get(found[0].activated, 0)
        return Sample(lagged, lagged == self._updates_max - 1, round(whole_s, 1), found[0])

    # -- before the fault --------------------------------------------------------------------------------------

    def _make_lag(self, server: int, passive: str) -> None:
        """Write until `passive` has a backlog of `U_max - 1` updates and, if the mode requires it, is paused."""
        for _ in range(FILL_ATTEMPTS):
            missing = self._updates_max - 1 - self._waiting(passive)
            self._clients.ask_all(server, [self._write() for _ in range(missing)])
            if self._passive_mode == "stopped":
                wait_until(self._cell.is_memory_settled, "the passive replicas are stopped", 120)
            if self._is_lagging(passive) and self._passive_mode != "suspended":
                return
            if self._passive_mode == "suspended" and self._is_paused_and_lagging(passive):
                return
        raise NotInTime(f"{passive} did not reach a backlog of {self._updates_max - 1} updates")

    def _is_paused_and_lagging(self, passive: str) -> bool:
        """Return whether the domain stays paused for `SUSPENDED_S` and still has the maximum backlog."""
        wait_until(
            lambda: self._cell.own_domains()[passive].hypervisor_state == "suspended", f"{passive} is paused", 30
        )
        wait_until(self._cell.is_memory_settled, "the passive replicas have given memory back", 120)
        before = self._cell.own_domains()[passive]
        time.sleep(SUSPENDED_S)  # a fixed duration is part of the measurement
        after = self._cell.own_domains()[passive]
        paused_s = (after.suspended_seconds or 0.0) - (before.suspended_seconds or 0.0)
        is_idle = after.cpu_seconds == before.cpu_seconds and after.hypervisor_state == "suspended"
        return is_idle and paused_s >= SUSPENDED_S and self._is_lagging(passive)

    def _is_lagging(self, passive: str) -> bool:
        return self._waiting(passive) == self._updates_max - 1

    def _waiting(self, domain: str) -> int:
        return self._cell.own_domains()[domain].waiting_updates or 0

    def _write(self) -> bytes:
        self._written += 1
        return self._service.write(self._written)

    # -- the fault ---------------------------------------------------------------------------------------------

    def _fault_request(self, victim: str, kind: FaultKind) -> bytes:
        self._command_number += 1
        return self._service.fault_request(FaultOrder(self._command_number, victim, kind, times=1))

    def _lie(self, server: int, victim: str) -> Answer:
        self._clients.ask(server, self._fault_request(victim, FaultKind.WRONG_REPLY))
        return self._clients.ask(server, self._write())

    def _kill(self, server: int, victim: str) -> Answer:
        process = self._cell.domain_process(victim)
        # The victim hangs on the next write, so that the kill happens during its execution.
        self._clients.ask(server, self._fault_request(victim, FaultKind.HANG))
        pending = self._clients.begin(server, self._write())
        time.sleep(KILL_AFTER_S)
        kill_at_once([process])
        return pending.result()


def worst_medians(rows: Sequence[dict[str, Any]]) -> dict[tuple[str, str, int, str], float | None]:
    """Return the median latency by `(service, fault, U_max, passive mode)`."""
    return {(row["service"], row["fault"], row["updates_max"], row["passive_mode"]): row["median_ms"] for row in rows}
