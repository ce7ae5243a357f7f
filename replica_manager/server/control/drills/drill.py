"""One drill on one server, from the reservation until the cell has its full redundancy again.

The drill measures what the server's clients notice, and sends requests of its own while the cell is idle.
"""

import asyncio
import itertools
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from replica_manager.config.schema import Config
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.state_points import REBUILD
from replica_manager.core.execution.power import Power
from replica_manager.core.manager import ManagerCore
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.drills import ClientFigures, DrillOrder, DrillOutcome, DrillState
from replica_manager.protocol.health import Effect, Health, Kind
from replica_manager.protocol.identifiers import ClientId, DomainId, server_of
from replica_manager.protocol.reasons import DISSENT, REPLACED, display_reason
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.protocol.roles import Role
from replica_manager.server.control.drills.fault import Fault
from replica_manager.server.control.one_request import OneRequest
from replica_manager.server.replica import ReplicaServer
from replica_manager.server.tally import Tally
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.host_load import LoadTimer
lazy from images.errors import ImageCorrupt
lazy from images.manifest import read_manifest

TICK_S = 0.02
SETTLE_S = 3.0
"""How long a drill goes on watching a cell that looks whole, for consequences that are still on their way."""
BEGIN_MARGIN_S = 60.0
"""A reservation expires if the drill has not begun this long after its `wait_s`."""

_DETECTIONS = {
    "lie": ("vote_diverged", "vote_contradicts", "request_disputed"),
    "hang": ("stall_began", "round_opened", "domain_suspected"),
    "crash": ("domain_gone",),
}
_CONSEQUENCES = frozenset((
    "vote_diverged", "vote_stalled", "stall_began", "stall_ended", "round_opened", "offer_ordered", "sleeper_alerted",
    "sleeper_awake", "caught_up", "stalled_voted", "role_planned", "role_changed", "state_changed", "degraded",
    "repair_began", "repair_ordered", "repair_state_agreed", "repaired", "domain_booted", "domain_ready",
    "domain_cloned",
))  # fmt: skip
"""The events that any masked fault causes. Those that mean it was not masked, such as `not_serving`, are not listed."""
IDLE_S = 0.25
"""A cell that has ordered no request for this long gets a probe. It must fit between two runs of a kept server."""
PAUSE_FACTOR, PAUSE_S_MAX = 4, 10.0
"""After a probe, the pause is this multiple of its response time, so that probes do not saturate a slow service."""


