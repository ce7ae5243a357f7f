"""Builds the components of one replica manager, and connects them to each other and to the results of voting."""

from replica_manager.core.admission.admission import Admission
from replica_manager.core.admission.gate import GateSettings, IntakeGate, LargeRequests
from replica_manager.core.cell.entries import CellEntry, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import REBUILD
from replica_manager.core.clean_disks.upkeep import CleanDisks
from replica_manager.core.domain_answers import DomainAnswers
from replica_manager.core.execution.backlog import Backlog
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.retention import Retention
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.fault_handling import FaultHandling
from replica_manager.core.faults.resolution import AutoResolver, Resolver
from replica_manager.core.faults.state_rest import StateRest
from replica_manager.core.faults.watch import DomainWatch
from replica_manager.core.fragmentation import Fragmenter
from replica_manager.core.membership.cell_restart import CellRestart, RebootMonitor
from replica_manager.core.membership.lag_monitor import LagMonitor
from replica_manager.core.membership.membership import Membership
from replica_manager.core.membership.version_upgrade import VersionUpgrade
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.reads.execution import ReadExecution
from replica_manager.core.reads.origin import ReadOrigin
from replica_manager.core.recovery.deletion import DeletionRule
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.core.recovery.proactive_recovery import ProactiveRecovery
from replica_manager.core.recovery.repair import Booting, Repair
from replica_manager.core.recovery.resumption import Resumption
from replica_manager.core.recovery.rollout import RollOutDriver
from replica_manager.core.recovery.scrub import Scrub
from replica_manager.core.settings import CoreHooks, CoreSettings
from replica_manager.core.transfer.checkpoint_board import CheckpointBoard
from replica_manager.core.transfer.export import Export
from replica_manager.core.transfer.results import ResultTransfer
from replica_manager.core.voting.catch_up import CatchUp
from replica_manager.core.voting.settling_voter import SettlingVoter
from replica_manager.core.voting.ties import Ties
from replica_manager.core.voting.value_exchange import ValueExchange
from replica_manager.core.voting.voter import Contradiction, Verdict, Voter
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Position
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import require_known

LAG_FACTOR = 2
"""Intake refuses requests once this multiple of the lag limit is retained for a lagging server.

The server is normally evicted at the limit itself, so this applies only when it could not be evicted.
"""
FINDINGS_KEPT = 10_000
"""How many contradictions and undecided votes an operator can query. Older ones are only in the event log."""


