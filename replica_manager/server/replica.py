"""Runs the core of one replica manager in asyncio: passes every input to it and carries out its output.

Output is carried out in a fixed order: propose entries, send to peers, send to domains, reply to clients, call the
hypervisor, log events.
"""

import asyncio
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agreement.changes import ServerLeft
from agreement.errors import ProposalError
from agreement.identifiers import MemberId
from agreement.output import Delivery, Event
from exec_wrapper.protocol.wire import GATEWAY_PREFIX, GATEWAY_PREFIX_BYTES, FromWrapper, WrapperHello
from replica_manager.core.cell.effects import RequestResolved
from replica_manager.core.cell.entries import CellEntry
from replica_manager.core.execution.power import PowerAction
from replica_manager.core.health.judgement import Facts, judge
from replica_manager.core.manager import ManagerCore
from replica_manager.core.membership.fencing import Fencing
from replica_manager.core.named_events import ReplayedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.control_results import Digests
from replica_manager.protocol.health import Health
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import PeerMessage
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.protocol.restart_job import RESTART_PAYLOAD
from replica_manager.protocol.roles import Role
from replica_manager.protocol.status import Import, Outage, Refresh, SiteCertificate
from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.events.alarms import as_replayed
from replica_manager.records.events.log import EventLog
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.domains.local_domains import LocalDomains
from replica_manager.server.domains.outbox_watch import BUSY_MS
from replica_manager.server.domains.service_watch import ServiceWatch
from replica_manager.server.health_monitor import HealthMonitor
from replica_manager.server.intake_pause import IntakePause
from replica_manager.server.maintenance import MaintenanceState
from replica_manager.server.ordering.agreement_events import AgreementEvents
from replica_manager.server.ordering.member_driver import AgreementDriver
from replica_manager.server.peers.channel import PeerChannel
from replica_manager.server.peers.interface import PeerEvent
from replica_manager.server.peers.messaging import PeerMessaging
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.recorder import Recorder
from replica_manager.server.storage.stored_state import LogCompactor
from replica_manager.server.tally import Tally
from replica_manager.server.transfer.checkpoints import Checkpoints
from replica_manager.server.transfer.part_spool import PartSpool
from replica_manager.server.transfer.repair_shell import BootDomain, RepairShell
from replica_manager.server.transfer.state_export import StateExport, StateSource
from replica_manager.system.clock import Clock, monotonic_ms
from replica_manager.system.random_bytes import RandomBytes

TICK_S = 0.05
RANDOM_BYTES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerHooks:
    """What a running server needs from its assembly. No field has a default, so omitting one is a type error."""

    rejoin: Callable[[str, int], None]
    """Makes this server join again without its persistent state. Takes the reason, and an incarnation to exceed."""
    end_outdated: Callable[[ReleaseTooOld], None]
    """Ends the process because this release does not support the cell's protocol version."""
    on_staying: Callable[[], None]
    """Called when agreement refuses this server's departure because it is the last one."""
    on_restart_wanted: Callable[[], None]
    """Called when this server must restart from its log to boot domains that have stopped."""
    before_first_answer: Callable[[], None]
    """Called once, before the first response to any client."""
    on_member_state: Callable[[MemberState], None]
    """Called when the member state of this server changes."""
    fencing: Callable[[], Fencing | None]
    """Returns None in a cell with witnesses, and until the server has been built."""
    importing: Callable[[], Import | None]
    """Returns the progress of a state import, for the status."""
    outage: Callable[[], Outage | None]
    """Returns why this server cannot serve and which command helps, for the status."""
    site_certificate: Callable[[], SiteCertificate | None]
    """Describes the HTTPS certificate, for the status."""