class Drill:
    """Follows a drill. On the server that hosts the domain, it also causes the fault."""

    def __init__(self, config: Config, server: ReplicaServer, order: DrillOrder) -> None:
        """Start measuring the clients. Nothing fails before `begin`."""
        self.order = order
        self.state = DrillState(order.id, order.kind, order.domain, ClientFigures(), ClientFigures())
        self.has_begun = False
        self._config, self._server, self._core = config, server, server.core
        self._domain = DomainId(order.domain)
        self._others = {name for name in self._core.cell.domains if self._core.cell.is_present(name)} - {self._domain}
        is_host = server_of(self._domain) == self._core.settings.server
        self._fault = Fault(server, self.state, self._gap) if is_host else None
        self._meter = ClientMeter(server.tally, self.state.before)
        self._wait_timer = LoadTimer(order.wait_s + BEGIN_MARGIN_S, is_fixed=True)
        self._repair_timer = LoadTimer(order.wait_s + _repair_limit_s(config))
        self._has_other_fault = False
        self._whole_since_s: float | None = None

    async def begin(self) -> None:
        """Record the drill and, on the hosting server, cause the fault.

        Raises:
            RequestRefused: the hypervisor refused.
        """
        self.has_begun = True
        self._meter.update()
        self._meter = ClientMeter(self._server.tally, self.state.during)
        self._wait_timer = LoadTimer(self.order.wait_s, is_fixed=True)
        self._repair_timer.restart()
        self._record("drill_began", f"an operator makes {self._domain} {self.order.kind}")
        self._server.events.mark = self._mark
        self._core.hold_reads("drill")  # only a vote on an ordered request proves a fault
        if self._fault is not None:
            try:
                await self._fault.start()
            except HypervisorError as error:
                self.abandon(f"the hypervisor refused: {error}")
                raise RequestRefused("failed", self.state.disturbance, "see `spare events`") from error

    def abandon(self, reason: str) -> None:
        """Withdraw the fault as far as possible. The drill lasts until the cell has recovered from the rest."""
        if self.state.outcome:
            return
        self.state.disturbance = self.state.disturbance or reason
        if self._fault is not None:
            self._fault.disarm()
        if not self.has_begun:
            self._end("cancelled")

    async def run(self) -> None:
        """Follow the drill until it has an outcome."""
        path = self._config.drills.probe_path if self._config.service.listen == "http" else ""
        async with asyncio.TaskGroup() as tasks:
            probing = None
            if self._fault is not None and path:
                record = self._core.cell.domains.get(self._domain)
                request = probe_request(path, Path(self._config.hypervisor.image_dir, record.image if record else ""))
                probing = tasks.create_task(probe_while_idle(self._server, request, self._on_probe))
            while not self.state.outcome:
                outcome = self._look()
                if self._fault is not None and (outcome or self.state.disturbance):
                    await self._fault.withdraw()
                if outcome:
                    self._end(outcome)
                await asyncio.sleep(TICK_S)
            if probing is not None:
                probing.cancel()

    # -- progress ----------------------------------------------------------------------------------------------

    @property
    def _is_armed(self) -> bool:
        """Whether this server is about to falsify a reply."""
        return self._fault is not None and self.order.kind == "lie" and not self.state.is_injected

    @property
    def _no_request(self) -> str:
        return f"no suitable request came within {self.order.wait_s:g} s"

    def _gap(self) -> str:
        return redundancy_gap(self._core, self._server.health)

    def _look(self) -> DrillOutcome:
        """Update the drill's state. Return its outcome, or an empty string while it goes on."""
        self._meter.update()
        state = self.state
        if not self.has_begun or self._is_armed:
            expired = "" if self._wait_timer.left_s() else self._no_request
            state.disturbance = state.disturbance or self._gap() or expired
            return "cancelled" if state.disturbance else ""
        self._note_other_fault()
        if self._fault is not None:
            self._follow(self._fault)
        if self._repair_timer.left_s():
            return self._outcome()
        state.disturbance = state.disturbance or self._gap() or f"{self._domain} was not replaced"
        return "timed_out"

    def _note_other_fault(self) -> None:
        if not self._has_other_fault and (fault := other_fault(self._core, self._server.health, self._others)):
            self.state.disturbance, self._has_other_fault = fault, True

    def _outcome(self) -> DrillOutcome:
        """Return the outcome once the fault is repaired or withdrawn, and the cell has settled with full redundancy."""
        cell, state, now_s = self._core.cell, self.state, time.monotonic()
        is_replaced = not cell.is_present(self._domain)
        is_withdrawn = bool(state.disturbance) and not (self._fault is not None and self._fault.is_undecided)
        if redundancy_gap(self._core, self._server.health, self._postponed()) or not (is_replaced or is_withdrawn):
            self._whole_since_s = None
            return ""
        state.disturbance = state.disturbance or self._gap()
        if self._whole_since_s is None:
            self._whole_since_s = now_s
            state.restored_ms = self._fault.age_ms if self._fault is not None and is_replaced else None
        has_usual_roles = len(cell.domains_in(Role.ACTIVE)) <= cell.threshold + self._config.cell.extra_active
        if not (is_replaced and has_usual_roles) and now_s < self._whole_since_s + SETTLE_S:
            return ""
        return "restored" if is_replaced else "cancelled"

    def _postponed(self) -> list[DomainId]:
        """Return the other dissenters that `dissent_interval_s` keeps. The drill reports them, but does not wait."""
        others, now_ms = self._core.cell.domains.keys() - {self._domain}, monotonic_ms()
        return [other for other in others if (self._core.dissent_wait_ms(other, now_ms) or 0) > 1000 * SETTLE_S]

    def _follow(self, fault: Fault) -> None:
        """Note when the cell has identified the domain. This reads the cell state, since events may be suppressed."""
        state, record = self.state, self._core.cell.domains.get(self._domain)
        state.is_outvoted = fault.is_outvoted
        is_idle = not self._core.has_open_request
        if self.order.kind == "hang" and state.detected_ms is None and is_idle and not self._wait_timer.left_s():
            self.abandon(self._no_request)
        if record is None or state.verdict:
            return
        state.verdict = record.suspicion or (record.reason if record.role is Role.RETIRED else "")
        wait_ms = self._core.dissent_wait_ms(self._domain, monotonic_ms())
        if wait_ms is not None and not state.verdict:
            wait_s = wait_ms / 1000
            if wait_s > SETTLE_S:
                state.verdict = DISSENT
                state.assistance = f"retired it, as dissent_interval_s would have kept it for another {wait_s:.0f} s"
                self._server.order_retirement(self._domain, f"it lied in drill {state.id}")
        if state.verdict:
            state.isolated_ms = fault.age_ms
            state.detected_ms = state.isolated_ms if state.detected_ms is None else state.detected_ms
            self._maybe_recover()

    def _maybe_recover(self) -> None:
        if self._config.cell.repair == "next-recovery":
            self.state.assistance = 'started a recovery, since repair = "next-recovery"'
            del self._core.recovery_answers[self._server.order_recovery(LIGHTWEIGHT)]

    def _on_probe(self) -> None:
        """Count a probe if its outcome is in `during`. One that was answered just before `begin` is not."""
        state = self.state
        if self.has_begun and not state.outcome:
            self._meter.update()
            state.probes = min(state.probes + 1, state.during.answered + state.during.failed + state.during.refused)

    def _end(self, outcome: DrillOutcome) -> None:
        if self.state.outcome:
            return
        self.state.outcome = outcome
        self._server.events.mark = None
        self._core.release_reads("drill")
        if self.has_begun and self._fault is not None:
            reason = self.state.disturbance
            text = f"{self._domain} is replaced" if outcome == "restored" else f"{outcome.replace('_', ' ')}: {reason}"
            self._record("drill_ended", text, outcome=outcome, reason=reason)

    # -- events ------------------------------------------------------------------------------------------------

    def _record(self, kind: str, text: str, **more: str) -> None:
        data = {"drill": self.order.id, "fault": self.order.kind, "domain": self.order.domain, **more}
        self._server.audit(kind, data)
        self._server.events.record(kind, text=f"drill: {text}", **data)

    def _mark(self, kind: str, data: Mapping[str, Any]) -> str:
        """Return the drill's id if the drill has caused this event, else an empty string.

        In doubt an event stays unmarked, so that a drill never hides a real fault. Only the hosting server knows
        whether the lie has been told yet, so its events and alarms are the ones to rely on.
        """
        if self._is_armed or "drill" in data:
            return ""
        if self._fault is not None and self.state.detected_ms is None and kind in _DETECTIONS[self.order.kind]:
            self.state.detected_ms = self._fault.age_ms
        if data.get("domain") == self._domain or data.get("dissenters") == [self._domain]:
            return self.order.id
        if kind not in _CONSEQUENCES:
            return ""
        self._note_other_fault()
        return "" if self._has_other_fault else self.order.id


