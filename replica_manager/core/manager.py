"""The replica manager's core: composes the pure rooms; no I/O, no clock, no randomness of its own.

Inputs are method calls (`deliver`, `submit`, `on_peer_message`, `on_domain_frames`, …), outputs are collected in one
`CoreOutput`.  The asyncio shell (`wiring`) and the simulator run exactly this class.

Source: SPARE §4.3; design "Execution and voting", "Passive replicas".
"""

from collections.abc import Mapping, Sequence

from agreement.changes import Change, Entry
from exec_wrapper.protocol.wire import FromWrapper, Pong, StateSet, WrapperHello
from replica_manager.core.admission.admission import Admission
from replica_manager.core.admission.gate import GateSettings, IntakeGate
from replica_manager.core.admission.large_requests import LargeRequests
from replica_manager.core.cell.effects import (
    CellRestarted,
    ClientIssued,
    ConsentWanted,
    DomainFilled,
    DomainSuspected,
    Effect,
    ImageProved,
    ImageSettled,
    MembershipChanged,
    ProgressMade,
    RecoveryBegan,
    RecoveryEnded,
    RecoveryRefused,
    RepairRefused,
    RequestAccepted,
    RequestDecided,
    RequestHeld,
    RequestKilled,
    RequestRefused,
    RequestRepeated,
    RequestResolved,
    RestartWanted,
    RoleChanged,
    RollOutBegan,
    RollOutEnded,
    RollOutHalted,
    RollOutRefused,
    RoundOpened,
    StateCompared,
    StateEnded,
    StateFormatRaised,
    StateRefused,
    StateWanted,
    VersionRaisedTo,
)
from replica_manager.core.cell.entries import (
    FRAGMENT_TAG,
    NEWEST_TAG_OF_VERSION,
    TAG_BYTE,
    PointClosed,
    Promote,
    RecoveryAborted,
    RecoveryPoint,
    Resolve,
    Retire,
    Stopped,
    command_name,
    encode_entry,
    is_known_to,
    is_offer,
)
from replica_manager.core.cell.revival import end_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.state_points import CHECKPOINT, RECOVERY, StatePoint
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.domain_answers import WRAPPER_FAILED, DomainAnswers
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import Feed, Power, PowerAction
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.retention import Retention
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.auto_resolution import AutoResolving
from replica_manager.core.faults.fault_handling import FaultHandling
from replica_manager.core.faults.resolution import Resolving
from replica_manager.core.faults.state_rest import StateRest
from replica_manager.core.faults.watch import DomainWatch
from replica_manager.core.fragmentation import Fragmenter
from replica_manager.core.membership.cell_restart import CellRestart
from replica_manager.core.membership.lag_monitor import LagMonitor
from replica_manager.core.membership.membership import Membership
from replica_manager.core.membership.reboot import Rebooting
from replica_manager.core.membership.version_upgrade import VersionRaising
from replica_manager.core.output import CoreOutput, NamedEvent, PartWanted
from replica_manager.core.recovery.boot import Booting
from replica_manager.core.recovery.deletion import DeletionRule
from replica_manager.core.recovery.fresh_need import FreshNeed
from replica_manager.core.recovery.proactive_recovery import ProactiveRecovery
from replica_manager.core.recovery.repair import Repair
from replica_manager.core.recovery.rollout import RollingOut
from replica_manager.core.settings import CoreSettings
from replica_manager.core.transfer.checkpoint_board import CheckpointBoard
from replica_manager.core.transfer.export import Export
from replica_manager.core.transfer.results import ResultTransfer
from replica_manager.core.voting.catch_up import CatchUp
from replica_manager.core.voting.settling_voter import SettlingVoter
from replica_manager.core.voting.value_exchange import ValueExchange
from replica_manager.core.voting.voter import Contradiction, Verdict, Voter
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import (
    FetchPart,
    FetchResult,
    ManagerMessage,
    Overloaded,
    Part,
    Position,
    Relay,
    Result,
    ResultPart,
    ResultReceived,
    Returned,
    StableNotice,
    StateDigests,
    StatusMessage,
    Votes,
)
from replica_manager.protocol.requests import ReplySink, Submission
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import FRAGMENTS_SINCE, require_known

FINDINGS_KEPT = 10_000
"""Contradictions and open votes that an operator can ask for; older ones are in the event log alone."""
LAG_FACTOR = 2
"""At this multiple of what may be kept for a server that is behind, intake refuses requests: it could not be given up.
"""