class Components:
    """The state of one replica manager, which the handlers share.

    Every component receives its hooks as constructor arguments. A hook that needs a component that is built later is a
    lambda, and is not called before the constructor has returned.
    """

    def __init__(
        self,
        settings: CoreSettings,
        hooks: CoreHooks,
        now_ms: int,
        member_state: MemberState,
        cell: CellState | None,
        run_id: int,
    ) -> None:
        """Build all components. `ManagerCore` describes the arguments."""
        self.settings = settings
        server = settings.server
        mode = settings.mode
        self.cell = cell = cell or CellState(
            mode.f, settings.client_table_entries_max, settings.clock_start_us, mode.name, mode.determinism
        )
        assert cell.mode == mode, f"this cell is one of {cell.mode}, not of {mode}"
        self.require_known_version("the cell state on the disk", cell.version)
        cell.partials.use_buffers(hooks.new_buffer)
        self.output = CoreOutput()
        """The work collected since the last `take_output`, which replaces this object."""

        # Execution and voting.
        self.requests = requests = RequestLog()
        requests.restart_at(cell.sequence + 1)
        self.buffer = buffer = UpdateBuffer(cell.sequence, hooks.update_store, hooks.before_skip)
        first_domains = cell.domains_of(server) if member_state is MemberState.SERVING else ()
        self.feeds = feeds = {record.domain: self._make_feed(record.domain, record.role) for record in first_domains}
        votes = VoteHandler(self)
        callbacks = (votes.on_complete, votes.on_finding, votes.on_lag, votes.on_value_missing, hooks.on_prefix)
        voting = (cell, requests, buffer, *callbacks)
        self.settling = SettlingVoter(server, settings.disputes, now_ms, *voting) if mode.is_best_effort else None
        """The voter, if the cell uses best-effort determinism; otherwise None."""
        self.voter = self.settling or Voter(*voting)
        self.ties = Ties(server, cell, requests, self.voter)
        resend_timeout_ms = settings.stall_start_ms // 2
        self.catch_up = CatchUp(resend_timeout_ms, is_helping=mode.is_voting)
        self.transfer = ResultTransfer(settings.fragments, requests, run_id, hooks.new_buffer)
        self.backlog = Backlog(settings.backlog, cell, buffer, hooks.backlog_store, self.emit)
        self.retention = Retention(
            cell,
            requests,
            buffer,
            feeds,
            self.voter.evidence,
            kept_bytes_max=settings.lag.bytes_max,
            records_kept=settings.records_kept,
            followers_stable=self._followers_stable,
            is_whole_log_needed=lambda: self.membership.is_coming_back,
            before_drop=self.backlog.follow,
        )

        # Admission.
        self.admission = Admission(
            cell, settings.client_table_entries_max, settings.request_bytes_max, settings.fragments.request_bytes_max
        )
        self.fragmenter = Fragmenter(server, run_id, settings.fragments, cell)
        bounds = GateSettings(
            settings.open_requests_max,
            settings.waiting_bytes_max,
            LAG_FACTOR * settings.lag.requests_max,
            LAG_FACTOR * settings.lag.bytes_max,
            settings.buffer_entries_max,
            settings.buffer_bytes_max,
        )
        large = LargeRequests(self.admission, self.fragmenter, settings.spool_bytes_max)
        self.gate = IntakeGate(bounds, self.admission, requests, buffer, large)

        # Fault handling.
        self.rest = StateRest(settings.watch.state_timeout_ms)
        self.faults = FaultHandling(server, settings.faults, cell, requests, buffer, feeds, self.voter, self.rest)
        self.watch = DomainWatch(settings.watch, cell, requests, feeds, self.faults.overload)
        self.resolver = Resolver(server, cell, requests, feeds, self.voter)
        self.auto_resolver = AutoResolver(server, cell, requests, buffer, self.resolver)

        # Snapshots and fresh domains.
        self.board = CheckpointBoard()
        self.export = Export(server, settings.repair, cell, buffer)
        self.need = FreshNeed(server, settings.repair, cell, feeds, buffer)
        rebuild = Export(server, settings.repair, cell, buffer, REBUILD)
        self.exports = (self.export, rebuild)
        self.clean_disks = CleanDisks(server, settings.clean_disks, cell, buffer, self.need, rebuild, self.emit)
        self.booting = Booting(server, settings.repair, cell, feeds, self.need, self.clean_disks.choose)
        self.repair = Repair(server, settings.repair, cell, feeds, buffer, self.need, self.booting)
        self.resumption = Resumption(
            server,
            settings.repair,
            cell,
            feeds,
            buffer,
            self.need,
            self.booting,
            has_own_disk=lambda domain: self.backlog.is_enabled and hooks.has_own_disk(domain),
            new_buffer=hooks.new_buffer,
        )
        self.recovery = ProactiveRecovery(server, settings.recovery, cell, feeds, now_ms)
        dissenters = () if self.settling is None else self.settling.disputes.dissents
        self.roll_out = RollOutDriver(
            server,
            settings.recovery.proving_votes,
            cell,
            feeds,
            requests,
            buffer,
            self.booting.images,
            dissenters,
            has_second_image=settings.has_second_image,
        )
        self.scrub: Scrub = Scrub(
            server,
            cell,
            feeds,
            buffer,
            is_serving=lambda: self.membership.member_state is MemberState.SERVING,
            propose=self.propose,
            emit=self.emit,
        )
        self.deletion = DeletionRule(cell, feeds, lambda: self.membership.is_current, self.resumption.needs_disk)

        # Membership and restart.
        self.restart = CellRestart(
            server, cell, feeds, requests, buffer, self._make_feed, run_id, settings.witness_count > 0
        )
        self.reboot = RebootMonitor(
            server,
            settings.faults.stall_max_ms,
            cell,
            requests,
            buffer,
            self.restart,
            lacks_donors=lambda: self.repair.lacks_donors,
            is_repairing=lambda: self.need.fresh is not None,
        )
        self.membership: Membership = Membership(
            server,
            member_state,
            settings.repair.timeout_ms,
            cell,
            self.need,
            self.restart,
            self.reboot,
            incarnation=hooks.incarnation,
            on_learners=lambda: self.values.on_roles_changed(),
        )
        self.values = ValueExchange(server, cell, requests, feeds, self.membership.learners, resend_timeout_ms)
        self.lag_monitor = LagMonitor(server, settings.lag, cell, requests)
        self.upgrade = VersionUpgrade(server, settings.witness_count, settings.newest_version, cell, run_id)

        # Unordered reads, and the frames of the local domains.
        self.reads = ReadOrigin(
            server,
            cell,
            buffer,
            self.admission,
            self.gate,
            self.faults.clock,
            make_execution=lambda on_own_vote: ReadExecution(
                server,
                cell,
                feeds,
                settings.read_holds,
                is_serving=lambda: self.membership.member_state is MemberState.SERVING,
                is_from_the_future=hooks.is_from_the_future,
                on_own_vote=on_own_vote,
            ),
            frontier=hooks.frontier,
            output=lambda: self.output,
        )
        self.read_execution = self.reads.execution
        self.answers = DomainAnswers(
            cell,
            feeds,
            requests,
            self.voter,
            self.board,
            self.repair,
            self.exports,
            self.rest,
            self.clean_disks.note_size,
            self.faults.clock.note_work,
            self.read_execution if settings.asks_for_reads else None,
        )

        self.findings: dict[tuple[str, int], Contradiction | Verdict] = {}
        """Recent contradictions and undecided votes, by domain (or kind of verdict) and sequence number."""
        self.needs_pump = False
        """Whether the next `take_output` must check the feeds for frames to send."""
        self.has_new_reads = False
        """Whether it must check at least the feeds that have reads to send."""
        self.needs_look = False
        """Whether the next `take_output` must check for a stalled vote instead of waiting for the timer."""
        self.changed_ms = now_ms
        """When `emit` last reported a change, such as one of roles, members or domains."""
        self.now_ms = self.voter.now_ms
        """Monotonic time of the most recent input that carried one."""

    def _followers_stable(self) -> dict[int, int]:
        followers = {*self.cell.live_servers, *self.membership.learners}
        return {server: self.catch_up.stable_of(server) for server in followers if server != self.settings.server}

    def _make_feed(self, domain: DomainId, role: Role) -> Feed:
        settings = self.settings
        first_refresh = settings.feed.first_refresh_updates(settings.server, settings.mode.server_count)
        kind = TentativeFeed if settings.mode.is_best_effort else Feed
        return kind(domain, role, settings.feed, first_refresh)

    def require_known_version(self, what: str, version: int) -> None:
        """Raise `ProgramTooOld` if `what` has a higher protocol version than this server may use."""
        require_known(what, version, self.settings.newest_version)

    def propose(self, entry: CellEntry) -> None:
        """Propose an entry for the agreed log."""
        self.output.proposals.append(encode_entry(entry))

    def emit(self, kind: str, **data: object) -> None:
        """Add an event to the event log."""
        self.changed_ms = self.now_ms
        self.output.events.append(NamedEvent(kind, data))

    @property
    def position(self) -> Position:
        """The last delivered position and the stable prefix of this server, as it reports them to its peers."""
        return Position(self.cell.sequence, self.buffer.prefix)