def _repair_limit_s(config: Config) -> float:
    """Return the longest time that a working cell needs to detect a fault and replace the domain."""
    timeouts = config.timeouts
    boots = 1 if config.cell.repair == "immediate" else len(config.server)
    detection_ms = timeouts.stall_max_ms + config.updates.applied_timeout_ms
    return (detection_ms + boots * timeouts.boot_ms + timeouts.state_ms) / 1000


class ClientMeter:
    """Reads the server's counts for one period, which starts when the meter is created."""

    def __init__(self, tally: Tally, figures: ClientFigures) -> None:
        """`update` writes to `figures`. Only the newest meter of a tally is valid."""
        self._tally = tally
        self._figures = figures
        self._start, self._started_s = self._totals(), time.perf_counter()
        tally.slowest_ms = 0.0

    def update(self) -> None:
        """Bring the figures up to date. A request that is still waiting counts towards the slowest reply."""
        figures, now_s = self._figures, time.perf_counter()
        answered, failed, refused, total_ms = (new - old for new, old in zip(self._totals(), self._start, strict=True))
        figures.answered, figures.failed, figures.refused = int(answered), int(failed), int(refused)
        figures.total_ms = total_ms
        oldest_s = next((at_s for at_s in self._tally.arrivals.values() if at_s >= self._started_s), now_s)
        figures.slowest_ms = max(self._tally.slowest_ms, 1000 * (now_s - oldest_s))

    def _totals(self) -> tuple[float, ...]:
        """Refusals other than `UNAVAILABLE` are left out: they are the client's own fault."""
        report = self._tally.report()
        answered, failed = report.requests["answered"], report.requests["failed"]
        assert report.latency is not None
        return answered, failed, self._tally.outcomes[Outcome.UNAVAILABLE], report.latency.sum_ms


def probe_request(path: str, image_directory: Path) -> bytes:
    """Return a request for `path` at the site's `url`. An application may keep the host of a request for its links."""
    try:
        url = urlsplit(read_manifest(image_directory)[0].url or "")
    except ImageCorrupt:  # The domain runs without an image.
        url = urlsplit("")
    forwarded = f"X-Forwarded-For: 127.0.0.1\r\nX-Forwarded-Proto: {url.scheme}\r\n" if url.scheme else ""
    host = url.netloc or "localhost"
    return f"GET {path} HTTP/1.1\r\nHost: {host}\r\n{forwarded}User-Agent: spare-drill\r\n\r\n".encode()