class ReplicaServer:
    """A running server. It implements `IntakePort` and `DomainHandler`.

    The driver, the channel and the domains call back into this object, so they are created after it and passed to
    `attach`. Every input ends with `_touch`, which schedules one flush for all inputs of a loop iteration.
    """

    def __init__(
        self,
        core: ManagerCore,
        events: EventLog,
        tally: Tally,
        clock: Clock,
        clocks: ClockMonitor,
        monitor: HealthMonitor,
        log: LogCompactor,
        hooks: ServerHooks,
        *,
        audit: AuditLog | None,
        recorder: Recorder | None,
        pause_mark: Path,
        maintenance: MaintenanceState,
        losses_file: Path | None = None,
    ) -> None:
        """Wrap `core`. Call `attach` and then `begin` to start it."""
        self.core, self.events, self.clocks, self.monitor, self.hooks = core, events, clocks, monitor, hooks
        self._clock, self._log, self._audit, self.recorder = clock, log, audit, recorder
        self.maintenance = maintenance
        self._has_answered = False
        self._random = RandomBytes()
        self._loop = asyncio.get_running_loop()
        self.started_s = time.monotonic()
        self._flush_handle: asyncio.Handle | None = None
        self._has_input = False
        """Whether the core has received an input since the last `take_output`."""
        self._judged: tuple[Facts, Health] | None = None
        self._timer_handle: asyncio.TimerHandle | None = None
        self._resolutions: dict[int, asyncio.Future[str]] = {}
        self._checkpoints = Checkpoints(core, self._touch, events.record)
        self._refresh_started_ms: dict[DomainId, int] = {}
        self.pause = IntakePause(lambda: core.waiting_count, events.record, pause_mark)
        self.tally = tally
        self.service_watch = ServiceWatch(
            events.record, self.halt_roll_out, losses_file=losses_file, on_starting=core.on_domain_starting
        )
        self._is_halted = False
        self.last_refresh: Refresh | None = None
        self.refresh_count = 0

    def attach(
        self,
        driver: AgreementDriver,
        channel: PeerChannel[PeerMessage],
        domains: LocalDomains,
        spool: PartSpool,
        boot: BootDomain,
        source: StateSource,
        on_disk_work: Callable[[CoreOutput], None],
    ) -> None:
        """Connect the parts that call back into this server. `on_disk_work` serves the clean disks."""
        self._on_disk_work = on_disk_work
        self.driver, self.channel, self.domains = driver, channel, domains
        self.agreement = AgreementEvents(
            self.core,
            driver,
            self._log,
            self._audit,
            record=self.events.record,
            touch=self._touch,
            rejoin=self.hooks.rejoin,
            end_outdated=self.hooks.end_outdated,
            on_staying=self.hooks.on_staying,
            fencing=self.hooks.fencing,
        )
        self.peers = PeerMessaging(
            self.core,
            channel,
            self.monitor,
            on_clock_reading=lambda member, reading: self.clocks.watch.on_reading(member, reading, self.clocks.now()),
            on_maintenance=self.maintenance.on_message,
            receive=driver.receive,
            record=self.events.record,
            touch=self._touch,
        )
        self.exports = StateExport(self.core, source, self._touch, self._record)
        self._repairs = RepairShell(self.core, spool, boot, self.peers.post, domains.spawn, self._touch, self._record)

    def begin(self) -> None:
        """Start the periodic tick. From now on the core may ask for domains to be booted."""
        self._tick()

    def halt(self) -> None:
        """Stop carrying out the core's output, which can no longer be trusted."""
        self._is_halted = True
        if self._flush_handle is not None:
            self._flush_handle.cancel()

    def _tick(self) -> None:
        if self._is_halted:
            return
        now_ms = monotonic_ms()
        if not self.core.may_skip_timer(now_ms):
            self.core.on_timer(now_ms)
            self._touch()
            self.agreement.on_tick()
            self.monitor.on_timer(now_ms, self.driver.core, self.channel.post)
        self.peers.on_tick()
        self._loop.call_later(TICK_S, self._tick)

    def _arm(self) -> None:
        """Set a timer for the core's next deadline, which may come before the next tick."""
        due_ms = self.core.next_due_ms()
        if due_ms is not None and self._timer_handle is None:
            self._timer_handle = self._loop.call_later(max(0, due_ms - monotonic_ms()) / 1000, self._on_due)

    def _on_due(self) -> None:
        self._timer_handle = None
        if not self._is_halted:
            self.core.on_timer(monotonic_ms())
            self._touch()

    # -- IntakePort --------------------------------------------------------------------------------------------

    def open_client(self, sink: ReplySink, token: int) -> None:
        """Submit the registration of a new client for ordering."""
        self.core.open_client(sink, token, self._random.take(RANDOM_BYTES))
        self._touch()

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Submit a request for ordering. In a pause or before a stop, refuse it as unavailable.

        The pause of an upgrade admits `RESTART_JOB`, whose reply shows that no daemon has started again (Z5).
        """
        is_counted = submission.payload[:GATEWAY_PREFIX_BYTES] != GATEWAY_PREFIX
        is_held = self.pause.is_paused and (self.pause.is_retired or submission.payload != RESTART_PAYLOAD)
        if is_held or self.maintenance.is_stopping:
            self.tally.outcomes[Outcome.UNAVAILABLE] += is_counted
            sink.replied(submission.client, submission.number, Outcome.UNAVAILABLE, b"")
            return
        if is_counted:
            self.tally.arrivals.setdefault((submission.client, submission.number), time.perf_counter())
        else:
            self.tally.uncounted.add((submission.client, submission.number))
        self.core.submit(sink, submission, self._clock.wall_us(), self._random.take(RANDOM_BYTES))
        self._touch()

    def forget(self, sink: ReplySink) -> None:
        """Do nothing: the sink of a closed connection ignores later replies by itself."""

    # -- agreement and peers: the driver and the channel get these callbacks before `attach` -------------------

    def on_deliveries(self, deliveries: Sequence[Delivery]) -> None:
        """See `AgreementEvents.on_deliveries`."""
        self.agreement.on_deliveries(deliveries)

    def on_agreement_events(self, events: Sequence[Event]) -> None:
        """See `AgreementEvents.on_events`."""
        self.agreement.on_events(events)

    def on_peer_messages(self, member: MemberId, messages: Sequence[PeerMessage]) -> None:
        """See `PeerMessaging.on_messages`."""
        self.peers.on_messages(member, messages)

    def on_peer_up(self, member: MemberId) -> None:
        """See `PeerMessaging.on_up`."""
        self.maintenance.on_link(member)
        self.peers.on_up(member)

    def on_peer_down(self, member: MemberId) -> None:
        """See `PeerMessaging.on_down`."""
        self.peers.on_down(member)

    def on_peer_event(self, event: PeerEvent) -> None:
        """See `PeerMessaging.on_event`."""
        self.peers.on_event(event)

    # -- DomainHandler -----------------------------------------------------------------------------------------

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        self.core.on_domain_linked(domain, hello)
        self._touch()

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        self.core.on_domain_frames(domain, frames, monotonic_ms())
        self._touch()

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        self.core.on_domain_gone(domain, reason)
        self._touch()

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """See `DomainHandler`. The suspension that ends a refresh also completes its duration in the status."""
        self.core.on_power_done(domain, action)
        started = self._refresh_started_ms
        if action is PowerAction.SUSPEND and domain in started and self.last_refresh is not None:
            self.last_refresh.duration_ms = monotonic_ms() - started.pop(domain)
        self._touch()

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None:
        self.events.record(kind, domain=domain, **data)

    # -- carrying out the core's output ------------------------------------------------------------------------

    def _touch(self) -> None:
        self._has_input = True
        if self._flush_handle is None and not self._is_halted and not self.driver.will_flush:
            self._flush_handle = self._loop.call_soon(self._flush)

    def touch(self) -> None:
        """Have the core's output carried out soon, after an input that did not pass through this object."""
        self._touch()

    def flush(self) -> None:
        """Carry out the core's pending output now, and send all queued messages.

        The agreement driver calls this at the end of each pass. Its messages and the core's then leave in one frame,
        and delivered entries reach the domains one loop iteration earlier.
        """
        if self._has_input and not self._is_halted:
            if self._flush_handle is not None:
                self._flush_handle.cancel()
            self._flush()
        self.channel.flush()

    def _flush(self) -> None:
        self._flush_handle, self._has_input = None, False
        output = self.core.take_output()
        for payload in output.proposals:
            self._propose(payload)
        if output.broadcasts or output.sends:
            self.peers.send(output)
            if not self.driver.will_flush:  # else they leave in one frame with the messages of agreement
                self.channel.flush()
        for domain, frame in output.frames:
            self.domains.send(domain, frame)
        if output.replies or output.openings:
            self._answer(output)
        if output.has_more:
            self._carry_out_rest(output)
        self._arm()

    def _answer(self, output: CoreOutput) -> None:
        if not self._has_answered:
            self.hooks.before_first_answer()
            self._has_answered = True
        for opening in output.openings:
            self.tally.outcomes[Outcome.UNAVAILABLE] += opening.client is None
            opening.sink.client_opened(opening.token, opening.client)
        self.tally.on_replies(output.replies)
        for sink, client, number, outcome, reply in output.replies:
            sink.replied(client, number, outcome, reply)

    def _carry_out_rest(self, output: CoreOutput) -> None:
        for domain, action in output.power:
            self._ask_power(domain, action)
        for event in output.events:
            self.audit(event.kind, event.data)
            is_replayed = isinstance(event, ReplayedEvent)
            self._record(event.kind, as_replayed(event.kind, event.data) if is_replayed else event.data)
        for point in output.points:
            self._checkpoints.finish(point, self.recorder)
        self._repairs.carry_out(output)
        self.exports.take(output.export)
        self._on_disk_work(output)
        self._move(output)
        for resolved in output.resolved:
            self._finish_resolution(resolved)

    def audit(self, kind: str, data: Mapping[str, Any]) -> None:
        """Record an event in the audit log, if it is of a kind that the log keeps."""
        if self._audit is not None:
            self._audit.note(kind, data)

    def _move(self, output: CoreOutput) -> None:
        """Carry out the output that concerns membership: join, leave, restart or rejoin."""
        if output.has_new_member_state:
            self.hooks.on_member_state(self.core.member_state)
        self.agreement.propose_changes(output)
        if output.must_restart:
            self.hooks.on_restart_wanted()
        if output.must_rejoin:
            self.agreement.come_back("the cell went on without this server")

    def _propose(self, payload: bytes) -> None:
        try:
            self.driver.propose(payload)
        except ProposalError:
            self.core.on_proposal_refused(payload)
            self._touch()

    def _ask_power(self, domain: DomainId, action: PowerAction) -> None:
        if action is PowerAction.RESUME:
            # A domain that is resumed to become active is never suspended again.
            started = {other: at_ms for other, at_ms in self._refresh_started_ms.items() if other in self.core.feeds}
            self._refresh_started_ms = started | {domain: monotonic_ms()}
        self.domains.power(domain, action)

    def _record(self, kind: str, data: dict[str, Any]) -> None:
        """Log an event. For `refreshed`, also update the status, and add the duration of the refresh."""
        if kind == "refreshed":
            self.refresh_count += 1
            self.last_refresh = Refresh(self._clock.wall_us(), data["updates"], None)
            started = self._refresh_started_ms.get(data["domain"])
            data["ms"] = None if started is None else monotonic_ms() - started
            feed = self.core.feeds.get(data["domain"])
            if feed is not None and feed.is_lingering:  # no suspension ends this refresh
                started = self._refresh_started_ms.pop(feed.domain, feed.refreshed_ms)
                data["ms"] = self.last_refresh.duration_ms = monotonic_ms() - started
        self.events.record(kind, **data)

    # -- operator commands -------------------------------------------------------------------------------------

    async def checkpoint(self) -> Digests:
        """See `Checkpoints.take`."""
        return await self._checkpoints.take()

    async def resolve(self, sequence: int, action: str) -> str:
        """Order a decision about an open request. Return why it had no effect, or an empty string."""
        objection = self.core.resolution_objection(sequence, action)
        if objection:
            return objection
        token = int.from_bytes(os.urandom(7))
        future: asyncio.Future[str] = self._loop.create_future()
        self._resolutions[token] = future
        self.core.order_resolution(sequence, action, token)
        self._touch()
        try:
            return await future
        finally:
            self._resolutions.pop(token, None)

    def order_recovery(self, kind: str) -> int:
        """Order a proactive recovery. Return the key under which `core.recovery_answers` will hold the result."""
        token = int.from_bytes(os.urandom(7))
        self.core.recovery_answers[token] = None
        self.core.order_recovery(kind, token)
        self._touch()
        return token

    def order_roll_out(self, images: Mapping[int, str]) -> int:
        """Order a roll-out. Return the key under which `core.roll_out_answers` will hold the result."""
        token = int.from_bytes(os.urandom(7))
        self.core.roll_out_answers[token] = None
        self.core.order_roll_out(images, token)
        self._touch()
        return token

    def halt_roll_out(self, reason: str) -> None:
        """Order the current roll-out to stop and roll back."""
        self.core.halt_roll_out(reason)
        self._touch()

    def order(self, entry: CellEntry) -> None:
        """Propose an entry that needs no answer."""
        self.core.propose(entry)
        self._touch()

    def order_activation(self, domain: DomainId) -> None:
        """Order the activation of a passive replica."""
        self.core.order_activation(domain)
        self._touch()

    def order_retirement(self, domain: DomainId, reason: str) -> None:
        """Order the retirement of a domain."""
        self.core.order_retirement(domain, reason)
        self._touch()

    def leave_cell(self) -> None:
        """Propose this server's departure. The agreement event `Removed` confirms it."""
        self.driver.propose_change(ServerLeft(self.core.settings.server, fenced=False))

    def declare_fenced(self, server: int) -> None:
        """Propose the removal of another server that is known to have stopped permanently."""
        self.driver.propose_change(ServerLeft(server, fenced=True))

    def _finish_resolution(self, resolved: RequestResolved) -> None:
        future = self._resolutions.get(resolved.token)
        if future is not None and not future.done():
            future.set_result(resolved.objection)

    # -- status ------------------------------------------------------------------------------------------------

    @property
    def state(self) -> str:
        """`starting`, `serving`, `degraded`, `not_serving`, or the value of another `MemberState`."""
        return self.health.state

    @property
    def health(self) -> Health:
        """Whether the server answers clients, how many faults the cell tolerates now, and why."""
        facts = self.facts
        if self._judged is None or self._judged[0] != facts:  # asked several times a second, and they rarely change
            self._judged = (facts, judge(facts))
        is_retired, is_busy = self.pause.is_retired, self.monitor.is_busy_for(BUSY_MS)
        warnings = self.service_watch.outbox_warnings(self.active_domains, is_retired=is_retired, is_busy=is_busy)
        warnings += self.service_watch.store_warnings(self.active_domains)
        health = self._judged[1].with_warnings(warnings)
        counts = (self.core.cell.sequence, self.tally.split_count)
        return self.service_watch.judge(health, self._filled_domains, *counts, self.active_domains)

    @property
    def facts(self) -> Facts:
        """What this server knows about the health of the cell."""
        return self.monitor.facts(
            self.driver.core,
            has_left=self.agreement.has_left,
            is_paused=self.pause.is_paused,
            has_unapplied_update=self.domains.has_unapplied_update(
                self._filled_domains if self.core.member_state is MemberState.SERVING else ()
            ),
            maintenance=self.maintenance.members,
            is_stopping=self.maintenance.is_stopping,
        )

    @property
    def _filled_domains(self) -> list[DomainId]:
        return [feed.domain for feed in self.core.feeds.values() if feed.is_filled]

    @property
    def active_domains(self) -> list[str]:
        """The domains of this server that execute requests."""
        return [domain.domain for domain in self.core.cell.domains_in(Role.ACTIVE) if domain.domain in self.core.feeds]
