"""The interface of the core: its inputs, its timer, its output and its queries.

Each input is a method call (`submit`, `deliver`, `on_domain_frames`, `on_peer_message`, ...). The resulting work
accumulates in a `CoreOutput` until the caller fetches it with `take_output`. The core does no I/O, and receives time
and random bytes as arguments, so the server (`server.replica`) and the simulator run exactly the same code.

Source: SPARE §4.3.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from agreement.changes import Change, Entry
from agreement.identifiers import MemberId
from exec_wrapper.protocol.wire import FromWrapper, Pong, StateSet, WrapperHello
from replica_manager.core.cell.entries import (
    FRAGMENT_TAG,
    NEWEST_TAG_OF_VERSION,
    TAG_BYTE,
    CellEntry,
    encode_entry,
    raises_version,
)
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.transitions.images import awaits_images
from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.core.components import Components
from replica_manager.core.execution.evidence import Kept
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.execution.request_log import CommandName, RequestRecord
from replica_manager.core.handlers.commands import CommandHandler
from replica_manager.core.handlers.domains import DomainHandler
from replica_manager.core.handlers.entries import EntryHandler
from replica_manager.core.handlers.peers import PeerHandler
from replica_manager.core.health.slow_requests import Running
from replica_manager.core.output import CoreOutput
from replica_manager.core.settings import CoreHooks, CoreSettings
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.image_wait import ImageWait
from replica_manager.core.voting.voter import Contradiction, Verdict
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import ManagerMessage, Part, Position
from replica_manager.protocol.reasons import BOOT_FAILED
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import FLOOR_VERSION

REST_MS = 250
"""The interval of periodic work while nothing is awaited."""
SETTLE_MS = 2_000
"""No tick is skipped for this long after a change, so that the steps that follow from it are not delayed."""


class CoreStatus(NamedTuple):
    """What only this server knows about its progress, for status reports and metrics."""

    stable: int
    """The stable prefix."""
    open_count: int
    """Entries that are delivered and not yet stable."""
    first_explained: int
    """The lowest sequence number that `ManagerCore.explain` knows."""
    buffered_updates: int
    buffered_bytes: int
    buffered_disk_bytes: int
    answered_count: int
    reads_answered: int
    reads_ordered: int
    early_votes_dropped: int
    dispute_counts: Mapping[str, int]
    """By case; empty in a strict cell."""
    is_intake_full: bool
    is_paused: bool
    """Whether this server has stopped answering clients, because the cell is about to restart."""
    awaited_servers: list[int]
    """The other live servers that have not restarted. A restarted server waits for them."""
    last_recovery: dict[str, object] | None
    roll_out_step: str
    proof_votes: int | None
    """The stable votes of the local domain that is proving a new image; None if there is none."""
    export_point: int
    export_parts_agreed: int
    export_time_us: int
    """The service's time at `export_point`."""


