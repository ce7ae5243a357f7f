"""The interface of the core: its inputs, its timer and its output.

Each input is a method call (`submit`, `deliver`, `on_domain_frames`, `on_peer_message`, ...). The resulting work
accumulates in a `CoreOutput` until the caller fetches it with `take_output`. The core does no I/O, and receives time
and random bytes as arguments, so the server (`server.replica`) and the simulator run exactly the same code.

Source: SPARE §4.3.
"""

from collections.abc import Mapping, Sequence

from agreement.changes import Change, Entry
from exec_wrapper.protocol.wire import FromWrapper, Pong, StateSet, WrapperHello
from replica_manager.core.cell.entries import FRAGMENT_TAG, NEWEST_TAG_OF_VERSION, TAG_BYTE, encode_entry, is_known_to
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.components import Components
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.handlers.commands import CommandHandler
from replica_manager.core.handlers.domains import DomainHandler
from replica_manager.core.handlers.entries import EntryHandler
from replica_manager.core.handlers.peers import PeerHandler
from replica_manager.core.handlers.votes import VoteHandler
from replica_manager.core.output import CoreOutput
from replica_manager.core.settings import CoreSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import ManagerMessage, Part
from replica_manager.protocol.reasons import BOOT_FAILED
from replica_manager.protocol.requests import ReplySink, Submission
from replica_manager.protocol.version import FRAGMENTS_SINCE

REST_MS = 250
"""The interval of periodic work while nothing is awaited."""
SETTLE_MS = 2_000
"""No tick is skipped for this long after a change, so that the steps that follow from it are not delayed."""


