"""All members of a cell, the schedule, and the starts and crashes of processes."""

import copy
import heapq
import random
from collections.abc import Callable

from agreement.changes import decode_batch
from agreement.identifiers import Identity, MemberId
from agreement.output import Event, Output, ServerSuspected
from agreement.paxos.configuration import Configuration
from agreement.paxos.context import Role
from agreement.paxos.messages import Message, ServerLeft
from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END, read_storage
from agreement.paxos.startup import Start
from agreement.paxos.witness import Witness
from agreement.progress import Progress, Seen
from tests.simulation.agreement.checkers import Checkers
from tests.simulation.agreement.network import SimulatedNetwork
from tests.simulation.agreement.options import Options
from tests.simulation.agreement.process import Disk, Process, start_core

FENCE_DELAY_MS = 500
"""A server fences this much later than the server with the next lower id."""


class Cluster:
    """Runs the schedule of one seed."""

    node_type: type[Node] = Node
    witness_type: type[Witness] = Witness
    configuration_type: type[Configuration] = Configuration
    keeps_identity_without_memory = False
    do_disks_lie = False
    believes_older_copies = False
    """Planted mistakes replace these."""

    def __init__(self, options: Options, rng: random.Random) -> None:
        self.options = options
        self.rng = rng
        self.now_ms = 0
        self.settings = options.settings()
        count = options.tolerated_faults
        self.members = [Identity(MemberId.server(number), 1) for number in range(count + 1)]
        if options.has_witnesses:
            self.members += [Identity(MemberId.witness(number), 1) for number in range(count)]
        self.cell = self.configuration_type.first(self.members)
        self.checkers = Checkers(self.cell)
        self.network = SimulatedNetwork(options, rng, self._deliver_after)
        self.disks = {identity.member: Disk() for identity in self.members}
        self.processes: dict[MemberId, Process] = {}
        self.incarnations = {identity.member: 1 for identity in self.members}
        self._departing: dict[MemberId, int] = {}
        self._silent_origins: set[MemberId] = set()
        self._schedule: list[tuple[int, int, Callable[[], None]]] = []
        self._count = 0
        self._seen: dict[tuple[MemberId, MemberId], Seen | None] = {}
        """The latest write that the first member has recorded of the second."""
        self._copies: dict[MemberId, tuple[int, Disk]] = {}
        self._restored: dict[MemberId, int] = {}
        self.older_copy_count = 0
        """How many restored copies were detected."""
        for identity in self.members:
            self._start(identity, Start.BOOTSTRAP)

    # --- the schedule ------------------------------------------------------------------------------------------

    def after(self, delay_ms: int, action: Callable[[], None]) -> None:
        """Put `action` into the schedule."""
        self._count += 1
        heapq.heappush(self._schedule, (self.now_ms + delay_ms, self._count, action))

    def run_until(self, end_ms: int, is_over: Callable[[], bool] | None = None) -> bool:
        """Run the schedule. Return whether `is_over`, which is called every 100 ms, held before `end_ms`."""
        asked_ms = self.now_ms
        while self._schedule and self._schedule[0][0] <= end_ms:
            self.now_ms, _, action = heapq.heappop(self._schedule)
            action()
            if is_over is not None and self.now_ms >= asked_ms + 100:
                asked_ms = self.now_ms
                if is_over():
                    return True
        self.now_ms = end_ms
        return False

    def _deliver_after(self, delay_ms: int, sender: MemberId, receiver: MemberId, message: Message) -> None:
        source = self.processes.get(sender) if self.options.restores_copies else None
        report = None if source is None else (source.progress, self._seen.get((sender, receiver)))
        self.after(delay_ms, lambda: self._deliver(sender, receiver, message, report))

    def _deliver(
        self, sender: MemberId, receiver: MemberId, message: Message, report: tuple[Progress, Seen | None] | None
    ) -> None:
        """Deliver a message with a progress report. A real link sends that first, but this network keeps no order."""
        process = self.processes.get(receiver)
        if process is None:
            return
        if report is not None and not self.believes_older_copies:
            if process.progress.lacks(report[1]):
                assert self._restored.get(receiver) == process.identity.incarnation, "taken for an older copy"
                self.older_copy_count += 1
                self.lose_memory(receiver)
                return
            if report[0].lacks(self._seen.get((receiver, sender))):
                return
        process.receive(sender, message)

    def exchange_reports(self) -> None:
        """Have the running members report their latest writes to each other, even if they send nothing else."""
        for sender, process in self.processes.items():
            for receiver in self.processes.keys() - {sender}:
                self._seen[receiver, sender] = process.progress.after(self._seen.get((receiver, sender)))
        for receiver, process in list(self.processes.items()):
            reachable = [one for one in self.processes if one != receiver and self.network.is_perfect]
            if not self.believes_older_copies and any(
                process.progress.lacks(self._seen.get((one, receiver))) for one in reachable
            ):
                self.older_copy_count += 1
                self.lose_memory(receiver)

    def copy_or_restore(self, member: MemberId) -> None:
        """Copy a member's disk, or restore a copy if all other members have seen later writes.

        A copy in which the member is the only server is not restored. It would continue without hearing from a peer.
        """
        incarnation, disk = self._copies.get(member, (0, self.disks[member]))
        if incarnation != self.incarnations[member]:
            self._copies[member] = (self.incarnations[member], copy.deepcopy(self.disks[member]))
            return
        progress = Progress(incarnation, disk.serial, disk.runs)
        is_known = all(progress.lacks(self._seen.get((other, member))) for other in self.disks if other != member)
        disk.storage.crash(self.rng)
        since = self.checkers.membership.configurations[disk.durable_configuration(self.cell) - 1 :]
        if is_known and all(len(one.servers) > 1 for one in since) and self.may_lose_memory(member):
            self.crash(member)
            self.disks[member] = self._copies.pop(member)[1]
            self._restored[member] = incarnation
            if self.believes_older_copies:
                self._silent_origins.add(member)  # as in `lose_memory`
            self.restart(member)
        elif is_known:
            del self._copies[member]

    def transmit(self, process: Process, output: Output) -> None:
        """Hand the messages of `output` to the network."""
        for receiver, message in output.sends:
            self.network.send(process.identity.member, receiver, message)

    # --- processes ---------------------------------------------------------------------------------------------

    @property
    def servers(self) -> list[Process]:
        """The running servers, by number."""
        return [process for member, process in sorted(self.processes.items()) if member.is_server]

    def nodes(self) -> list[Node]:
        """The cores of the running servers."""
        return [process.node for process in self.servers if isinstance(process.node, Node)]

    def is_running(self, member: MemberId) -> bool:
        """Whether the member's process runs."""
        return member in self.processes

    def _start(self, identity: Identity, start: Start, vouched: tuple[int, ...] = ()) -> None:
        disk = self.disks[identity.member]
        disk.begin_run(self._count)
        types = (self.node_type, self.witness_type)
        rng = random.Random(self.rng.getrandbits(32))
        core = start_core(types, identity, self.settings, self.members, disk, rng, self.now_ms, start, vouched)
        process = Process(self, identity, disk, core, self.options)
        process.does_disk_lie = self.do_disks_lie
        process.takes_proposals = identity.member not in self._silent_origins
        self.processes[identity.member] = process
        process.pump()

    def crash(self, member: MemberId) -> None:
        """Cut the power of one member."""
        process = self.processes.pop(member, None)
        if process is not None:
            process.crash()

    def restart(self, member: MemberId, vouched: tuple[int, ...] = ()) -> None:
        """Start a stopped member with its disk."""
        if self.is_running(member):
            return
        identity = Identity(member, self.incarnations[member])
        is_born = any(self.disks[member].storage.scan(b"", b"\xff"))
        # No member relies on an identity record that was lost, because nothing is sent before it is durable.
        self._start(identity, Start.RECOVERED if is_born else self._start_without_memory(identity), vouched)

    def _start_without_memory(self, identity: Identity) -> Start:
        is_first = identity.incarnation == 1 or self.keeps_identity_without_memory
        return Start.BOOTSTRAP if is_first else Start.WITHOUT_STATE

    def lose_memory(self, member: MemberId) -> None:
        """Replace a member's disk by an empty one, and start it with a new incarnation."""
        self.crash(member)
        self.disks[member] = Disk()
        if self.keeps_identity_without_memory:
            # It would number its entries from 1 again, which would be found before any split is.
            self._silent_origins.add(member)
        else:
            self.incarnations[member] += 1
        identity = Identity(member, self.incarnations[member])
        self._start(identity, self._start_without_memory(identity))

    def on_event(self, process: Process, event: Event) -> None:
        """Without witnesses a silent server is fenced before it is ordered to leave."""
        if isinstance(event, ServerSuspected) and not self.options.has_witnesses:
            rank = process.identity.member.number
            self.after(rank * FENCE_DELAY_MS, lambda: self._fence(process, event.server))

    def _fence(self, process: Process, server: int) -> None:
        if process.is_alive and not process.is_paused and process.identity.member.number != server:
            self.crash(MemberId.server(server))
            node = process.node
            assert isinstance(node, Node)
            process.do(lambda: node.propose_change(ServerLeft(server, fenced=True), self.now_ms))

    # --- what the bound allows ---------------------------------------------------------------------------------

    def may_lose_memory(self, member: MemberId) -> bool:
        """Return whether one more lost disk stays within the fault bound.

        At most `f` members may have left or have lost their disks. Every server of the newest configuration must also
        have left the earlier ones, because until then the disks of their members are needed too. While a change is
        under way, it is not known which members are needed.
        """
        latest = self.checkers.membership.latest
        if self._is_change_under_way(latest.number):
            return False
        for server in latest.server_ids:
            if self.disks[server].durable_configuration(self.cell) < latest.number:
                return False
        return (
            len({member} | {known for known in self.disks if not self._is_whole(known)}) <= len(self.cell.servers) - 1
        )

    def _is_whole(self, member: MemberId) -> bool:
        """Return whether the newest configuration lists the incarnation on the disk of `member`, and will keep it."""
        latest = self.checkers.membership.latest
        process = self.processes.get(member)
        if self._departing.get(member) == self.incarnations[member] or (process and process.is_rejoin_wanted):
            return False
        if self._restored.get(member) == self.incarnations[member] and not self.believes_older_copies:
            return False
        if not self.options.has_witnesses and (process is None or self._is_starting(process)):
            return False  # it may find that its peers went on
        is_present = not member.is_server or member in latest.incarnations
        return is_present and latest.latest_incarnation(member) == self.incarnations[member]

    def _is_starting(self, process: Process) -> bool:
        return isinstance(process.node, Node) and process.node.role is Role.STARTING

    def order_departure(self, asked: MemberId, target: MemberId) -> None:
        """Request the removal of a server that its manager or a peer finds useless. That counts as a fault too."""
        process = self.processes.get(asked)
        if process is None or not self.may_lose_memory(target):
            return
        node = process.node
        assert isinstance(node, Node)
        self._departing[target] = self.incarnations[target]
        left = ServerLeft(target.number, fenced=False)
        process.do(lambda: node.propose_change(left, self.now_ms))

    def _is_change_under_way(self, number: int) -> bool:
        """Return whether any member has voted for a change in this configuration."""
        for disk in self.disks.values():
            slots = read_storage(disk.storage.scan(PREFIX, PREFIX_END)).of(number).slots
            if any(decode_batch(record.batch).change is not None for record in slots.values()):
                return True
        return False
