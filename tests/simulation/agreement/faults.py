"""What goes wrong during the safety phase, and the operator who brings members back."""

import random

from agreement.identifiers import MemberId
from agreement.paxos.context import Role
from agreement.paxos.node import Node
from tests.simulation.agreement.cluster import Cluster

OPERATOR_INTERVAL_MS = 500


class Faults:
    """Draws one fault after the other until `stop`."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._is_over = False
        self._actions = [
            (self._crash_and_restart, 6),
            (self._isolate_server, 4),
            (self._turn_partition, 5),
            (self._cut_one_way, 4),
            (self._heal, 4),
            (self._pause, 3),
            (self._stall_disk, 2),
            (self._lose_memory, 3),
            (self._order_departure, 2),
            (self._crash_several, 1),
        ]
        if cluster.options.restores_copies:
            self._actions.append((lambda: cluster.copy_or_restore(self._any_member()), 20))
        self._schedule_next()

    def stop(self) -> None:
        """Stop causing faults."""
        self._is_over = True

    def _schedule_next(self) -> None:
        interval_ms = self._cluster.options.fault_interval_ms
        self._cluster.after(self._rng.randint(1, 2 * interval_ms), self._strike)

    def _strike(self) -> None:
        if self._is_over:
            return
        actions, weights = zip(*self._actions, strict=True)
        self._rng.choices(actions, weights)[0]()
        self._schedule_next()

    def _any_member(self) -> MemberId:
        return self._rng.choice(sorted(self._cluster.disks))

    def _any_server(self) -> MemberId:
        return self._rng.choice([member for member in sorted(self._cluster.disks) if member.is_server])

    def _crash_and_restart(self) -> None:
        self._down_for(self._any_member(), self._rng.choice((1, 300, 3_000)))

    def _crash_several(self) -> None:
        for member in sorted(self._cluster.disks):
            if self._rng.random() < 0.7:
                self._down_for(member, self._rng.choice((1, 1_000)))

    def _down_for(self, member: MemberId, duration_ms: int) -> None:
        self._cluster.crash(member)
        self._cluster.after(duration_ms, lambda: self._cluster.restart(member))

    def _pause(self) -> None:
        process = self._cluster.processes.get(self._any_member())
        if process is not None:
            process.pause()
            self._cluster.after(self._rng.choice((100, 700, 3_000)), process.resume)

    def _stall_disk(self) -> None:
        process = self._cluster.processes.get(self._any_member())
        if process is not None:
            process.stall_disk(self._rng.choice((200, 1_000, 5_000)))

    def _isolate_server(self) -> None:
        """Cut one server from the other servers, but not from the witnesses."""
        server = self._any_server()
        others = [member for member in self._cluster.disks if member.is_server]
        self._cluster.network.heal()
        self._cluster.network.cut([server], others)
        self._cluster.network.cut(others, [server])

    def _turn_partition(self) -> None:
        """Split all members into two new sides. The witnesses may change sides."""
        sides: tuple[list[MemberId], list[MemberId]] = ([], [])
        for member in sorted(self._cluster.disks):
            sides[self._rng.randrange(2)].append(member)
        self._cluster.network.split(sides)

    def _cut_one_way(self) -> None:
        sender, receiver = self._any_member(), self._any_member()
        self._cluster.network.cut([sender], [receiver])

    def _heal(self) -> None:
        self._cluster.network.heal()

    def _lose_memory(self) -> None:
        member = self._any_member()
        if self._cluster.may_lose_memory(member):
            self._cluster.lose_memory(member)

    def _order_departure(self) -> None:
        if self._cluster.options.has_witnesses:
            self._cluster.order_departure(self._any_server(), self._any_server())


class Operator:
    """Brings back the servers that have left, each as a learner with an empty disk and a new incarnation."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._starting_since: dict[MemberId, int] = {}
        self.restarts_all = False
        """Whether every stopped member is started again, since one may have been fenced."""
        self._is_over = False
        self._act()

    def stop(self) -> None:
        """Stop bringing servers back."""
        self._is_over = True

    def _act(self) -> None:
        if self._is_over:
            return
        if self._cluster.options.restores_copies:
            self._cluster.exchange_reports()
        for member in sorted(self._cluster.disks) if self.restarts_all else ():
            self._cluster.restart(member)
        for process in list(self._cluster.servers):
            if process.is_rejoin_wanted:
                self._cluster.lose_memory(process.identity.member)
            else:
                process.maybe_ask_to_join()
                self._maybe_vouch(process.identity.member)
        self._cluster.after(OPERATOR_INTERVAL_MS, self._act)

    def _maybe_vouch(self, member: MemberId) -> None:
        """Without witnesses, declare a server lost if the cell waits for it and its disk is gone."""
        cluster = self._cluster
        node = cluster.processes[member].node
        if not isinstance(node, Node) or node.role is not Role.STARTING:
            self._starting_since.pop(member, None)
            return
        since_ms = self._starting_since.setdefault(member, cluster.now_ms)
        lost = [number for number, incarnation in node.configuration.servers
                if cluster.incarnations[MemberId.server(number)] != incarnation]  # fmt: skip
        if lost and cluster.now_ms - since_ms > 5_000:
            del self._starting_since[member]
            cluster.crash(member)
            cluster.restart(member, vouched=tuple(lost))
