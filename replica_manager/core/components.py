"""Builds the components of one replica manager and connects them to each other."""

from typing import Protocol

from replica_manager.core.admission.admission import Admission
from replica_manager.core.admission.gate import GateSettings, IntakeGate, LargeRequests
from replica_manager.core.cell.entries import CellEntry, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.domain_answers import DomainAnswers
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
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.core.reads.execution import ReadExecution
from replica_manager.core.reads.origin import ReadOrigin
from replica_manager.core.recovery.deletion import DeletionRule
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.core.recovery.proactive_recovery import ProactiveRecovery
from replica_manager.core.recovery.repair import Booting, Repair
from replica_manager.core.recovery.rollout import RollOutDriver
from replica_manager.core.settings import CoreSettings
from replica_manager.core.transfer.checkpoint_board import CheckpointBoard
from replica_manager.core.transfer.export import Export
from replica_manager.core.transfer.results import ResultTransfer
from replica_manager.core.voting.catch_up import CatchUp
from replica_manager.core.voting.settling_voter import SettlingVoter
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


class VoteListener(Protocol):
    """Receives the results of voting."""

    def on_complete(self, record: RequestRecord) -> None:
        """A request is stable, and its value is available on this server."""

    def on_finding(self, finding: Contradiction | Verdict) -> None:
        """A vote contradicts the stable one, or the votes so far cannot decide a request."""

    def on_lag(self, domain: DomainId, lag_ms: int) -> None:
        """A domain voted `lag_ms` after the first vote on the same request."""


class Components:
    """The state of one replica manager, which the handlers share.

    Handlers look a component up here each time they use it, so a test can replace one after construction.
    """

    def __init__(
        self,
        settings: CoreSettings,
        now_ms: int,
        member_state: MemberState,
        cell: CellState | None,
        run_id: int,
        votes: VoteListener,
    ) -> None:
        """Build all components. `ManagerCore` describes the arguments; the voter reports to `votes`."""
        self.settings = settings
        mode = settings.mode
        self.cell = cell or CellState(
            mode.f, settings.client_table_entries_max, settings.clock_start_us, mode.name, mode.determinism
        )
        assert self.cell.mode == mode, f"this cell is one of {self.cell.mode}, not of {mode}"
        self.require_known_version("the cell state on the disk", self.cell.version)
        self.upgrade = VersionUpgrade(settings.server, settings.witness_count, settings.newest_version, self.cell)
        self.requests = RequestLog()
        self.requests.restart_at(self.cell.sequence + 1)
        self.buffer = UpdateBuffer(self.cell.sequence)
        self.output = CoreOutput()
        """The work collected since the last `take_output`, which replaces this object."""
        voting = (self.cell, self.requests, self.buffer, votes.on_complete, votes.on_finding, votes.on_lag)
        self.settling = SettlingVoter(settings.server, settings.disputes, *voting) if mode.is_best_effort else None
        """The voter, if the cell uses best-effort determinism; otherwise None."""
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
        self.fragmenter = Fragmenter(settings.server, run_id, settings.fragments, self.cell)
        self.transfer = ResultTransfer(settings.fragments, self.requests, run_id)
        self.admission.small_bytes_max = settings.fragments.request_bytes_max
        large = LargeRequests(self.cell, self.admission, self.fragmenter, settings.spool_bytes_max)
        self.gate = IntakeGate(bounds, self.admission, self.requests, self.buffer, large)
        resend_timeout_ms = settings.stall_start_ms // 2
        self.catch_up = CatchUp(resend_timeout_ms, is_helping=mode.is_voting)
        self.board = CheckpointBoard()
        is_new = member_state is MemberState.SERVING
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
            settings.server, self.cell, self.feeds, self.requests, self.buffer, self._make_feed, run_id
        )
        self.recovery = ProactiveRecovery(settings.server, settings.recovery, self.cell, self.feeds, now_ms)
        self.roll_out = RollOutDriver(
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
            self.roll_out.dissenters = self.settling.disputes.dissents
        stall_max_ms = settings.faults.stall_max_ms
        self.reboot = RebootMonitor(server, stall_max_ms, self.cell, self.requests, self.buffer, self.restart)
        self.reboot.lacks_donors = lambda: self.repair.lacks_donors
        self.reboot.is_repairing = lambda: self.need.fresh is not None
        self.membership = Membership(
            settings.server,
            member_state,
            settings.repair.timeout_ms,
            self.cell,
            self.need,
            self.restart,
            lambda: self.values.on_roles_changed(),
            self.reboot,
        )
        self.deletion = DeletionRule(self.cell, self.feeds, lambda: self.membership.is_current)
        learners = self.membership.learners
        self.resolver = Resolver(settings.server, self.cell, self.requests, self.feeds, self.voter)
        self.auto_resolver = AutoResolver(server, self.cell, self.requests, self.buffer, self.resolver)
        self.read_execution = ReadExecution(
            server, self.cell, self.feeds, lambda: self.membership.member_state is MemberState.SERVING
        )
        clock = self.faults.clock
        self.reads = ReadOrigin(
            server, self.cell, self.buffer, self.admission, self.gate, self.read_execution, clock, lambda: self.output
        )
        self.answers = DomainAnswers(
            self.cell,
            self.feeds,
            self.requests,
            self.voter,
            self.board,
            self.repair,
            self.export,
            self.rest,
            clock.note_work,
            self.read_execution if settings.asks_for_reads else None,
        )
        self.retention = Retention(self.cell, self.requests, self.buffer, self.feeds)
        self.lag_monitor = LagMonitor(settings.server, settings.lag, self.cell, self.requests)
        self.retention.evidence = self.voter.evidence
        self.retention.kept_bytes_max = settings.lag.bytes_max
        self.retention.is_whole_log_needed = lambda: self.membership.is_coming_back
        self.retention.followers_stable = lambda: {
            server: self.catch_up.stable_of(server)
            for server in {*self.cell.live_servers, *learners}
            if server != settings.server
        }
        self.values = ValueExchange(settings.server, self.cell, self.requests, self.feeds, learners, resend_timeout_ms)
        self.voter.on_value_missing = lambda record: self.values.maybe_ask(record, self.output)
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

    def _make_feed(self, domain: DomainId, role: Role) -> Feed:
        settings = self.settings
        first_refresh = settings.feed.refresh_updates_max * (settings.server + 1) // settings.mode.server_count
        kind = TentativeFeed if settings.mode.is_best_effort else Feed
        return kind(domain, role, settings.feed, max(1, first_refresh))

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