class VoteHandler:
    """Acts on the results of voting: answers clients, and reports the votes that reveal a fault."""

    def __init__(self, core: Components) -> None:
        self._core = core

    def on_complete(self, record: RequestRecord) -> None:
        """Answer the client of a stable request, and send the value to servers that lack it."""
        core = self._core
        assert record.stable_digest is not None
        for feed in core.feeds.values():
            if feed.answers.byte_count:
                feed.answers.settle(record.sequence)
        core.reboot.has_helped = True
        core.needs_look |= record.deadly_at > 0  # the next request may also be waiting for a surviving domain
        if record.stalled_ms is not None:
            core.emit("stall_ended", sequence=record.sequence, ms=core.now_ms - record.stalled_ms)
        if core.reads.disputes:
            core.reads.on_stable(record, core.output)
        if record.is_skipped:
            core.admission.on_skipped(core.output, record)
            return
        reply, update = record.values[record.stable_digest]
        if update:
            core.recovery.on_update()
            core.clean_disks.on_update(len(update))
        if record.failure is not None:
            core.admission.on_failed(core.output, record, record.failure)
            return
        core.admission.on_stable(core.output, record, reply)
        if core.settling is None or not update:  # a settled write reaches every server through the log
            core.values.push(record, core.output)

    def on_value_missing(self, record: RequestRecord) -> None:
        """Ask a peer for the value of a stable request."""
        self._core.values.maybe_ask(record, self._core.output)

    def on_finding(self, finding: Contradiction | Verdict) -> None:
        """Log a finding once, and pass a contradiction on to fault handling."""
        core = self._core
        subject = finding.domain if isinstance(finding, Contradiction) else finding.kind
        key = (subject, finding.sequence)
        # If votes diverge again after a round, the next round must start at once, even though the finding is not new.
        core.needs_look |= isinstance(finding, Verdict)
        if key in core.findings:
            return
        if isinstance(finding, Contradiction):
            core.faults.on_contradiction(finding, core.output)
        elif finding.kind == "short":
            return
        core.findings[key] = finding
        if len(core.findings) > FINDINGS_KEPT:
            del core.findings[next(iter(core.findings))]
        name = "vote_contradicts" if isinstance(finding, Contradiction) else f"vote_{finding.kind}"
        core.emit(name, **{k: v for k, v in finding._asdict().items() if k != "kind"})

    def on_lag(self, domain: DomainId, lag_ms: int) -> None:
        """Report the lag of a vote to the stall clock, without the time that a blocking snapshot took."""
        core = self._core
        if core.rest.is_blocking:  # checked here to save a call for every request
            lag_ms = core.rest.lag_of(lag_ms, core.now_ms)
        core.faults.clock.note_lag(domain, lag_ms, core.now_ms)
