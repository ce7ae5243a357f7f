"""A simulated server: disk, hypervisor and domains, and on them one manager's process after the other.

A process is the manager's core and its agreement node, in the real shell's order of work.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from agreement.changes import Change, ServerJoined, ServerLeft
from agreement.errors import ProposalError
from agreement.identifiers import Identity, MemberId
from agreement.output import RejoinNeeded, Removed, SnapshotInstalled, SnapshotWanted
from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END
from replica_manager.core.cell.effects import RequestResolved
from replica_manager.core.cell.state import CellState, encode_joiners
from replica_manager.core.cell.transitions.restart import have_last_copies
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.health.clocks import ClockWatch
from replica_manager.core.manager import ManagerCore
from replica_manager.core.named_events import ReplayedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.settings import CoreHooks
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import MemoryBuffer
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import ManagerMessage, Part, Position, StatusMessage
from replica_manager.protocol.reasons import DISSENT
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.events.alarms import as_replayed
from replica_manager.server.settings import lower_timestamp
from replica_manager.server.storage.stored_state import (
    LogCompactor,
    LogStep,
    StartState,
    delete_all_checkpoints,
    put_no_disk_is_empty,
    recall,
)
from replica_manager.server.transfer.part_spool import BACKLOG_FIRST_KEY, UpdateSpool
from tests.simulation.cell.checkers import SKEW_US
from tests.simulation.cell.clean_disks import SimulatedCleanDisks
from tests.simulation.cell.domain_checkers import check_can_go_on, check_log_is_kept
from tests.simulation.cell.exported import ExportedFile
from tests.simulation.cell.history import History
from tests.simulation.cell.hosted import HostedDomains
from tests.simulation.cell.images import first_images
from tests.simulation.cell.invariants import Before, check_core, check_entry, check_floor
from tests.simulation.cell.local_parts import LocalParts
from tests.simulation.cell.maintenance import SimulatedMaintenance
from tests.simulation.cell.member import SimulatedMember
from tests.simulation.cell.misbehaviour import Misbehaviour
from tests.simulation.cell.network import Network
from tests.simulation.cell.nondeterminism import choices_of
from tests.simulation.cell.options import Options
from tests.simulation.cell.reads import deliver_reply, frontier
from tests.simulation.cell.resumed import note_resumed
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.world import World
from tests.simulation.fake_domain import FakeDomain
from tests.simulation.fake_part_spool import MemorySpool
from tests.simulation.fake_storage import FakeStableStorage

TICK_US = 50_000
FLUSH_CHANCE = 0.3
"""That the files of the clean disks are written in a tick."""
EPOCH_US = 1_700_000_000_000_000
"""What an exact clock shows at the begin."""
REJOIN_US = (50_000, 300_000)
"""From the end of a process that has to rejoin to the begin of the next."""
NOTICE_US = (500, 3_000_000)
"""Until a peer notices that a connection has ended."""


class SimulatedServer(SimulatedMember):
    """One server."""

    def __init__(
        self,
        world: World,
        network: Network,
        number: int,
        members: list[Identity],
        options: Options,
        history: History,
        plant: Callable[[SimulatedServer], None] | None = None,
    ) -> None:
        """Start in a new cell."""
        super().__init__(world, network, MemberId.server(number))
        self.number = number
        self.history = history
        self.peers: list[SimulatedServer] = []
        """All servers, this one among them; set by whoever made them."""
        self.options = options
        self._members = members
        self._plant = plant
        self.awaits_floor = True
        """Unset only by `pinned`."""
        self.checks_invariants = False
        """Set by `Run.go`. A run that counts costs leaves it off."""
        is_old = not options.is_upgraded or number in options.old_servers
        self.newest_version = options.old_version if is_old else options.new_version
        """That its program speaks."""
        self.clock_offset_us = world.random.randrange(0, 500_000)
        self.clock_watch = ClockWatch(self.own, SKEW_US // 1000, self.wall_us - world.now_us)
        self.hosted = HostedDomains(self, options.power_us_max)
        self.clean_disks = SimulatedCleanDisks(self)
        self._former_incarnation = 0
        self.maintenance: SimulatedMaintenance | None = None
        self.on_deliveries = self._deliver
        self.on_events = self._hear
        self.start(MemberState.SERVING)

    # -- life --------------------------------------------------------------------------------------------------

    def start(self, wanted: MemberState, maintenance: SimulatedMaintenance | None = None) -> None:
        """A run starts, as production's `run_server` has it. Without `maintenance`, the previous one has crashed."""
        self.maintenance = (maintenance or SimulatedMaintenance(self, None)) if self.options.maintenance_ms else None
        self.started_us = self.world.now_us
        self.is_stopping = False
        memory = recall(self.storage, wanted, is_complete=True)
        if memory.objection:
            self.history.event(self.number, "memory lost")
        if self.options.is_upgraded and self.life:
            self.newest_version = self.options.new_version
        if memory.member_state is MemberState.LEARNING:
            self.storage = FakeStableStorage(is_synced=False)  # its log is set aside
        witnesses = [one.member for one in self._members if not one.member.is_server]
        settings = self.options.core_settings(self.number)
        settings = replace(settings, newest_version=self.newest_version, witness_count=len(witnesses))
        self.spool = MemorySpool()
        self._local_parts = LocalParts(self.spool)
        hooks = CoreHooks(
            is_from_the_future=lambda now_us: now_us > self.wall_us + SKEW_US,
            frontier=partial(frontier, self),
            incarnation=self._incarnation,
            on_prefix=self._on_stable,
            before_skip=self._before_skip,
            new_buffer=MemoryBuffer,
            update_store=UpdateSpool(self.spool),
            backlog_store=UpdateSpool(self.spool, BACKLOG_FIRST_KEY),
            has_own_disk=self.hosted.disks.__contains__,
        )
        self.core = ManagerCore(settings, hooks, self.world.now_ms, memory.member_state, memory.cell, self.life + 1)
        self.core.expect_on_disks(memory.compacted_change)
        for witness in witnesses:  # a simulated witness never holds the version back
            self.core.on_member_version(witness, self.newest_version)
        self.clock_watch = ClockWatch(self.own, SKEW_US // 1000, self.clock_watch.base_us)
        self.file = ExportedFile(self)
        self.clean_disks.open()
        if self.options.clean_disks.state_bytes_min:
            self.core.clean_disks.note_size(1)
        self.linked_cursors: dict[DomainId, int] = {}
        """Of domains that came back: what they had done before is not voted on again."""
        self.log = LogCompactor(self.options.checkpoint_entries, self.options.log_bytes_max)
        self._is_core_armed = False
        self._missed: deque[Callable[[], None]] | None = None
        self._keeps_for_itself = memory.member_state is not MemberState.SERVING
        """Whether fresh domains are filled here, or domains execute the log again: they need requests too."""
        self._keeps_for_others = False
        """Whether a server has come that is to join."""
        self._told: dict[int, Position] = {}
        self.history.begin_order(self.number)
        node = self._make_node(memory)
        node.keep_needed_servers(partial(have_last_copies, self.core.cell))
        self.core.expect_replay(node.delivered_sequence)
        self.begin_process_run(node)
        if memory.member_state is MemberState.LEARNING:
            self.write((delete_all_checkpoints(), put_no_disk_is_empty()), lambda: None)
        self.hosted.open()
        if memory.member_state is MemberState.SERVING:
            images = first_images(list(self.core.feeds), self.options)
            for domain in self.core.feeds:
                self.core.note_image(domain, images.get(domain, ""))
                self.hosted.boot_first(domain, images.get(domain, ""))
        if self._plant is not None:
            self._plant(self)
        for peer in self.peers:
            self._connect(peer)
        self.later(TICK_US, self._tick)

    def _incarnation(self) -> int:
        assert isinstance(self.agreement, Node)
        return self.agreement.identity.incarnation

    def _make_node(self, memory: StartState) -> Node:
        settings, draw, now_ms = self.options.agreement_settings(), self.world.random, self.world.now_ms
        if memory.member_state is MemberState.SERVING:
            return Node.bootstrap(Identity(self.own, 1), settings, self._members, draw, now_ms, self._admit)
        known = memory.identity
        if known is not None:
            content = self.storage.scan(PREFIX, PREFIX_END)
            return Node.recovered(known, settings, self._members, content, draw, now_ms, self._admit)
        fresh = Identity(self.own, max(self.wall_us, self._former_incarnation + 1))
        return Node.without_state(fresh, settings, self._members, draw, now_ms, self._admit)

    def _connect(self, peer: SimulatedServer) -> None:
        if peer is not self and peer.is_up and not self.network.is_cut(self.own, peer.own):
            peer.notice(partial(peer.core.on_peer_down, self.number))
            peer.on_link_new(self.own)
            self.on_link_new(peer.own)

    def stop(self, *, with_domains: bool) -> None:
        """The manager's process ends at once; its domains end too, or when the next one finds them."""
        super().crash()
        if with_domains:
            self.hosted.end()
        self.tell_peers_of_end()

    def lose_power(self) -> None:
        """The whole machine goes off."""
        super().crash()
        self.hosted.lose_power()
        self.tell_peers_of_end()

    def lose_disk(self) -> None:
        """Everything that was written is gone, while the server is off."""
        assert not self.is_up
        self.storage = FakeStableStorage(is_synced=False)
        self.hosted.disks.clear()
        self.clean_disks.lose()

    def tell_peers_of_end(self) -> None:
        """Connections are lost; each peer notices in its own time, unless a new one comes first."""
        life = self.life
        for peer in self.peers:
            if peer is not self and peer.is_up:
                peer.later(self.world.random.randrange(*NOTICE_US), partial(peer.on_link_lost, self, life))

    def on_link_lost(self, peer: SimulatedServer, life: int) -> None:
        """A connection to a peer has ended, and there is no new one."""
        if peer.life == life or not peer.is_up:
            self.notice(partial(self.core.on_member_version, peer.own, None))
            self.notice(partial(self.core.on_peer_down, peer.number))
            self.touch()

    def notice(self, act: Callable[[], None]) -> None:
        """Do what the end or the begin of a link asks for, behind everything that came before it."""
        if self._missed is None:
            act()
        else:
            self._missed.append(act)

    def rejoin(self, latest: int = 0) -> None:
        """End in good order, and come back without memory."""
        assert self.agreement is not None
        self._former_incarnation = max(latest, self.agreement.identity.incarnation)
        self.history.event(self.number, "rejoining")
        if self.maintenance is not None and not self.is_stopping:
            self.maintenance.record("rejoining")
        self._start_again(MemberState.LEARNING)

    def exit(self) -> None:
        """End in good order after a planned stop, and start again with the log."""
        self._start_again(MemberState.RETURNING)

    def _start_again(self, member_state: MemberState) -> None:
        member_state = MemberState.RETURNING if self.is_stopping else member_state
        self.clean_disks.flush()
        self.end_life()
        self.storage.sync(self.storage.unsynced_count)
        self.hosted.end()
        self.tell_peers_of_end()
        life, stopped_ms = self.life, self.world.now_ms

        def come_back() -> None:
            if life == self.life:
                self.start(
                    member_state, SimulatedMaintenance(self, stopped_ms) if self.is_stopping else self.maintenance
                )

        self.world.after(self.world.random.randrange(*REJOIN_US), come_back)

    @property
    def is_serving(self) -> bool:
        """Whether clients can connect."""
        return self.is_up and self.core.member_state is MemberState.SERVING

    def _admit(self, payload: bytes) -> bytes:
        self.history.leader_clock_us = max(self.history.leader_clock_us, self.wall_us)
        return self.lower_timestamp(payload)

    def lower_timestamp(self, payload: bytes) -> bytes:
        """What the leader does with the timestamp of an entry."""
        return lower_timestamp(payload, self.wall_us, SKEW_US)

    @property
    def wall_us(self) -> int:
        """This server's clock."""
        return EPOCH_US + self.world.now_us + self.clock_offset_us

    def stand_still(self) -> None:
        """The manager does nothing from here on; the agreement stage in its process goes on."""
        self.history.event(self.number, "stands still")
        self._missed = deque()

    def go_on(self) -> None:
        """It does everything that it has missed, in order."""
        missed, self._missed = self._missed or deque(), None
        life = self.life
        while missed and self.life == life:
            missed.popleft()()
            self.after_pass()
        if self.life == life:
            self._tick()

    def _tick(self) -> None:
        if self._missed is not None:
            return
        # What a joiner lacks, and what a domain of its own has yet to execute, a server keeps within other bounds.
        self._keeps_for_others = self._keeps_for_others or bool(self.core.parts.membership.learners)
        if not self._keeps_for_itself and not self._keeps_for_others:
            self.history.kept_most = max(self.history.kept_most, self._kept_by_everybody())
        if self.checks_invariants:
            check_core(self.core)
        self.core.on_timer(self.world.now_ms)
        if self.maintenance is not None:
            self.maintenance.look()
        self.hosted.sweep()
        if self.options.clean_disks.state_bytes_min and self.world.random.random() < FLUSH_CHANCE:
            self.clean_disks.flush()
        for peer in self._peers():
            if self._told.get(peer) != self.core.position:
                self._tell_position(peer)
        assert isinstance(self.agreement, Node)
        durable, log_bytes = self.core.durable, self.agreement.decided_bytes
        self._keep_log(self.log.next_step(self.core.cell, self.core.member_state, durable, log_bytes))
        self.core.want_on_disk(self.log.wanted_on_disk)
        self.touch()
        self.later(TICK_US, self._tick)

    def _kept_by_everybody(self) -> int:
        """Return how much every server that is there keeps, but for those that stand still."""
        return min(peer.core.parts.requests.kept_count for peer in self.peers if peer.is_up and peer._missed is None)

    def _keep_log(self, step: LogStep | None) -> None:
        if step is None:
            return
        if step.compact_through:
            assert isinstance(self.agreement, Node)
            check_log_is_kept(self.core.feeds.values(), step.compact_through)
            self.agreement.compact(step.compact_through)
            self.history.event(self.number, "log_compacted")
            self.touch()

        def written() -> None:
            if step.position:
                self.log.on_written(step.position)

        self.write(self.log.writes_of(step, self.core.last_change), written)

    # -- clients -----------------------------------------------------------------------------------------------

    def open_client(self, sink: ReplySink, token: int) -> None:
        """A client asks for an id."""
        if self.is_serving:
            self.core.open_client(sink, token, self.world.random.randbytes(16))
            self.touch()

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """A client sends a request."""
        if self.is_serving and self.is_stopping:
            sink.replied(submission.client, submission.number, Outcome.UNAVAILABLE, b"")
        elif self.is_serving:
            self.core.submit(sink, submission, self.wall_us, self.world.random.randbytes(16))
            self.touch()

    def abort_export(self, token: int) -> None:
        """The operator does not want the file any more."""
        self.file.drop()
        self.core.abort_export(token)
        self.touch()

    # -- agreement and peers -----------------------------------------------------------------------------------

    def _deliver(self, deliveries: Any) -> None:
        if self._missed is not None:
            self._missed.append(partial(self._deliver, deliveries))
            return
        for delivery in deliveries:
            self.history.delivered(self.number, delivery.sequence, delivery.entry)
            if delivery.sequence > self.core.cell.sequence:  # else the checkpoint covers it
                rolling = self.core.cell.roll_outs.current
                proving = "" if rolling is None else rolling.proving
                before = Before.of(self.core.cell)
                if self.awaits_floor:
                    check_floor(before.version, delivery.entry)
                try:
                    self.core.deliver(delivery.sequence, delivery.entry)
                except ReleaseTooOld as error:
                    raise RuleBroken(f"version: server {self.number}: {error}") from error
                if self.checks_invariants and self.core.request(delivery.sequence) is None:
                    check_entry(before, self.core.cell)
                if self.options.is_best_effort:
                    self._note_best_effort(delivery.sequence, proving)

    def _note_best_effort(self, sequence: int, proving: str) -> None:
        cell, record = self.core.cell, self.core.parts.requests.get(sequence)
        if record is not None and choices_of(bytes(record.payload)) > 1:
            self.history.nondeterministic.add(sequence)
        if cell.settlement.replaced_at == sequence:
            is_proving = bool(proving) and cell.domains[DomainId(proving)].suspicion == DISSENT
            self.history.dissenters.setdefault(sequence, (self.world.now_us, is_proving))

    def _before_skip(self, prefix: int) -> None:
        if self.clean_disks.feed is not None:
            self.clean_disks.feed.before_skip(prefix)

    def _on_stable(self, record: RequestRecord) -> None:
        if self.clean_disks.feed is not None:
            self.clean_disks.feed.on_prefix(record)
        assert record.stable_digest is not None
        self.history.stable.setdefault(record.sequence, set()).add((self.number, record.stable_digest))
        if self.options.is_best_effort:  # such a cell decides about a held request without an operator
            self.history.resolutions[-record.sequence] = RequestResolved(record.sequence, "skip", 0, "")

    def _hear(self, events: Any) -> None:
        for event in events:
            self.history.event(self.number, type(event).__name__)
            match event:
                case Removed() | RejoinNeeded():
                    self.rejoin(event.latest_incarnation if isinstance(event, Removed) else 0)
                    return
                case SnapshotWanted() if self._missed is not None:
                    self._missed.append(partial(self._hear, [event]))
                case SnapshotWanted(member=member):
                    assert isinstance(self.agreement, Node)
                    cell = self.core.cell
                    self.agreement.provide_snapshot(member, cell.sequence, cell.encode(), self.world.now_ms)
                case SnapshotInstalled(sequence=sequence, application=application):
                    if self.core.member_state is not MemberState.LEARNING:
                        self.rejoin()
                        return
                    self.history.begin_order(self.number)
                    self.core.install_snapshot(sequence, CellState.decode(application))
                    assert isinstance(self.agreement, Node)
                    self._keep_log(self.log.write(self.core.cell, self.agreement.decided_bytes))
        self.touch()

    def take(self, sender: MemberId, message: Any) -> None:
        """Take one message of a peer."""
        if isinstance(message, ManagerMessage):
            if self._missed is not None:
                self._missed.append(partial(self.take, sender, message))
                return
            self.core.on_peer_message(sender.number, message, self.world.now_ms)
        else:
            super().take(sender, message)

    def on_link_new(self, peer: MemberId) -> None:
        """A connection to a peer is new."""
        if self.is_up and peer.is_server:
            self._told.pop(peer.number, None)
            self.hear_version(peer)
            self.notice(partial(self.core.on_peer_up, peer.number))
            self.touch()

    def hear_version(self, peer: MemberId) -> None:
        """What is spoken on a link that is new."""
        version = min(self.newest_version, self.peers[peer.number].newest_version)
        self.notice(partial(self.core.on_member_version, peer, version))

    def _peers(self) -> list[int]:
        return sorted(self.core.followers())

    def _tell_position(self, peer: int) -> None:
        self._told[peer] = self.core.position
        self.post(MemberId.server(peer), self.core.position)

    # -- what the core wants -----------------------------------------------------------------------------------

    def after_pass(self) -> None:
        """Do what the core wants done, in the real shell's order."""
        if self._missed is not None:
            return
        output = self.core.take_output()
        for payload in output.proposals:
            self._propose(payload)
        self._tell_peers(output)
        self.hosted.held -= {resolution.sequence for resolution in output.resolved}
        self.hosted.held -= {event.data["sequence"] for event in output.events if event.kind == "request_released"}
        if any(event.kind == "cell_restarted" for event in output.events):
            # A restart releases what enough domains have on their disks.
            self.hosted.held = {record.sequence for record in self.core.parts.requests.records(1) if record.is_held}
        for domain, frame in output.frames:
            self.hosted.feed(domain, frame)
        for domain, action in output.power:
            self.hosted.power(domain, action)
        for opening in output.openings:
            opening.sink.client_opened(opening.token, opening.client)
        for reply in output.replies:
            deliver_reply(self, reply)
        self._note(output)
        self._repair(output)
        self.file.take(output.export)
        self.clean_disks.carry_out(output)
        self._move(output)

    def _tell_peers(self, output: CoreOutput) -> None:
        self.history.manager_messages += len(output.broadcasts) + len(output.sends)
        for peer in self._peers() if output.broadcasts or output.sends else ():
            if self._told.get(peer) != self.core.position:
                self._tell_position(peer)
            for message in output.broadcasts:
                self.post(MemberId.server(peer), message)
        for peer, message in output.sends:
            if isinstance(message, StatusMessage):
                self.network.send_in_order(self.own, MemberId.server(peer), message)
            else:
                self.post(MemberId.server(peer), message)

    def _note(self, output: CoreOutput) -> None:
        for resolution in output.resolved:
            self.history.resolutions[resolution.token] = resolution
        for event in output.events:
            if event.kind == "request_held":
                self.hosted.held.add(event.data["sequence"])
            if event.kind == "cell_restarted":
                self.hosted.held &= {
                    record.sequence for record in self.core.parts.requests.records(1) if record.is_held
                }
            self.history.core_event(self.number, event.kind, event.data, self.world.now_us)
            if self.maintenance is not None:
                data = as_replayed(*event) if isinstance(event, ReplayedEvent) else event.data
                self.maintenance.record(event.kind, **data)
            if event.kind == "repaired":
                check_can_go_on([self], self.history)
            if event.kind == "standing_changed" and event.data["former"] == MemberState.LEARNING.value:
                note_resumed(self)
        self.hosted.held -= {resolution.sequence for resolution in output.resolved}

    def _move(self, output: CoreOutput) -> None:
        if output.joins_with is not None:
            assert isinstance(self.agreement, Node)
            payload = encode_joiners(*output.joins_with)
            self.propose_change(ServerJoined(self.number, self.agreement.identity.incarnation, payload))
        for server in output.departures:
            self.propose_change(ServerLeft(server, fenced=False))
        if output.is_leaving:
            self.propose_change(ServerLeft(self.number, fenced=False))
        if output.must_rejoin:
            self.rejoin()
        elif output.must_restart:
            self._start_again(MemberState.RETURNING)
        else:
            self._arm_core()

    def _arm_core(self) -> None:
        """Have the core's timer called when something is due that cannot wait for the next tick."""
        due_ms = self.core.next_due_ms()
        if due_ms is None or self._is_core_armed:
            return
        self._is_core_armed = True

        def due() -> None:
            self._is_core_armed = False
            if self._missed is None:
                self.core.on_timer(self.world.now_ms)
                self.touch()

        self.later(max(1, due_ms * 1000 - self.world.now_us), due)

    def _repair(self, output: CoreOutput) -> None:
        self._local_parts.check(output, self.core.parts.repair)
        for domain, part in output.parts:
            try:
                self.spool.keep(part.point, domain, part.index, part.data)
            except OSError:
                self.history.event(self.number, "state_part_lost")
        for wanted in output.parts_wanted:
            data = self.spool.read(wanted.point, wanted.domain, wanted.part_index) or b""
            part_read = Part(wanted.point, wanted.domain, wanted.part_index, data)
            if wanted.receiver is None:
                self.core.on_part(part_read)
                self.touch()
            else:
                self.history.event(self.number, "part fetched")
                self.post(MemberId.server(wanted.receiver), part_read)
        for point in output.points_ended:
            self.spool.drop(point)
        for domain, image in output.boots:
            self.core.note_image(domain, image)
            if (former := self.core.former_of(domain)) is not None:
                self.hosted.resume(domain, former)
            elif (disk := self.core.clean_disk_of(domain)) is not None:
                self.hosted.boot_clone(domain, image, self.clean_disks.clone(disk, domain))
            else:
                self.hosted.boot_fresh(domain, image)
        for domain in output.boots_from_disk:
            self.core.note_image(domain, self.hosted.images.get(domain, ""))
            self.hosted.boot_from_disk(domain)

    def _propose(self, payload: bytes) -> None:
        assert isinstance(self.agreement, Node)
        try:
            self.agreement.propose(payload, self.world.now_ms)
        except ProposalError:
            self.core.on_proposal_refused(payload)
        self.touch()

    def propose_change(self, change: Change) -> None:
        """Have a change of the members ordered."""
        assert isinstance(self.agreement, Node)
        self.agreement.propose_change(change, self.world.now_ms)
        self.touch()

    # -- domains -----------------------------------------------------------------------------------------------

    @property
    def domains(self) -> dict[DomainId, FakeDomain]:
        """Those that run."""
        return self.hosted.running

    def misbehave(self, domain: DomainId, misbehaviour: Misbehaviour) -> None:
        """From now on a domain is faulty."""
        self.hosted.misbehaviours[domain] = misbehaviour
        self.history.ended.pop(domain, None)
        self.history.faulty[domain] = type(misbehaviour).__name__

    def slow_down(self, domain: DomainId, factor: int) -> None:
        """A domain takes `factor` times as long for everything."""
        self.hosted.slowness[domain] = factor

    def kill_domain(self, domain: DomainId, reason: str = "killed") -> None:
        """The domain's process or connection ends; the manager is told."""
        if self.is_up:
            self.hosted.kill(domain, reason)