async def probe_while_idle(server: ReplicaServer, request: bytes, on_probe: Callable[[], None]) -> None:
    """Send `request`, one at a time, whenever no client of any server has sent one. Runs until cancelled."""
    client: ClientId | None = None
    for number in itertools.count(1):
        newest_us = server.core.cell.last_timestamp_us
        await asyncio.sleep(IDLE_S)
        if server.core.cell.last_timestamp_us != newest_us or server.core.has_open_request:
            continue
        sink, sent_s = OneRequest(), time.monotonic()
        if client is None:
            server.open_client(sink, 0)
            client = await sink.opened
        if client is not None:
            server.submit(sink, Submission(client, number, request))
            outcome, _ = await sink.answered
            on_probe()
            client = None if outcome is Outcome.UNKNOWN_CLIENT else client
            await asyncio.sleep(min(PAUSE_S_MAX, PAUSE_FACTOR * (time.monotonic() - sent_s)) - IDLE_S)


# -- whether the cell can afford a drill, and whether anything else has failed, as far as this server knows ----

_MEMBER_FAULTS = (Kind.LEFT_CELL, Kind.NO_QUORUM, Kind.SERVER_MISSING, Kind.WITNESS_MISSING, Kind.LINK_MISSING)
_REPLACED_PREFIX = REPLACED.partition("{")[0]


def require_ready(core: ManagerCore, health: Health, order: DrillOrder) -> None:
    """Check that the cell masks the fault that `order` asks for.

    Raises:
        RequestRefused: it may not, or the fault would go unnoticed.
    """
    mode, record = core.cell.mode, core.cell.table.present(order.domain)
    if mode.is_baseline:
        how = "restarts the server of a faulty domain" if mode.is_voting else "does not vote, and restarts servers"
        raise RequestRefused("refused", f'mode = "{mode.name}" cannot mask the fault: it {how}', 'use mode = "spare"')
    point = core.cell.state_point
    is_busy = point is not None and point.kind != REBUILD  # The cell begins a rebuild by itself, and repeats it.
    gap = redundancy_gap(core, health) or ("a checkpoint or export is in progress" if is_busy else "")
    if gap:
        raise RequestRefused("not_ready", f"a drill needs full redundancy, but {gap}", "see `spare status`")
    if record is None:
        raise RequestRefused("unknown_domain", f"the cell has no running domain {order.domain}", "see `spare replicas`")
    if record.role is Role.PASSIVE and order.kind != "crash":
        message = f"{order.domain} is passive: it is suspended and answers no request, so it cannot {order.kind}"
        raise RequestRefused("wrong_role", message, "name an active domain, or use `spare drill crash`")


def redundancy_gap(core: ManagerCore, health: Health, ignored: Collection[DomainId] = ()) -> str:
    """Return why the cell does not have its full redundancy at rest; empty if it has."""
    cell = core.cell
    if health.state != "serving" or health.faults_tolerated_now < cell.f:
        texts = (condition.text for condition in health.conditions if condition.effect is not Effect.WARNING)
        return next(texts, f"server {core.settings.server} is {health.state} and tolerates fewer than {cell.f} faults")
    if cell.roll_outs.current is not None:
        return "a roll-out is in progress"
    if cell.recoveries.current is not None:
        return "a recovery is in progress"
    if core.fresh_domain is not None or cell.domains_in(Role.STARTING):
        return "a repair is in progress"
    return next((text for domain, text in faulty_domains(core).items() if domain not in ignored), "")


def faulty_domains(core: ManagerCore, watched: Collection[DomainId] = ()) -> dict[DomainId, str]:
    """Describe each domain that shows a fault. A retired domain counts only if it is in `watched`."""
    found = {}
    for domain, record in core.cell.domains.items():
        feed = core.feeds.get(domain)
        if record.role is Role.RETIRED:
            if domain in watched and (record.suspicion or not record.reason.startswith(_REPLACED_PREFIX)):
                found[domain] = f"{domain} was retired: {display_reason(record.reason)}"
        elif record.suspicion:
            found[domain] = f"{domain} is suspected: {display_reason(record.suspicion)}"
        elif feed is not None and feed.power is Power.GONE and record.role is not Role.STARTING:
            found[domain] = f"{domain} has stopped"
        elif is_dissenter(core, domain):
            found[domain] = f"{domain} was outvoted and awaits its replacement"
    return found


def other_fault(core: ManagerCore, health: Health, others: Collection[DomainId]) -> str:
    """Describe a fault of a member, a link, or one of the domains `others`; empty if there is none."""
    members = (condition.text for condition in health.conditions if condition.kind in _MEMBER_FAULTS)
    domains = (text for domain, text in faulty_domains(core, others).items() if domain in others)
    return next(members, "") or next(domains, "")


def is_dissenter(core: ManagerCore, domain: DomainId) -> bool:
    """Whether a domain was outvoted under best-effort determinism, and is not suspected yet."""
    return core.dissent_wait_ms(domain, 0) is not None