class ManagerCore:
    """One server's replica manager without its I/O.

    The caller uses the methods, and may read `settings`, `cell` and `feeds`. Only the core and its tests use `parts`.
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
        """Create the replica manager of one server.

        Args:
            settings: limits and timeouts.
            hooks: what the core needs from its caller.
            now_ms: monotonic time.
            member_state: the member state to start in. `SERVING`: the cell is being bootstrapped, and the local domains
                have not connected yet. `RETURNING`: the server has the persistent state of an earlier process.
                `LEARNING`: the server has no state and joins a running cell.
            cell: the cell state from which the log continues; None for a new cell.
            run_id: identifies this process run; any number that no earlier process of this server has used.

        Raises:
            ProgramTooOld: `cell` has a higher protocol version than this server may use.
        """
        self.parts = parts = Components(settings, hooks, now_ms, member_state, cell, run_id)
        self.settings = settings
        self.cell = parts.cell
        """The replicated state. Only `deliver` and `install_snapshot` change it."""
        self.feeds: Mapping[DomainId, Feed] = parts.feeds
        """What each local domain was sent, and what it has answered."""
        self.scrub = parts.scrub
        """See `protocol.scrubs.Scrubbing`."""
        self.clean_disks = parts.clean_disks
        """The shell reports to it directly, except for the snapshot of a rebuild."""
        self.domain_handler = DomainHandler(parts)
        self.entry_handler = EntryHandler(parts, self.domain_handler)
        self.peer_handler = PeerHandler(parts, self.domain_handler)
        self.command_handler = CommandHandler(parts)
        self._image_wait = ImageWait(parts.cell)
        self._timer_ms = now_ms
        self._awaited: set[object] = set()
        self._progress_at_ms = now_ms + settings.progress_ms
        self._sync_at_ms = now_ms + settings.sync_ms

    def reconfigure(self, settings: CoreSettings) -> None:
        """Continue with these settings. They may differ only in what `config.changes.RELOADED` lists."""
        parts = self.parts
        self.settings = parts.settings = settings
        parts.recovery.reconfigure(settings.recovery)
        parts.clean_disks.settings = settings.clean_disks
        parts.need.reconfigure(settings.repair)
        parts.booting.reconfigure(settings.repair)
        for feed in self.feeds.values():
            feed.reconfigure(settings.feed)

    # -- clients -----------------------------------------------------------------------------------------------

    def open_client(self, sink: ReplySink, token: int, random: bytes) -> None:
        """Propose a new client id. `random` is 16 random bytes."""
        self.parts.gate.open_client(sink, token, random, self.parts.output)

    def submit(self, sink: ReplySink, submission: Submission, now_us: int, random: bytes) -> None:
        """Propose a client request, or try it as a read. `now_us` is the wall clock; `random` is 16 random bytes."""
        parts = self.parts
        if self.settings.has_several_images and awaits_images(self.cell):
            parts.admission.refuse(parts.output, sink, submission, Outcome.UNAVAILABLE)
        elif not (parts.reads.prefixes and parts.reads.maybe_open(sink, submission, now_us, random)):
            if parts.reads.open:
                parts.reads.maybe_hold_writes()
            parts.gate.submit(sink, submission, now_us, random, parts.output)

    # -- agreement ---------------------------------------------------------------------------------------------

    def on_proposal_refused(self, payload: bytes) -> None:
        """Agreement refused a proposal because its queue was full. The entry was definitely not ordered."""
        parts = self.parts
        if payload[TAG_BYTE] == FRAGMENT_TAG:
            parts.fragmenter.on_refused()
        elif not raises_version(payload):
            parts.gate.on_refused(payload, parts.output)
        # `VersionUpgrade` decides again whether to raise the protocol version.

    def expect_replay(self, sequence: int) -> None:
        """Note that this server's stored log is decided through `sequence`. Call this before the first `deliver`."""
        self.parts.membership.replays_through = sequence

    def expect_on_disks(self, sequence: int) -> None:
        """Make a cell restart refuse each local disk that lacks `sequence` (L4)."""
        self.parts.restart.compacted_change = sequence

    def deliver(self, sequence: int, agreed: Entry | Change) -> None:
        """Apply the next entry of the agreed log.

        Raises:
            ProgramTooOld: the entry raises the protocol version above what this server may use. The process must exit.
        """
        self.entry_handler.deliver(sequence, agreed, self.parts.now_ms)

    def install_snapshot(self, sequence: int, state: CellState) -> None:
        """Continue from a peer's cell state at position `sequence`. Only a learner may do this.

        Raises:
            ProgramTooOld: `state` has a higher protocol version than this server may use.
        """
        self.entry_handler.install_snapshot(sequence, state)

    def pause_fragments(self, is_paused: bool) -> None:
        """While paused, start no fragmented entry, so that the cell state can be copied without incomplete entries."""
        self.parts.fragmenter.is_paused = is_paused

    def want_on_disk(self, position: int) -> None:
        """Make the domains sync everything up to `position` soon, so that the log can be compacted."""
        self.parts.buffer.wanted_on_disk = position

    # -- operator commands; a `token` identifies the command in its result -------------------------------------

    def propose(self, entry: CellEntry) -> None:
        """Propose an entry that needs no answer."""
        self.parts.propose(entry)

    def hold_reads(self, activity: str) -> None:
        """Order every request until `release_reads`, because `activity` needs them all in the log."""
        self.parts.read_execution.holds.add(activity)

    def release_reads(self, activity: str) -> None:
        """Undo `hold_reads`."""
        self.parts.read_execution.holds.discard(activity)

    def order_resolution(self, sequence: int, action: str, token: int) -> None:
        """Propose to resolve a request that cannot become stable. `action` is `skip` or `retry`."""
        self.command_handler.resolve(sequence, action, token)

    def order_activation(self, domain: DomainId) -> None:
        """Propose to make a passive domain active."""
        self.command_handler.activate(domain)

    def order_retirement(self, domain: DomainId, reason: str) -> None:
        """Propose to retire a domain."""
        self.command_handler.retire(domain, reason)

    def order_checkpoint(self, token: int) -> None:
        """Propose a checkpoint: every domain sends a snapshot at the same position, and the digests are compared."""
        self.command_handler.checkpoint(token)

    def order_recovery(self, kind: str, token: int) -> None:
        """Propose a proactive recovery of all servers. `kind` is `lightweight` or `resilient`."""
        self.parts.recovery.order(kind, token, self.parts.output)

    def backdate_recovery(self, rested_ms: int) -> None:
        """Count this time from before the server's start towards the interval between proactive recoveries."""
        self.parts.recovery.backdate(rested_ms)

    def unprepared_switch(self, *, plans_restarts: bool) -> DomainId | None:
        """Note whether the service asks for `RESTART_JOB`, and return the fresh domain that waits for it (Z5)."""
        recovery, settling = self.parts.recovery, self.parts.settling
        recovery.prepares_switches = plans_restarts or self.keeps_server
        if settling and self.keeps_server:  # It needs no job, but all domains must have it (J3).
            recovery.awaits_restart = settling.presence.is_restart_due()
            if not settling.presence.lacking():
                recovery.prepared = recovery.unprepared
            return None
        return None if recovery.unprepared == recovery.prepared else recovery.unprepared

    def keep_server(self, *, is_kept: bool) -> None:
        """Note whether the service has a kept server, so that all domains execute every request (J1)."""
        if self.parts.settling is None:
            return
        self.parts.faults.keeps_server = self.parts.need.keeps_server = self.parts.settling.presence.is_kept = is_kept
        self.parts.roll_out.keeps_server = is_kept
        for feed in self.parts.feeds.values():
            feed.remembers_from = (feed.remembers_from or max(self.cell.sequence + 1, feed.cursor)) if is_kept else 0

    @property
    def keeps_server(self) -> bool:
        """Whether the service has a kept server."""
        return self.parts.faults.keeps_server

    @property
    def is_restarting_server(self) -> bool:
        """Whether a local domain is stopping or starting the kept server, and has not used up its time for that."""
        return self.keeps_server and bool(self.parts.watch.starting)

    def without_server(self) -> list[DomainId]:
        """Return the domains that are not known to have the kept server, or are still starting it."""
        if not (self.parts.settling and self.keeps_server):
            return []
        return sorted({*self.parts.settling.presence.lacking(), *self.parts.watch.start_claims()})

    def take_absent(self, now_ms: int) -> list[DomainId]:
        """Return the domains that lack the kept server, if it must be restarted for them now (J3)."""
        settling = self.parts.settling
        return settling.disputes.grant_restart(settling.presence.absent(), now_ms) if settling else []

    def on_server_stopped(self) -> None:
        """Note that the kept server has stopped."""
        if self.parts.settling:
            self.parts.settling.presence.on_stopped()

    def on_switch_prepared(self, fresh: DomainId) -> None:
        """Let the recovery switch to `fresh`, because that job is done."""
        self.parts.recovery.prepared = fresh

    def order_roll_out(self, images: Mapping[int, str], token: int) -> None:
        """Propose a roll-out. `images` maps servers to their new images."""
        self.parts.roll_out.order(images, token, self.parts.output)

    def halt_roll_out(self, reason: str) -> None:
        """Propose to halt the current roll-out and to return to the previous images."""
        self.parts.roll_out.halt(reason, self.parts.output)

    def order_export(self, token: int) -> None:
        """Propose to export the agreed state on this server. The state arrives in `CoreOutput.export`."""
        self.parts.export.order(token, self.parts.output)

    def on_export_frame(self, frame: Pong | StateSet) -> None:
        """The export file has stored a part (`Pong`), or is complete (`StateSet`)."""
        self.parts.export.on_frame(frame, self.parts.output)

    def abort_export(self, token: int) -> None:
        """Abort an export whose result is no longer wanted. It may have ended already."""
        self.parts.export.abort(token, self.parts.output)

    def on_rebuild_frame(self, frame: Pong | StateSet, byte_count: int) -> None:
        """See `CleanDisks.on_frame`."""
        self.clean_disks.on_frame(frame, byte_count, self.parts.output)

    def abort_rebuild(self, reason: str) -> None:
        """The snapshot in `CoreOutput.rebuild` has failed, or cannot be stored."""
        self.clean_disks.on_snapshot_failed(reason, self.parts.output)

    def on_disk_deleted(self, domain: DomainId) -> None:
        """The disk of a retired domain was deleted, possibly by force. The log is no longer kept for it."""
        self.command_handler.on_disk_deleted(domain)

    # -- local domains -----------------------------------------------------------------------------------------

    def note_image(self, domain: DomainId, image: str) -> None:
        """Record which image a local domain boots. `image` is empty for a domain that is started by a command."""
        if image:
            self.parts.booting.images[domain] = image

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        """The wrapper of a local domain has connected and sent its Hello."""
        self.domain_handler.on_linked(domain, hello, self.parts.now_ms)

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper], now_ms: int) -> None:
        """Frames have arrived from a local domain."""
        parts = self.parts
        parts.now_ms = parts.voter.now_ms = parts.reads.now_ms = now_ms
        self.domain_handler.on_frames(domain, frames, now_ms)

    def on_domain_gone(self, domain: DomainId, reason: str, *, is_final: bool = False) -> None:
        """A local domain has stopped, or its link has closed. The server is trusted, so this needs no vote.

        With `is_final`, the domain is never booted again from its disk.
        """
        self.domain_handler.on_gone(domain, reason, self.parts.now_ms, is_final=is_final)

    def on_boot_failed(self, domain: DomainId, reason: str) -> None:
        """A fresh domain could not be booted."""
        self.on_domain_gone(domain, BOOT_FAILED.format(text=reason))

    def on_domain_starting(self, domain: str, is_starting: bool) -> None:
        """A domain claims that it is starting its application, or has finished that."""
        self.parts.watch.on_starting(domain, is_starting)

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """The hypervisor has completed an action from `CoreOutput.power`."""
        self.domain_handler.on_power_done(domain, action)

    def on_host_load(self, slowdown: float, cpu_s: Mapping[DomainId, float], now_ms: int) -> None:
        """Record this host's load per processor, and the CPU seconds that each of its domains has used."""
        self.parts.faults.overload.on_measured(slowdown, cpu_s, now_ms, self.parts.output)

    # -- peers -------------------------------------------------------------------------------------------------

    def on_peer_message(self, server: int, message: ManagerMessage, now_ms: int) -> None:
        """A message has arrived from another replica manager. Agreement messages do not pass through here."""
        parts = self.parts
        parts.now_ms = parts.voter.now_ms = parts.reads.now_ms = now_ms
        self.peer_handler.on_message(server, message, now_ms)

    def on_part(self, part: Part) -> None:
        """A snapshot part that this server requested has arrived, from its own disk or from a peer."""
        self.peer_handler.on_part(part)

    def on_member_version(self, member: MemberId, version: int | None) -> None:
        """Record the protocol version of a new link to a server or witness; None when that link has broken."""
        if version is None:
            self.parts.upgrade.on_down(member)
        else:
            self.parts.upgrade.on_up(member, version)

    def on_peer_down(self, server: int) -> None:
        """The link to a peer has broken."""
        self.peer_handler.on_down(server)

    def on_peer_up(self, server: int) -> None:
        """A link to a peer was established. Messages sent on an earlier link may have been lost."""
        self.peer_handler.on_up(server)

    # -- time --------------------------------------------------------------------------------------------------

    def next_due_ms(self) -> int | None:
        """Return when `on_timer` must run for work that cannot wait for the next tick; None if there is none."""
        return self.parts.faults.next_due_ms(self.parts.now_ms)

    def may_skip_timer(self, now_ms: int) -> bool:
        """Whether this tick may omit `on_timer`, because nothing has been awaited since the previous tick.

        Periodic work is most of the cost of a lightly loaded server.
        """
        parts = self.parts
        parts.reads.now_ms = now_ms
        awaited: set[object] = {parts.reads.oldest_key, *(feed.awaited for feed in self.feeds.values())}
        awaited.discard(None)
        if parts.requests.last > parts.buffer.prefix or parts.admission.waiting_count > parts.admission.reading_count:
            awaited.add(parts.buffer.prefix)
        earlier, self._awaited = self._awaited, awaited
        is_due = now_ms - self._timer_ms >= REST_MS or now_ms - parts.changed_ms < SETTLE_MS
        is_busy = parts.faults.clock.is_running or self.cell.state_point is not None or not earlier.isdisjoint(awaited)
        return not is_due and not is_busy and parts.membership.member_state is MemberState.SERVING

    def on_timer(self, now_ms: int) -> None:
        """Run periodic work. The caller does this every 20 to 100 ms, and at `next_due_ms`."""
        parts = self.parts
        self._timer_ms = now_ms
        parts.now_ms = parts.voter.now_ms = parts.reads.now_ms = now_ms
        parts.needs_pump = True
        parts.gate.retry(parts.output)
        parts.fragmenter.retry()
        parts.reads.on_timer(now_ms, self.settings.faults.stall_max_ms)
        parts.transfer.on_timer(now_ms, parts.output)
        parts.membership.maybe_ask(now_ms, parts.output)
        if parts.membership.is_coming_back:
            parts.membership.look_around(now_ms, parts.output)
            return
        if now_ms >= self._sync_at_ms:
            self._sync_at_ms = now_ms + self.settings.sync_ms
            for feed in self.feeds.values():
                feed.request_sync()
        if now_ms >= self._progress_at_ms:
            self._progress_at_ms = now_ms + self.settings.progress_ms
            parts.retention.drop()
            report = None if self._has_unordered_end() else parts.retention.report()
            if report is not None:
                parts.output.proposals.append(encode_entry(report))
            parts.output.broadcasts.extend(parts.answers.repeated_reports(self.cell.open_point))
        parts.catch_up.on_timer(now_ms, parts.requests, parts.buffer, self.feeds, parts.output)
        parts.values.on_timer(now_ms, parts.voter, parts.output)
        if parts.membership.member_state is MemberState.SERVING:
            parts.faults.on_timer(now_ms, parts.output)
            if parts.voter.ties or parts.voter.unblamed:
                for record in parts.ties.on_timer(now_ms, parts.output):
                    parts.admission.on_decided(parts.output, record.client, record.number, Outcome.UNDECIDED)
            if self.settings.resolves_held:
                parts.auto_resolver.on_timer(now_ms, parts.reboot.failed_count, parts.output)
            parts.recovery.on_timer(now_ms, parts.output)
            parts.roll_out.on_timer(now_ms, parts.output)
            for export in parts.exports:
                export.on_timer(now_ms, parts.output)
            parts.scrub.on_timer(now_ms)
            parts.lag_monitor.on_timer(now_ms, parts.retention.stable_request, parts.output)
        parts.answers.tell_states(parts.output)
        if parts.need.is_joining:
            parts.resumption.maybe_begin(parts.output)
        parts.repair.on_timer(now_ms, parts.output)
        if parts.membership.member_state is MemberState.SERVING:
            parts.clean_disks.on_timer(now_ms, parts.output)  # after the repair, which may have waited for a disk
            parts.recovery.rebuild_period_ms = parts.clean_disks.period_ms if parts.clean_disks.stock.disks else 0
        parts.membership.on_timer(now_ms, parts.output)
        for domain, reason in parts.watch.on_timer(now_ms, parts.faults.clock.limit_ms, parts.output):
            self.domain_handler.on_gone(domain, reason, now_ms)
        self.domain_handler.maybe_retire_lagging(now_ms)
        parts.needs_pump = True

    def _has_unordered_end(self) -> bool:
        """Whether a local domain has stopped and the entry that reports this has not been delivered yet.

        A progress report no longer covers that domain. If the report were ordered first, the servers could truncate
        log entries that the domain needs when it is booted again from its disk.
        """
        gone = (feed.domain for feed in self.feeds.values() if feed.power is Power.GONE)
        return is_reviving(self.cell) and any(map(self.cell.is_present, gone))

    # -- output ------------------------------------------------------------------------------------------------

    def take_output(self) -> CoreOutput:
        """Return the work that the inputs since the last call have produced."""
        parts = self.parts
        reads = parts.reads
        if reads.unsent:
            reads.send(parts.output)
            parts.has_new_reads = True
        if parts.settling is not None and parts.needs_pump:
            parts.settling.advance(
                self.feeds, parts.output, is_serving=parts.membership.member_state is MemberState.SERVING
            )
        if parts.needs_look:
            parts.needs_look = False
            parts.faults.look(parts.now_ms, parts.output)
        if parts.needs_pump:
            parts.needs_pump = False
            self._pump()
            parts.answers.flush_votes(parts.output)  # votes come from domain frames, which always set `needs_pump`
        elif parts.has_new_reads:
            for feed in self.feeds.values():
                if feed.reads:
                    parts.answers.pump(feed, parts.buffer, parts.output)
        parts.has_new_reads = False
        output = parts.output
        if reads.agreed:
            reads.release(output)
        if parts.gate.is_holding:
            reads.maybe_release_writes(output)
        if parts.read_execution.votes:
            parts.read_execution.flush(output)
        parts.output = CoreOutput()
        # A server that has paused for a cell restart must answer no more clients.
        if parts.reboot.paused_ms is not None:
            output.replies.clear()
        if self.settings.has_several_images:
            output.proposals = self._image_wait.pass_on(output.proposals)
        version = self.cell.version
        # This runs several times per request, so the conditions below avoid calls that would do nothing.
        newest_tag = NEWEST_TAG_OF_VERSION[max(version, FLOOR_VERSION)]
        for payload in output.proposals:
            assert payload[TAG_BYTE] <= newest_tag, f"V2: an entry is too new for version {version}"
        if parts.upgrade.common > version >= FLOOR_VERSION and parts.membership.member_state is MemberState.SERVING:
            parts.upgrade.maybe_raise(parts.now_ms, output)
        if output.proposals and parts.gate.deferred:
            parts.gate.release_deferred(output)
        if version < FLOOR_VERSION:
            output.proposals += map(encode_entry, output.large_proposals)
            output.large_proposals = []
            parts.upgrade.reach_floor(parts.now_ms, parts.membership.member_state, output)
        elif parts.upgrade.held:
            parts.upgrade.release(output)
        if output.proposals:
            parts.membership.relay(output)
        if output.proposals or output.large_proposals or parts.fragmenter.queue:
            output.proposals = parts.fragmenter.route(output.proposals, output.large_proposals)
        if output.sends:
            parts.transfer.divert(parts.now_ms, output)
        return output

    def _pump(self) -> None:
        parts = self.parts
        if parts.membership.is_coming_back:
            return  # the first sequence number to vote on is known only when all domains are back
        if parts.need.is_joining:
            parts.resumption.advance(parts.now_ms, parts.output)
        for feed in list(self.feeds.values()):
            feed.now_ms = parts.now_ms
            parts.answers.pump(feed, parts.buffer, parts.output)
            action = feed.plan_power(parts.buffer)
            if action is not None:
                parts.output.power.append((feed.domain, action))

    # -- queries: members and positions ------------------------------------------------------------------------

    @property
    def member_state(self) -> MemberState:
        """The member state of this server."""
        return self.parts.membership.member_state

    @property
    def is_current(self) -> bool:
        """See `Membership.is_current`."""
        return self.parts.membership.is_current

    @property
    def position(self) -> Position:
        """The last delivered position and the stable prefix of this server, as it reports them to its peers."""
        return Position(self.cell.sequence, self.parts.buffer.prefix)

    @property
    def stable(self) -> int:
        """The stable prefix of this server."""
        return self.parts.buffer.prefix

    @property
    def durable(self) -> int:
        """The sequence number up to which every local domain has all effects on its disk."""
        return self.parts.retention.durable

    @property
    def last_change(self) -> int:
        """The last stable request that is known to have a non-empty update; 0 if none.

        In a mode without updates, any request that the local domains have executed may have changed the state.
        """
        if not self.cell.mode.has_passive_replicas:
            return min((feed.answered_through for feed in self.feeds.values() if feed.is_linked), default=0)
        return self.parts.buffer.last_change

    @property
    def other_members(self) -> set[MemberId]:
        """All other servers and witnesses of the complete cell."""
        return self.parts.upgrade.others

    def followers(self) -> list[int]:
        """Return the other servers that follow the agreed log, live or as learners. They receive the broadcasts."""
        own = self.settings.server
        return [server for server in {*self.cell.live_servers, *self.parts.membership.learners} if server != own]

    def status(self) -> CoreStatus:
        """Return the current figures."""
        parts = self.parts
        buffer, proof, export = parts.buffer, parts.roll_out.proof, parts.export
        return CoreStatus(
            stable=buffer.prefix,
            open_count=parts.requests.last - buffer.prefix,
            first_explained=parts.requests.first_explained,
            buffered_updates=buffer.entry_count,
            buffered_bytes=buffer.byte_count,
            buffered_disk_bytes=buffer.disk_bytes,
            answered_count=parts.admission.answered,
            reads_answered=parts.reads.answered_count,
            reads_ordered=parts.reads.ordered_count,
            early_votes_dropped=parts.voter.early_votes_dropped,
            dispute_counts={} if parts.settling is None else parts.settling.disputes.case_counts,
            is_intake_full=parts.gate.is_full,
            is_paused=parts.reboot.paused_ms is not None,
            awaited_servers=parts.restart.missing,
            last_recovery=parts.recovery.last,
            roll_out_step=parts.roll_out.describe(),
            proof_votes=None if proof is None else proof.votes,
            export_point=export.point,
            export_parts_agreed=0 if export.filling is None else export.filling.progress[1],
            export_time_us=export.service_time_us,
        )

    # -- queries: requests -------------------------------------------------------------------------------------

    @property
    def waiting_count(self) -> int:
        """The number of undecided requests of this server's clients."""
        return self.parts.admission.waiting_count

    @property
    def has_open_request(self) -> bool:
        """Whether a delivered request still needs votes."""
        return self.parts.faults.lowest_open() is not None

    def request(self, sequence: int) -> RequestRecord | None:
        """See `RequestLog.get`."""
        return self.parts.requests.get(sequence)

    def is_command(self, sequence: int) -> bool:
        """See `RequestLog.is_command`."""
        return self.parts.requests.is_command(sequence)

    def unanswered(self) -> list[RequestRecord]:
        """Return the requests that follow the newest one with an outcome, oldest first."""
        requests, found = self.parts.requests, []
        for sequence in range(requests.last, self.parts.buffer.prefix, -1):
            record = requests.get(sequence)
            if record is None:
                continue
            if record.is_complete or record.is_settled:
                break
            found.append(record)
        return found[::-1]

    def awaited_by_clients(self) -> tuple[int, ...] | None:
        """Return a value that stays the same while waiting clients see no progress; None if no client is waiting."""
        parts, unanswered = self.parts, self.unanswered()
        # One request with conflicting votes does not block the next. Two in a row may mean that all votes conflict.
        if len(unanswered) > 1 or (unanswered and not unanswered[0].is_contested):
            return (unanswered[0].sequence,)
        if parts.gate.is_full:
            return (parts.admission.answered, parts.buffer.prefix)
        waiting_count = parts.admission.waiting_count - parts.reads.detached_count
        ordered = (record for record in parts.requests.records(parts.buffer.prefix + 1) if not record.is_complete)
        if waiting_count and waiting_count > sum(1 for _ in ordered):
            return (parts.admission.answered, parts.buffer.prefix, self.cell.sequence)
        return None

    def is_running(self, client: ClientId) -> bool:
        """Return whether a client's request waits only for the domains."""
        is_ordered = self.parts.admission.awaited_payload(client, self.cell.clients.last_request(client)[0]) is not None
        is_busy = any(feed.reading or feed.executing for feed in self.feeds.values())
        is_held = self.parts.gate.is_holding and self.parts.admission.is_waiting(client)
        return client in self.parts.reads.open or is_held or (is_ordered and is_busy)

    def running(self) -> Running | None:
        """Return what the most advanced active domain is executing. One that merely lags does not delay clients."""
        active = [feed for feed in self.feeds.values() if feed.role is Role.ACTIVE and feed.is_linked]
        feed = max(active, key=lambda one: one.confirmed, default=None)
        if feed is None or not (feed.reading or feed.executing or feed.other_work):
            return None
        ordered = self.unanswered()
        if not (feed.reading or feed.executing):
            waiting = [one.sequence for one in ordered if one.sequence > feed.confirmed]
            first = waiting[0] if waiting else 0
            return Running(first, b"", True, (first,), feed.other_work) if waiting or feed.reads else None
        if feed.reading:
            reads, index = next(iter(feed.reading.values()))
            is_blocking = bool(ordered or feed.reads) or len(feed.reading) > feed.lanes
            return Running(
                0, reads.payloads[index], is_blocking, (feed.answered_read_count, self.parts.admission.answered)
            )
        record = next((one for one in ordered if one.sequence == feed.executing[0]), None)
        if record is None:
            return None
        is_blocking = record is not ordered[-1] or bool(feed.reads)
        return Running(record.sequence, record.payload, is_blocking, (record.sequence,))

    def held_by_restart(self) -> RequestRecord | None:
        """See `Resolver.held_by_restart`."""
        return self.parts.resolver.held_by_restart()

    def resolution_objection(self, sequence: int, action: str) -> str:
        """Return why `order_resolution` would have no effect, as far as this server knows; or an empty string."""
        return self.parts.resolver.objection_to(sequence, action)

    def skip_may_lose_write(self, sequence: int) -> bool:
        """Return whether a skip would take effect, and the request may have been answered."""
        return self.parts.resolver.is_in_doubt(sequence) and not self.parts.resolver.objection_to(sequence, "skip")

    def explain(self, sequence: int) -> RequestRecord | CommandName | None:
        """Return the record or command at `sequence`, even if it is recently dropped or disputed; None if unknown."""
        kept = self.evidence.get(sequence)
        return self.parts.requests.explain(sequence) or (kept.record if kept else None)

    @property
    def evidence(self) -> Mapping[int, Kept]:
        """The requests and results of recent disputed votes, by sequence number."""
        return self.parts.voter.evidence.kept

    @property
    def findings(self) -> Mapping[tuple[str, int], Contradiction | Verdict]:
        """See `Components.findings`."""
        return self.parts.findings

    # -- queries: domains --------------------------------------------------------------------------------------

    @property
    def fresh_domain(self) -> DomainId | None:
        """The local domain that is booting or loading a snapshot; None if there is none."""
        return self.parts.repair.fresh

    def former_of(self, domain: DomainId) -> DomainId | None:
        """Return the domain whose disk one in `CoreOutput.boots` must take over; None if it boots a clean image."""
        fresh = self.parts.need.fresh
        return DomainId(fresh.former) if fresh is not None and fresh.name == domain and fresh.former else None

    def clean_disk_of(self, domain: DomainId) -> CleanDisk | None:
        """Return the disk on a copy of which a domain in `CoreOutput.boots` starts; None if it is no clone.

        The caller applies the stable updates up to the cursor of its feed, and only then reports its Hello.
        """
        return self.clean_disks.cloned if domain == self.fresh_domain else None

    @property
    def filling(self) -> Filling | None:
        """The progress of loading the snapshot into `fresh_domain`; None if loading has not begun."""
        return self.parts.repair.filling

    @property
    def is_recovery_unhurried(self) -> bool:
        """See `ProactiveRecovery.is_unhurried`."""
        return self.parts.recovery.is_unhurried

    @property
    def recovery_answers(self) -> dict[int, int | None]:
        """See `ProactiveRecovery.asked`. The caller adds a token before `order_recovery`, and removes it later."""
        return self.parts.recovery.asked

    @property
    def roll_out_answers(self) -> dict[int, int | str | None]:
        """The same for `order_roll_out`; see `RollOutDriver.asked`."""
        return self.parts.roll_out.asked

    @property
    def destroyed_count(self) -> int:
        """How many local domains have been destroyed. Each may have left a disk behind."""
        return self.parts.deletion.destroyed_count

    def running_images(self) -> frozenset[str]:
        """Return the images that the local domains have booted."""
        return frozenset(image for domain, image in self.parts.booting.images.items() if domain in self.feeds)

    def waiting_updates(self, feed: Feed) -> int:
        """Return the number of stable updates that a local domain has not been sent yet."""
        return self.parts.buffer.waiting_count(feed.cursor)

    def dissent_wait_ms(self, domain: DomainId, now_ms: int) -> int | None:
        """For a domain that was outvoted under best-effort determinism: the time until one may be replaced; or None."""
        disputes = None if self.parts.settling is None else self.parts.settling.disputes
        return disputes.replace_wait_ms(now_ms) if disputes is not None and domain in disputes.dissents else None

    def deletion_objection(self, domain: DomainId | None, *, is_forced: bool) -> str:
        """See `DeletionRule.objection`."""
        return self.parts.deletion.objection(domain, is_forced=is_forced)