class ManagerCore:
    """One server's replica manager without its I/O."""

    def __init__(
        self,
        settings: CoreSettings,
        now_ms: int,
        standing: MemberState = MemberState.SERVING,
        cell: CellState | None = None,
        life: int = 0,
    ) -> None:
        """Make the manager of a server.

        Args:
            settings: bounds and times.
            now_ms: monotonic time.
            standing: `SERVING` in a new cell, whose two domains here have not said Hello yet; `RETURNING` with the
                memory of a former process; `LEARNING` without one, in a cell that runs.
            cell: the cell state that the log continues; None: that of a new cell.
            life: of this process; any number that no former process of the server had.

        Raises:
            ProgramTooOld: `cell` is of a version that this server may not speak.
        """
        self.settings = settings
        mode = settings.mode
        self.cell = cell or CellState(
            mode.f, settings.client_table_entries_max, settings.clock_start_us, mode.name, mode.determinism
        )
        assert self.cell.mode == mode, f"this cell is one of {self.cell.mode}, not of {mode}"
        self._require_known_version("the cell state on the disk", self.cell.version)
        self.raising = VersionRaising(settings.server, settings.witness_count, settings.newest_version, self.cell)
        self.requests = RequestLog()
        self.requests.restart_at(self.cell.sequence + 1)
        self.buffer = UpdateBuffer(self.cell.sequence)
        self._output = CoreOutput()
        voting = (self.cell, self.requests, self.buffer, self._on_complete, self._on_finding, self._on_lag)
        self.settling = SettlingVoter(settings.server, settings.disputes, *voting) if mode.is_best_effort else None
        """The voter of a cell with best-effort determinism."""
        self.voter = self.settling or Voter(*voting)
        self.admission = Admission(self.cell, settings.client_table_entries_max, settings.request_bytes_max)
        bounds = GateSettings(
            settings.open_requests_max,
            settings.waiting_bytes_max,
            LAG_FACTOR * settings.lag.requests_max,
            LAG_FACTOR * settings.lag.bytes_max,
            settings.buffer_entries_max,
            settings.buffer_bytes_max,
        )
        self.fragmenting = Fragmenter(settings.server, life, settings.fragments, self.cell)
        self.transfer = ResultTransfer(settings.fragments, self.requests, life)
        self.admission.small_bytes_max = settings.fragments.request_bytes_max
        large = LargeRequests(self.cell, self.admission, self.fragmenting, settings.spool_bytes_max)
        self.gate = IntakeGate(bounds, self.admission, self.requests, self.buffer, large)
        patience_ms = settings.stall_start_ms // 2
        self.catch_up = CatchUp(patience_ms, is_helping=mode.is_voting)
        self.board = CheckpointBoard()
        is_new = standing is MemberState.SERVING
        self.feeds = {
            record.domain: self._make_feed(record.domain, record.role)
            for record in (self.cell.domains_of(settings.server) if is_new else ())
        }
        self.rest = StateRest(settings.watch.state_timeout_ms)
        self.faults = FaultHandling(
            settings.server, settings.faults, self.cell, self.requests, self.buffer, self.feeds, self.voter, self.rest
        )
        self.watch = DomainWatch(settings.watch, self.cell, self.requests, self.feeds, self.faults.overload)
        server, repair = settings.server, settings.repair
        self.need = FreshNeed(server, repair, self.cell, self.feeds, self.buffer)
        self.booting = Booting(server, repair, self.cell, self.feeds, self.need)
        self.repair = Repair(server, repair, self.cell, self.feeds, self.buffer, self.need, self.booting)
        self.export = Export(settings.server, settings.repair, self.cell, self.buffer)
        self.restart = CellRestart(
            settings.server, self.cell, self.feeds, self.requests, self.buffer, self._make_feed, life
        )
        self.recovery = ProactiveRecovery(settings.server, settings.recovery, self.cell, self.feeds, now_ms)
        self.rolling = RollingOut(
            settings.server,
            settings.recovery.proving_votes,
            self.cell,
            self.feeds,
            self.requests,
            self.buffer,
            self.booting.images,
        )
        if self.settling is not None:
            self.settling.now_ms = now_ms
            self.rolling.dissenters = self.settling.disputes.dissents
        stall_max_ms = settings.faults.stall_max_ms
        self.rebooting = Rebooting(server, stall_max_ms, self.cell, self.requests, self.buffer, self.restart)
        self.rebooting.lacks_donors = lambda: self.repair.lacks_donors
        self.rebooting.is_repairing = lambda: self.need.fresh is not None
        self.membership = Membership(
            settings.server,
            standing,
            settings.repair.patience_ms,
            self.cell,
            self.need,
            self.restart,
            lambda: self.values.on_roles_changed(),
            self.rebooting,
        )
        self.deletion = DeletionRule(self.cell, self.feeds, lambda: self.membership.is_current)
        learners = self.membership.learners
        self.resolving = Resolving(settings.server, self.cell, self.requests, self.feeds, self.voter)
        self.auto_resolving = AutoResolving(server, self.cell, self.requests, self.buffer, self.resolving)
        self.answers = DomainAnswers(
            self.cell,
            self.feeds,
            self.requests,
            self.voter,
            self.board,
            self.repair,
            self.export,
            self.rest,
            self.faults.clock.note_work,
        )
        self.retention = Retention(self.cell, self.requests, self.buffer, self.feeds)
        self.laggards = LagMonitor(settings.server, settings.lag, self.cell, self.requests)
        self.retention.kept_bytes_max = settings.lag.bytes_max
        self.retention.is_whole_log_needed = lambda: self.membership.is_coming_back
        self.retention.followers_stable = lambda: {
            server: self.catch_up.stable_of(server)
            for server in {*self.cell.live_servers, *learners}
            if server != settings.server
        }
        self.values = ValueExchange(settings.server, self.cell, self.requests, self.feeds, learners, patience_ms)
        self.voter.on_value_missing = lambda record: self.values.maybe_ask(record, self._output)
        self.findings: dict[tuple[str, int], Contradiction | Verdict] = {}
        self._needs_pump = False
        self._needs_look = False
        self._progress_at_ms = now_ms + settings.progress_ms
        self._sync_at_ms = now_ms + settings.sync_ms

    def use_buffers(self, new_buffer: NewBuffer) -> None:
        """Keep large values in such buffers instead of memory."""
        self.transfer.new_buffer = new_buffer
        self.cell.partials.use_buffers(new_buffer)

    def _require_known_version(self, what: str, version: int) -> None:
        require_known(what, version, self.settings.newest_version)

    def _make_feed(self, domain: DomainId, role: Role) -> Feed:
        settings = self.settings
        first_refresh = settings.feed.refresh_updates_max * (settings.server + 1) // settings.mode.server_count
        kind = TentativeFeed if settings.mode.is_best_effort else Feed
        return kind(domain, role, settings.feed, max(1, first_refresh))

    # -- clients -----------------------------------------------------------------------------------------------

    def open_client(self, sink: ReplySink, token: int, random: bytes) -> None:
        """Order a new client id; `random` are 16 random bytes."""
        self.gate.open_client(sink, token, random, self._output)

    def submit(self, sink: ReplySink, submission: Submission, now_us: int, random: bytes) -> None:
        """Order a request; `now_us` is the wall clock, `random` 16 random bytes."""
        self.gate.submit(sink, submission, now_us, random, self._output)

    def on_proposal_refused(self, payload: bytes) -> None:
        """Agreement's queue was full: the entry was surely not ordered."""
        if payload[TAG_BYTE] == FRAGMENT_TAG:
            self.fragmenting.on_refused()
        elif is_known_to(self.cell.version, payload):
            self.gate.on_refused(payload, self._output)
        # Else it would raise the version, and is ordered anew while all members are still heard.

    # -- the agreed order --------------------------------------------------------------------------------------

    def deliver(self, sequence: int, agreed: Entry | Change) -> None:
        """Apply the next entry of the agreed order.

        Raises:
            ProgramTooOld: from here on the cell speaks a version that this server may not: the process must end.
        """
        effects = apply(self.cell, sequence, agreed)
        if isinstance(agreed, Entry) and agreed.payload[TAG_BYTE] == FRAGMENT_TAG:
            self.fragmenting.on_delivered(agreed.server, agreed.payload, is_complete=self.cell.assembled is not None)
            self.fragmenting.retry()
            agreed = self.cell.assembled or agreed
        first = effects[0] if effects else None
        record = None
        if isinstance(first, RequestAccepted):
            record = RequestRecord(sequence, first.client, first.number, first.timestamp_us, first.seed, first.payload)
        self.requests.append(sequence, record or command_name(agreed))
        if record is None:
            if isinstance(agreed, Entry):
                self.membership.on_ordered(agreed.payload)
            for effect in effects:
                self._on_effect(sequence, effect, agreed)
        self._needs_pump = True
        self.gate.retry(self._output)
        self.voter.on_delivered(sequence)
        self.retention.on_delivered(sequence, is_request=record is not None)

    def _on_effect(self, sequence: int, effect: Effect, agreed: Entry | Change) -> None:
        match effect:
            case RequestAccepted():
                raise AssertionError("an accepted request is the only effect of its entry")
            case RequestDecided(decision=decision):
                assert self.settling is not None, "only a cell with best-effort determinism orders decisions"
                self.settling.on_decided(decision)
            case ClientIssued(client=client, token=token):
                assert isinstance(agreed, Entry)
                if agreed.server == self.settings.server:
                    self.admission.on_issued(self._output, client, token)
            case RequestRepeated() | RequestRefused():
                assert isinstance(agreed, Entry)
                # Entries of other servers decide nothing here: the number may have come with another payload.
                if agreed.server == self.settings.server:
                    self._on_not_executed(effect)
            case RoleChanged():
                self._on_role_changed(effect)
                if effect.role is Role.ACTIVE and isinstance(agreed, Entry) and is_offer(agreed.payload):
                    self._step_in(effect.domain)
            case MembershipChanged():
                self._on_membership_changed(effect)
            case VersionRaisedTo(version=version):
                self._require_known_version("the agreed order", version)
                self._event("version_raised", version=version, sequence=sequence)
            case ProgressMade():
                self.retention.on_progress(effect)
            case StateRefused() | StateCompared():
                if isinstance(effect, StateCompared):
                    self.answers.cancel_state(effect.point, self._output)
                else:
                    self.export.on_refused(effect.token, effect.open_point, self._output)
                self._output.points.append(effect)
            case _:
                self._on_fault_effect(effect)

    def _on_fault_effect(self, effect: Effect) -> None:
        output, now_ms = self._output, self.voter.now_ms
        match effect:
            case DomainSuspected(domain=domain, reason=reason):
                self._event("domain_suspected", domain=domain, reason=reason, sequence=self.cell.sequence)
                self._close_points(self.board.excuse(domain))  # it may never give its state
                self.repair.on_suspected(domain, output)
                self.export.on_suspected(domain, output)
            case RoundOpened(round_number=round_number, activations=count, sequence=sequence):
                self._event("round_opened", round=round_number, count=count, sequence=sequence)
                self.faults.on_round_opened(effect, now_ms, output)
            case RequestKilled():
                self.resolving.on_killed(effect)
            case RequestHeld():
                self.resolving.on_held(effect, output)
            case ConsentWanted(sequence=sequence, token=token):
                # Who starts again does not know any more what it had stable and has told clients; the asking ends when
                # the cell restarts, or when this server is left out.
                if not self.membership.is_coming_back:
                    self.resolving.on_consent_wanted(sequence, token, output, is_automatic=effect.is_automatic)
            case RequestResolved():
                self.resolving.on_resolved(effect, output)
                self.auto_resolving.on_resolved(effect, output)
            case StateWanted(point=point):
                self._on_state_wanted(point)
            case StateEnded(point=point):
                self._on_state_ended(point)
            case RepairRefused(domains=domains):
                self.repair.on_refused(domains)
            case DomainFilled(domain=domain):
                self.repair.on_filled(domain, output)
            case RecoveryBegan():
                self.recovery.on_began(effect, output)
            case RecoveryRefused(token=token):
                self._event("recovery_refused", token=token)
                self.recovery.on_refused(token)
            case RecoveryEnded():
                self.recovery.on_ended(effect, now_ms, output)
            case ImageSettled() | RollOutBegan() | RollOutRefused() | ImageProved() | RollOutHalted():
                self.rolling.on_effect(effect, output)
            case RollOutEnded() | StateFormatRaised():
                self.rolling.on_effect(effect, output)
            case RestartWanted():
                self._event("restart_began")
                self.restart.on_begun()
            case CellRestarted():
                self._on_cell_restarted(effect)
            case _:
                raise AssertionError(f"{type(effect).__name__} is dealt with before")

    def _on_not_executed(self, effect: RequestRepeated | RequestRefused) -> None:
        if isinstance(effect, RequestRepeated):
            others = len(self.cell.live_servers) > 1
            first = self.requests.get(effect.first_sequence)
            self.admission.on_repeated(self._output, effect, first, has_others=others)
        else:
            self.admission.on_decided(self._output, effect.client, effect.number, effect.outcome)

    def _on_membership_changed(self, effect: MembershipChanged) -> None:
        self._event("membership_changed", **effect._asdict(), sequence=self.cell.sequence)
        self._output.departures.clear()  # thought of before this
        if effect.left_server is not None:
            self.resolving.on_server_left()
        self.membership.on_membership_changed(self._output)
        self.membership.maybe_leave(self._output)
        self.catch_up.forget_peers_except((*effect.live_servers, *self.membership.learners))
        self.values.on_roles_changed()
        self.voter.recount()
        self.retention.drop()  # who left does not hold it up any more

    def _on_role_changed(self, effect: RoleChanged) -> None:
        data = {"role": effect.role.value, "reason": effect.reason, "sequence": self.cell.sequence}
        self._event("role_changed", domain=effect.domain, **data)
        feed = self.feeds.get(effect.domain)
        if effect.role is Role.ACTIVE:
            self.faults.on_activated(self.voter.now_ms)
        if feed is not None:
            feed.take_role(effect.role, self.cell.sequence)
        if effect.role is Role.RETIRED:
            record = self.cell.domains[effect.domain]
            self.faults.clock.on_retired(effect.domain, is_at_fault=bool(record.suspicion) or not record.is_counted)
            self._close_points(self.board.excuse(effect.domain))
            if feed is not None:
                feed.on_gone()
                self._output.power.append((effect.domain, PowerAction.DESTROY))
        self.repair.on_role_changed(effect.domain, effect.role, self._output)
        self.export.on_role_changed(effect.domain, effect.role, self._output)
        self.values.on_roles_changed()
        self.voter.recount()
        self.membership.maybe_leave(self._output)

    def _step_in(self, domain: DomainId) -> None:
        """Fault handling goes first: a service that executes nothing while it gives its state gives no more of it.

        Source: design 10.2 (`L6` of its list of traps).
        """
        feed, point = self.feeds.get(domain), self.cell.state_point
        if feed is None or not feed.is_blocking or point is None or not feed.owes_state(point.point):
            return
        self.answers.cancel_state_of(feed, point.point, self._output)
        self._event("state_cancelled", domain=domain, point=point.point)
        self._close_points(self.board.excuse(domain))
        if point.kind == RECOVERY:
            reason = f"{domain} steps in, and cannot give its state meanwhile"
            self._output.proposals.append(encode_entry(RecoveryAborted(point.token, reason)))

    def _on_state_wanted(self, point: StatePoint) -> None:
        if point.kind == CHECKPOINT:
            self.board.open(point.point, frozenset(point.donors))
        data: dict[str, object] = {"token": point.token, "donors": list(point.donors)}
        data |= {"domains": list(point.domains), "state_format": point.state_format}
        if self.standing is MemberState.LEARNING and self.buffer.prefix < point.point:
            self.admission.replies_from = point.point
        self._event(f"{point.kind}_ordered", point=point.point, **data)
        self.rest.begin(point, self.cell.threshold, self.voter.now_ms)
        for domain in point.donors:
            feed = self.feeds.get(domain)
            if feed is not None and feed.power is not Power.GONE:
                feed.request_state(point.point, point.state_format)
        self.repair.on_state_wanted(point, self.voter.now_ms)
        self.export.on_state_wanted(point)

    def _on_state_ended(self, point: int) -> None:
        self.answers.cancel_state(point, self._output)
        self.repair.on_point_ended(point, self._output)
        self._output.points_ended.append(point)

    def order_resolution(self, sequence: int, action: str, token: int) -> None:
        """Have the cell decide about a number that stays open; `action` is `skip` or `retry`."""
        self._output.proposals.append(encode_entry(Resolve(sequence, action, token)))

    def order_activation(self, domain: DomainId) -> None:
        """Have a passive domain become active, as the operator wishes."""
        self._output.proposals.append(encode_entry(Promote(domain, self.cell.sequence)))

    def order_retirement(self, domain: DomainId, reason: str) -> None:
        """Have a domain given up, as the operator wishes."""
        kind = Retire if is_reviving(self.cell) else Stopped
        self._output.proposals.append(encode_entry(kind(domain, reason, self.cell.sequence)))

    def on_disk_deleted(self, domain: DomainId) -> None:
        """The disk of a retired domain is gone; if an operator has forced that, no log is kept for it any more."""
        self.deletion.on_deleted(domain)
        if domain in self.cell.revival.ended:
            self._output.proposals.append(encode_entry(Stopped(domain, "its disk is deleted", self.cell.sequence)))

    def order_recovery(self, kind: str, token: int) -> None:
        """Have every server renew its domains, as the operator wishes."""
        self.recovery.order(kind, token, self._output)

    def order_roll_out(self, images: Mapping[int, str], token: int) -> None:
        """Have servers change to other images, as the operator wishes."""
        self.rolling.order(images, token, self._output)

    def halt_roll_out(self, reason: str) -> None:
        """Have the roll-out that is under way go back, as the operator wishes."""
        self.rolling.halt(reason, self._output)

    def order_checkpoint(self, token: int) -> None:
        """Have every domain give its state at one agreed position."""
        self._output.proposals.append(encode_entry(RecoveryPoint("checkpoint", self.cell.sequence, token)))

    def order_export(self, token: int) -> None:
        """Have the agreed state at one position given to this server; `CoreOutput.export` is what comes of it."""
        self.export.order(token, self._output)

    def on_export_frame(self, frame: Pong | StateSet) -> None:
        """The file to which a state is exported took a part in, or is whole."""
        self.export.on_frame(frame, self._output)

    def abort_export(self, token: int) -> None:
        """Nobody waits for an export any more, which may have ended."""
        self.export.abort(token, self._output)

    def _close_points(self, points: Sequence[int]) -> None:
        # Others may have ended one of which a digest was lost on its way to this server.
        for point in (point for point in points if point == self.cell.open_point):
            digests = sorted((self.board.digests(point) or {}).items())
            self._output.proposals.append(encode_entry(PointClosed(point, [(str(d), digest) for d, digest in digests])))

    # -- domains -----------------------------------------------------------------------------------------------

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        """A local domain's wrapper said Hello."""
        if self.feeds[domain].power is Power.GONE:
            return  # its end was noticed first
        try:
            # While the log is still being read, nobody knows how far it goes.
            delivered = None if self.membership.is_coming_back else self.cell.sequence
            self.feeds[domain].is_blocking = not hello.is_snapshot_concurrent
            self.rest.is_blocking |= not hello.is_snapshot_concurrent
            self.feeds[domain].on_linked(hello.cursor, delivered)
        except FeedMisuse as misuse:
            self._on_misuse(domain, str(misuse))
            return
        self.feeds[domain].state_format = hello.state_format
        if 0 < hello.state_format < self.cell.roll_outs.state_format:
            # No misbehaviour: its boot began when its image was still the right one.
            format_text = f"format {hello.state_format} at most, those of this cell are in "
            reason = f"gives states in {format_text}{self.cell.roll_outs.state_format}"
            self.on_domain_gone(domain, reason, is_final=True)
            return
        self._event("domain_ready", domain=domain, image=hello.image, service=hello.service, cursor=hello.cursor)
        if self.standing is MemberState.RESTARTING:
            self.restart.on_linked(domain, hello.cursor, self._output)
        self.repair.on_linked(domain, self.voter.now_ms, self._output)
        self._needs_pump = True

    def note_image(self, domain: DomainId, image: str) -> None:
        """A local domain is booted from `image`; without one it is run by a command."""
        if image:
            self.booting.images[domain] = image

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper], now_ms: int) -> None:
        """A local domain answered."""
        self.voter.now_ms = now_ms
        if self.feeds[domain].power is Power.GONE:
            return  # it was still sending when its end was noticed
        misuse = self.answers.take(domain, frames, self._output)
        self._close_points(self.answers.take_completed_points())
        if misuse is not None:
            self._on_misuse(domain, misuse)
        self._needs_pump = True

    def _on_misuse(self, domain: DomainId, reason: str) -> None:
        self._event("domain_misbehaved", domain=domain, reason=reason)
        self.on_domain_gone(domain, reason, is_final=not reason.startswith(WRAPPER_FAILED))

    def on_domain_gone(self, domain: DomainId, reason: str, *, is_final: bool = False) -> None:
        """The hypervisor reports a local domain stopped, or its link ended: this server knows, no vote is needed.

        `is_final`: it has not merely ended, and is never booted again.
        """
        feed = self.feeds.get(domain)
        if feed is None or feed.power is Power.GONE:
            return
        executing = feed.executing[0] if feed.executing else 0
        # A wrapper that gives up sends its earlier answers first; one that is killed may take them along.
        through = feed.executing[-1] if executing and not reason.startswith(WRAPPER_FAILED) else executing
        feed.on_gone()
        self._event("domain_gone", domain=domain, reason=reason, executing=executing)
        is_known = domain in self.cell.domains
        if self.standing is MemberState.RESTARTING:
            self.restart.on_lost(domain, reason, self.voter.now_ms, is_final=is_final)
        elif is_known or self.repair.has_announced(domain):
            final = Stopped(domain, reason, self.cell.sequence, executing)
            entry = final if is_final else end_entry(self.cell, domain, reason, executing, through)
            self._output.proposals.append(encode_entry(entry))
        if not is_known:
            # Booted, and not told of to the cell yet.
            self._output.power.append((domain, PowerAction.DESTROY))
        self.repair.on_gone(domain, reason, self.voter.now_ms, self._output)

    def on_host_load(self, slowdown: float, cpu_s: Mapping[DomainId, float], now_ms: int) -> None:
        """This host's load per processor and the processor time of its domains were measured."""
        self.faults.overload.on_measured(slowdown, cpu_s, now_ms, self._output)

    def on_boot_failed(self, domain: DomainId, reason: str) -> None:
        """A fresh domain could not be booted."""
        self.on_domain_gone(domain, f"it could not be booted: {reason}")

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """The hypervisor did what was asked."""
        feed = self.feeds.get(domain)
        if feed is None:
            return
        if action is PowerAction.DESTROY:
            self.deletion.on_destroyed(self.feeds.pop(domain))
            self.answers.forget(domain)
        elif feed.power is not Power.GONE and action in (PowerAction.SUSPEND, PowerAction.RESUME):
            feed.power = Power.SUSPENDED if action is PowerAction.SUSPEND else Power.RUNNING
            if action is PowerAction.RESUME and (feed.is_alert or feed.role is Role.ACTIVE):
                self._event("sleeper_awake", domain=domain)
        self._needs_pump = True

    # -- peers -------------------------------------------------------------------------------------------------

    def on_peer_message(self, server: int, message: ManagerMessage, now_ms: int) -> None:
        """A message of a peer's manager (agreement's go to the node)."""
        self.voter.now_ms = now_ms
        match message:
            case Position(stable=stable):
                if self.membership.follows(server):
                    self.catch_up.on_position(server, stable, now_ms)
            case Votes(domain=domain, sequences=sequences, digests=digests):
                self.voter.record_votes(DomainId(domain), sequences, digests)
            case StableNotice():
                self._on_notice(server, message)
            case FetchResult():
                self.values.answer(server, message, self._output)
            case Result() if self.settling is not None:
                self.settling.record_result(message)
            case Result():
                self.values.take(message, self.voter)
            case ResultPart():
                if (result := self.transfer.on_part(server, message, self._output)) is not None:
                    self.on_peer_message(server, result, now_ms)
            case ResultReceived():
                self.transfer.on_received(server, message, now_ms, self._output)
            case StateDigests(domain=domain, point=point, is_complete=is_complete, content_digest=content_digest):
                if is_complete and self.board.report(DomainId(domain), point, content_digest):
                    self._close_points([point])
                self.answers.note_state(message)
                self.repair.on_state_digests(message, self._output)
                self.export.on_state_digests(message, self._output)
            case FetchPart(point=point, domain=domain, index=index):
                self._output.parts_wanted.append(PartWanted(point, DomainId(domain), index, server))
            case Part():
                self.on_part(message)
            case StatusMessage(standing=standing, delivered=delivered):
                self.membership.on_status_message(server, MemberState(standing), delivered, self._output)
            case Returned():
                self.restart.lost.note_peer(server, message)
            case Overloaded():
                self.faults.overload.on_report(server, now_ms)
            case Relay(payload=payload):
                if self.membership.is_learning(server):
                    self._output.proposals.append(payload)
        self._needs_pump = True

    def on_part(self, part: Part) -> None:
        """A part that this server asked for, of its own disk or of a peer's."""
        self.repair.on_part(part, self._output)
        self.export.on_part(part, self._output)

    def _on_notice(self, server: int, notice: StableNotice) -> None:
        width = len(notice.digests) // (len(notice.sequences) or 1)
        for index, sequence in enumerate(notice.sequences):
            self.voter.record_notice(sequence, notice.digests[width * index : width * (index + 1)])
        if notice.sequences and max(notice.sequences) <= self.buffer.prefix:
            # The peer does not know how far this server is: the message that said so was lost.
            self._output.sends.append((server, self.position))

    @property
    def position(self) -> Position:
        """How far this server is, for its peers."""
        return Position(self.cell.sequence, self.buffer.prefix)

    # -- what this server and its peers are to the cell --------------------------------------------------------

    @property
    def standing(self) -> MemberState:
        """What this server is to the cell."""
        return self.membership.standing

    def _on_cell_restarted(self, effect: CellRestarted) -> None:
        if self.settling is not None:
            self.settling.on_restarted()
        if self.membership.on_cell_restarted(effect, self._output):
            self.rebooting.has_helped = False
            self._give_up_what_cannot_be_fed()
            self.voter.advance_prefix()
            self.voter.recount()
            self.membership.maybe_leave(self._output)

    def _give_up_what_cannot_be_fed(self) -> None:
        for feed in list(self.feeds.values()):
            if self.restart.is_beyond_the_log(feed) and feed.power is not Power.GONE:
                self._on_misuse(feed.domain, f"came back with cursor {feed.cursor}, beyond the end of the order")
        for domain in self.restart.lacking():
            self.on_domain_gone(domain, "its disk lacks numbers that the log here does not hold", is_final=True)

    def install_snapshot(self, sequence: int, state: CellState) -> None:
        """A learner goes on from a peer's cell state after `sequence`.

        Raises:
            ProgramTooOld: it is of a version that this server may not speak.
        """
        self._require_known_version("the cell state of a peer", state.version)
        assert self.standing is MemberState.LEARNING, "the domains of a server that serves would miss what was skipped"
        assert state.sequence == sequence, f"the snapshot after {sequence} is one after {state.sequence}"
        self.cell.load(state)  # in any case: what is delivered until this process ends follows it
        self.cell.partials.use_buffers(self.transfer.new_buffer)
        self.requests.restart_at(sequence + 1)
        self.buffer.restart_at(sequence)
        self.voter.restart_after(sequence)
        self.repair.on_skipped(self._output)
        self.values.on_roles_changed()

    def on_peer_down(self, server: int) -> None:
        """A link to a peer broke."""
        self.membership.on_peer_down(server)
        self.transfer.forget(server)
        if not self.membership.follows(server):
            self.catch_up.forget(server)  # it will never say how far it is

    def on_peer_up(self, server: int) -> None:
        """A link to a peer is new: what was in flight may be lost."""
        self.membership.send_status(server, self._output)
        self.catch_up.resend(server, self.requests, self.feeds, self._output)
        self._output.sends.extend((server, report) for report in self.answers.state_reports(self.cell.open_point))

    # -- what voting finds -------------------------------------------------------------------------------------

    def _on_complete(self, record: RequestRecord) -> None:
        assert record.stable_digest is not None
        for feed in self.feeds.values():
            if feed.answers.byte_count:
                feed.answers.settle(record.sequence)
        self.rebooting.has_helped = True
        self._needs_look |= record.deadly_at > 0  # the next one may wait for a survivor too
        if record.stalled_ms is not None:
            self._event("stall_ended", sequence=record.sequence, ms=self.voter.now_ms - record.stalled_ms)
        if record.is_skipped:
            self.admission.on_skipped(self._output, record)
            return
        reply, update = record.values[record.stable_digest]
        if update:
            self.recovery.on_update()
        if record.failure is not None:
            self.admission.on_failed(self._output, record, record.failure)
            return
        self.admission.on_stable(self._output, record, reply)
        if self.settling is None or not update:  # else every server has it from the log
            self.values.push(record, self._output)

    def _on_finding(self, finding: Contradiction | Verdict) -> None:
        subject = finding.domain if isinstance(finding, Contradiction) else finding.kind
        key = (subject, finding.sequence)
        # Votes that diverge again after a round need the next one at once, though nothing new is to be told.
        self._needs_look |= isinstance(finding, Verdict)
        if key in self.findings:
            return
        if isinstance(finding, Contradiction):
            self.faults.on_contradiction(finding, self._output)
        elif finding.kind == "short":
            return
        self.findings[key] = finding
        if len(self.findings) > FINDINGS_KEPT:
            del self.findings[next(iter(self.findings))]
        name = "vote_contradicts" if isinstance(finding, Contradiction) else f"vote_{finding.kind}"
        self._event(name, **{k: v for k, v in finding._asdict().items() if k != "kind"})

    def _on_lag(self, domain: DomainId, lag_ms: int) -> None:
        now_ms = self.voter.now_ms
        if self.rest.is_blocking:  # called for every request: nothing else is
            lag_ms = self.rest.lag_of(lag_ms, now_ms)
        self.faults.clock.note_lag(domain, lag_ms, now_ms)

    # -- time --------------------------------------------------------------------------------------------------

    def next_due_ms(self) -> int | None:
        """Return when `on_timer` has something to do that cannot wait for the next tick; None: nothing."""
        return self.faults.next_due_ms(self.voter.now_ms)

    def on_timer(self, now_ms: int) -> None:
        """A tick; every 20 to 100 ms, and at `next_due_ms`."""
        self.voter.now_ms = now_ms
        self._needs_pump = True
        self.gate.retry(self._output)
        self.fragmenting.retry()
        self.transfer.on_timer(now_ms, self._output)
        self.membership.maybe_ask(now_ms, self._output)
        if self.membership.is_coming_back:
            self.membership.look_around(now_ms, self._output)
            return
        if now_ms >= self._sync_at_ms:
            self._sync_at_ms = now_ms + self.settings.sync_ms
            for feed in self.feeds.values():
                feed.request_sync()
        if now_ms >= self._progress_at_ms:
            self._progress_at_ms = now_ms + self.settings.progress_ms
            self.retention.drop()
            report = None if self._has_unordered_end() else self.retention.report()
            if report is not None:
                self._output.proposals.append(encode_entry(report))
            self._output.broadcasts.extend(self.answers.repeated_reports(self.cell.open_point))
        self.catch_up.on_timer(now_ms, self.requests, self.buffer, self.feeds, self._output)
        self.values.on_timer(now_ms, self.voter, self._output)
        if self.standing is MemberState.SERVING:
            self.faults.on_timer(now_ms, self._output)
            if self.settings.resolves_held:
                self.auto_resolving.on_timer(now_ms, self.rebooting.failed_count, self._output)
            self.recovery.on_timer(now_ms, self._output)
            self.rolling.on_timer(now_ms, self._output)
            self.export.on_timer(now_ms, self._output)
            self.laggards.on_timer(now_ms, self.retention.stable_request, self._output)
        self.answers.tell_states(self._output)
        self.repair.on_timer(now_ms, self._output)
        self.membership.on_timer(now_ms, self._output)
        for domain, reason in self.watch.on_timer(now_ms, self.faults.clock.limit_ms, self._output):
            self.on_domain_gone(domain, reason)
        self._maybe_give_up_laggard()
        self._needs_pump = True

    def _has_unordered_end(self) -> bool:
        """Whether a report could overtake the end of a local domain, and have the log cut above its disk."""
        gone = (feed.domain for feed in self.feeds.values() if feed.power is Power.GONE)
        return is_reviving(self.cell) and any(map(self.cell.is_present, gone))

    def _maybe_give_up_laggard(self) -> None:
        domain = self.retention.lagging_replica(self.settings.buffer_entries_max, self.settings.buffer_bytes_max)
        # A restart of a best-effort cell refills the buffer from the log.  These domains may hold the only state.
        if domain is not None and (self.settling is None or self.feeds[domain].confirmed >= self.cell.restarted_at):
            held = self.retention.held
            self._event("limit_reached", limit="buffer", detail=f"{domain} holds up {held.entries} {held.kind}")
            self.on_domain_gone(domain, f"it takes no {held.kind}: {held.entries} wait for it")

    # -- output ------------------------------------------------------------------------------------------------

    def take_output(self) -> CoreOutput:
        """Return everything to be done since the last call."""
        if self.settling is not None and self._needs_pump:
            self.settling.advance(self.feeds, self._output, is_serving=self.standing is MemberState.SERVING)
        if self._needs_look:
            self._needs_look = False
            self.faults.look(self.voter.now_ms, self._output)
        if self._needs_pump:
            self._needs_pump = False
            self._pump()
        output = self._output
        self.answers.flush_votes(output)
        self._output = CoreOutput()
        if self.rebooting.paused_ms is not None:
            output.replies.clear()
        version = self.cell.version
        # Several times per request: nothing is called that has nothing to do.
        newest_tag = NEWEST_TAG_OF_VERSION[version]
        for payload in output.proposals:
            assert payload[TAG_BYTE] <= newest_tag, f"an entry is too new for version {version}"
        if self.raising.common > version and self.standing is MemberState.SERVING:
            self.raising.maybe_raise(self.voter.now_ms, output)
        self.membership.relay(output)
        if output.proposals or output.large_proposals or self.fragmenting.queue:
            output.proposals = self.fragmenting.route(output.proposals, output.large_proposals)
        if output.sends and version >= FRAGMENTS_SINCE:
            self.transfer.divert(self.voter.now_ms, output)
        return output

    def _pump(self) -> None:
        if self.membership.is_coming_back:
            return  # from which number on a domain executes for itself is known when all are back
        for feed in list(self.feeds.values()):
            self.answers.pump(feed, self.buffer, self._output)
            action = feed.plan_power(self.buffer)
            if action is not None:
                self._output.power.append((feed.domain, action))

    def _event(self, kind: str, **data: object) -> None:
        self._output.events.append(NamedEvent(kind, data))