class ManagerCore(Components):
    """One server's replica manager without its I/O. `Components` defines its attributes."""

    def __init__(
        self,
        settings: CoreSettings,
        now_ms: int,
        member_state: MemberState = MemberState.SERVING,
        cell: CellState | None = None,
        run_id: int = 0,
    ) -> None:
        """Create the replica manager of one server.

        Args:
            settings: limits and timeouts.
            now_ms: monotonic time.
            member_state: the member state to start in. `SERVING`: the cell is being bootstrapped, and the local domains
                have not connected yet. `RETURNING`: the server has the persistent state of an earlier process.
                `LEARNING`: the server has no state and joins a running cell.
            cell: the cell state from which the log continues; None for a new cell.
            run_id: identifies this process run; any number that no earlier process of this server has used.

        Raises:
            ProgramTooOld: `cell` has a higher protocol version than this server may use.
        """
        super().__init__(settings, now_ms, member_state, cell, run_id, VoteHandler(self))
        self.domain_handler = DomainHandler(self)
        self.entry_handler = EntryHandler(self, self.domain_handler)
        self.peer_handler = PeerHandler(self, self.domain_handler)
        self.command_handler = CommandHandler(self)
        self._timer_ms = now_ms
        self._awaited: set[object] = set()
        self._progress_at_ms = now_ms + settings.progress_ms
        self._sync_at_ms = now_ms + settings.sync_ms

    @property
    def member_state(self) -> MemberState:
        """The member state of this server."""
        return self.membership.member_state

    def use_buffers(self, new_buffer: NewBuffer) -> None:
        """Keep large values in buffers created by `new_buffer` instead of in memory."""
        self.transfer.new_buffer = new_buffer
        self.cell.partials.use_buffers(new_buffer)

    # -- clients -----------------------------------------------------------------------------------------------

    def open_client(self, sink: ReplySink, token: int, random: bytes) -> None:
        """Propose a new client id. `random` is 16 random bytes."""
        self.gate.open_client(sink, token, random, self.output)

    def submit(self, sink: ReplySink, submission: Submission, now_us: int, random: bytes) -> None:
        """Propose a client request, or try it as a read. `now_us` is the wall clock; `random` is 16 random bytes."""
        if not (self.reads.prefixes and self.reads.maybe_open(sink, submission, now_us, random)):
            self.gate.submit(sink, submission, now_us, random, self.output)

    # -- agreement ---------------------------------------------------------------------------------------------

    def on_proposal_refused(self, payload: bytes) -> None:
        """Agreement refused a proposal because its queue was full. The entry was definitely not ordered."""
        if payload[TAG_BYTE] == FRAGMENT_TAG:
            self.fragmenter.on_refused()
        elif is_known_to(self.cell.version, payload):
            self.gate.on_refused(payload, self.output)
        # Any other entry raises the protocol version. It is proposed again as long as all members are reachable.

    def deliver(self, sequence: int, agreed: Entry | Change) -> None:
        """Apply the next entry of the agreed log.

        Raises:
            ProgramTooOld: the entry raises the protocol version above what this server may use. The process must exit.
        """
        self.entry_handler.deliver(sequence, agreed, self.now_ms)

    def install_snapshot(self, sequence: int, state: CellState) -> None:
        """Continue from a peer's cell state at position `sequence`. Only a learner may do this.

        Raises:
            ProgramTooOld: `state` has a higher protocol version than this server may use.
        """
        self.entry_handler.install_snapshot(sequence, state)

    # -- operator commands; a `token` identifies the command in its result -------------------------------------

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
        self.recovery.order(kind, token, self.output)

    def order_roll_out(self, images: Mapping[int, str], token: int) -> None:
        """Propose a roll-out. `images` maps servers to their new images."""
        self.roll_out.order(images, token, self.output)

    def halt_roll_out(self, reason: str) -> None:
        """Propose to halt the current roll-out and to return to the previous images."""
        self.roll_out.halt(reason, self.output)

    def order_export(self, token: int) -> None:
        """Propose to export the agreed state on this server. The state arrives in `CoreOutput.export`."""
        self.export.order(token, self.output)

    def on_export_frame(self, frame: Pong | StateSet) -> None:
        """The export file has stored a part (`Pong`), or is complete (`StateSet`)."""
        self.export.on_frame(frame, self.output)

    def abort_export(self, token: int) -> None:
        """Abort an export whose result is no longer wanted. It may have ended already."""
        self.export.abort(token, self.output)

    def on_disk_deleted(self, domain: DomainId) -> None:
        """The disk of a retired domain was deleted, possibly by force. The log is no longer kept for it."""
        self.command_handler.on_disk_deleted(domain)

    # -- local domains -----------------------------------------------------------------------------------------

    def note_image(self, domain: DomainId, image: str) -> None:
        """Record which image a local domain boots. `image` is empty for a domain that is started by a command."""
        if image:
            self.booting.images[domain] = image

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        """The wrapper of a local domain has connected and sent its Hello."""
        self.domain_handler.on_linked(domain, hello, self.now_ms)

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper], now_ms: int) -> None:
        """Frames have arrived from a local domain."""
        self.now_ms = self.voter.now_ms = self.reads.now_ms = now_ms
        self.domain_handler.on_frames(domain, frames, now_ms)

    def on_domain_gone(self, domain: DomainId, reason: str, *, is_final: bool = False) -> None:
        """A local domain has stopped, or its link has closed. The server is trusted, so this needs no vote.

        With `is_final`, the domain is never booted again from its disk.
        """
        self.domain_handler.on_gone(domain, reason, self.now_ms, is_final=is_final)

    def on_boot_failed(self, domain: DomainId, reason: str) -> None:
        """A fresh domain could not be booted."""
        self.on_domain_gone(domain, BOOT_FAILED.format(text=reason))

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """The hypervisor has completed an action from `CoreOutput.power`."""
        self.domain_handler.on_power_done(domain, action)

    def on_host_load(self, slowdown: float, cpu_s: Mapping[DomainId, float], now_ms: int) -> None:
        """Record this host's load per processor, and the CPU seconds that each of its domains has used."""
        self.faults.overload.on_measured(slowdown, cpu_s, now_ms, self.output)

    # -- peers -------------------------------------------------------------------------------------------------

    def on_peer_message(self, server: int, message: ManagerMessage, now_ms: int) -> None:
        """A message has arrived from another replica manager. Agreement messages do not pass through here."""
        self.now_ms = self.voter.now_ms = self.reads.now_ms = now_ms
        self.peer_handler.on_message(server, message, now_ms)

    def on_part(self, part: Part) -> None:
        """A snapshot part that this server requested has arrived, from its own disk or from a peer."""
        self.peer_handler.on_part(part)

    def on_peer_down(self, server: int) -> None:
        """The link to a peer has broken."""
        self.peer_handler.on_down(server)

    def on_peer_up(self, server: int) -> None:
        """A link to a peer was established. Messages sent on an earlier link may have been lost."""
        self.peer_handler.on_up(server)

    # -- time --------------------------------------------------------------------------------------------------

    def next_due_ms(self) -> int | None:
        """Return when `on_timer` must run for work that cannot wait for the next tick; None if there is none."""
        return self.faults.next_due_ms(self.now_ms)

    def may_skip_timer(self, now_ms: int) -> bool:
        """Whether this tick may omit `on_timer`, because nothing has been awaited since the previous tick.

        Periodic work is most of the cost of a lightly loaded server.
        """
        self.reads.now_ms = now_ms
        awaited: set[object] = {self.reads.oldest_key, *(feed.awaited for feed in self.feeds.values())}
        awaited.discard(None)
        if self.requests.last > self.buffer.prefix or self.admission.waiting_count > self.admission.reading_count:
            awaited.add(self.buffer.prefix)
        earlier, self._awaited = self._awaited, awaited
        is_due = now_ms - self._timer_ms >= REST_MS or now_ms - self.changed_ms < SETTLE_MS
        is_busy = self.faults.clock.is_running or self.cell.state_point is not None or not earlier.isdisjoint(awaited)
        return not is_due and not is_busy and self.membership.member_state is MemberState.SERVING

    def on_timer(self, now_ms: int) -> None:
        """Run periodic work. The caller does this every 20 to 100 ms, and at `next_due_ms`."""
        self._timer_ms = now_ms
        self.now_ms = self.voter.now_ms = self.reads.now_ms = now_ms
        self.needs_pump = True
        self.gate.retry(self.output)
        self.fragmenter.retry()
        self.reads.on_timer(now_ms, self.settings.faults.stall_max_ms)
        self.transfer.on_timer(now_ms, self.output)
        self.membership.maybe_ask(now_ms, self.output)
        if self.membership.is_coming_back:
            self.membership.look_around(now_ms, self.output)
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
                self.output.proposals.append(encode_entry(report))
            self.output.broadcasts.extend(self.answers.repeated_reports(self.cell.open_point))
        self.catch_up.on_timer(now_ms, self.requests, self.buffer, self.feeds, self.output)
        self.values.on_timer(now_ms, self.voter, self.output)
        if self.membership.member_state is MemberState.SERVING:
            self.faults.on_timer(now_ms, self.output)
            if self.settings.resolves_held:
                self.auto_resolver.on_timer(now_ms, self.reboot.failed_count, self.output)
            self.recovery.on_timer(now_ms, self.output)
            self.roll_out.on_timer(now_ms, self.output)
            self.export.on_timer(now_ms, self.output)
            self.lag_monitor.on_timer(now_ms, self.retention.stable_request, self.output)
        self.answers.tell_states(self.output)
        self.repair.on_timer(now_ms, self.output)
        self.membership.on_timer(now_ms, self.output)
        for domain, reason in self.watch.on_timer(now_ms, self.faults.clock.limit_ms, self.output):
            self.domain_handler.on_gone(domain, reason, now_ms)
        self.domain_handler.maybe_retire_lagging(now_ms)
        self.needs_pump = True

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
        reads = self.reads
        if reads.unsent:
            reads.send(self.output)
            self.has_new_reads = True
        if self.settling is not None and self.needs_pump:
            self.settling.advance(
                self.feeds, self.output, is_serving=self.membership.member_state is MemberState.SERVING
            )
        if self.needs_look:
            self.needs_look = False
            self.faults.look(self.now_ms, self.output)
        if self.needs_pump:
            self.needs_pump = False
            self._pump()
            self.answers.flush_votes(self.output)  # votes come from domain frames, which always set `needs_pump`
        elif self.has_new_reads:
            for feed in self.feeds.values():
                if feed.reads:
                    self.answers.pump(feed, self.buffer, self.output)
        self.has_new_reads = False
        output = self.output
        if reads.agreed:
            reads.release(output)
        if self.read_execution.votes:
            self.read_execution.flush(output)
        self.output = CoreOutput()
        if self.reboot.paused_ms is not None:
            output.replies.clear()
        version = self.cell.version
        # This runs several times per request, so the conditions below avoid calls that would do nothing.
        newest_tag = NEWEST_TAG_OF_VERSION[version]
        for payload in output.proposals:
            assert payload[TAG_BYTE] <= newest_tag, f"an entry is too new for version {version}"
        if self.upgrade.common > version and self.membership.member_state is MemberState.SERVING:
            self.upgrade.maybe_raise(self.now_ms, output)
        if output.proposals:
            if self.gate.deferred:
                self.gate.release_deferred(output)
            self.membership.relay(output)
        if output.proposals or output.large_proposals or self.fragmenter.queue:
            output.proposals = self.fragmenter.route(output.proposals, output.large_proposals)
        if output.sends and version >= FRAGMENTS_SINCE:
            self.transfer.divert(self.now_ms, output)
        return output

    def _pump(self) -> None:
        if self.membership.is_coming_back:
            return  # the first sequence number to vote on is known only when all domains are back
        for feed in list(self.feeds.values()):
            self.answers.pump(feed, self.buffer, self.output)
            action = feed.plan_power(self.buffer)
            if action is not None:
                self.output.power.append((feed.domain, action))

    standing = member_state  # the name in release 0.2.0
