"""Q3 and Q4: what the servers report during planned stops, and the checks that this is bounded and hides no fault.

The servers run the production tracker and judgement. The checker knows who has really announced a stop. Nothing here
schedules an action or draws a number, so a seed takes the same course with and without it.
"""

from collections import Counter
from typing import TYPE_CHECKING, Any

from agreement.identifiers import MemberId
from agreement.paxos.node import Node
from replica_manager.core.health.judgement import Facts, is_back, judge
from replica_manager.protocol.health import Kind
from replica_manager.protocol.identifiers import member_name
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Links
from replica_manager.protocol.roles import Role
from replica_manager.records.events.alarms import alarm_of
from replica_manager.server.health_monitor import HealthMonitor
from replica_manager.server.maintenance import MaintenanceTracker
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer

LOOK_MS = 100
SECONDS_TO_EARN_ONE = 4


class SimulatedMaintenance:
    """The maintenance of one process of a server. It implements `Run`."""

    def __init__(self, server: SimulatedServer, stopped_ms: int | None) -> None:
        """`stopped_ms` is when the previous process exited after a planned stop; None if it ended in another way."""
        self._server, self._world, self._limit_ms = server, server.world, server.options.maintenance_ms
        ago_ms = None if stopped_ms is None else self._world.now_ms - stopped_ms
        self.tracker = MaintenanceTracker(
            server.own,
            self._limit_ms,
            lambda: self,
            lambda: self._world.now_ms,
            stopped_ago_ms=ago_ms,
            is_replacement=False,
        )
        self._look_at_ms = 0
        self._announced = set() if stopped_ms is None else {server.own}
        """The members that have announced a stop to this process, and have not said since that they are back."""
        self._unreported: set[MemberId] = set()
        """Those of the others for which no `maintenance_overdue` was raised."""
        self._excused: frozenset[MemberId] = frozenset()
        self._used_ms: Counter[MemberId] = Counter()
        self._counted_ms = self._world.now_ms

    def announce(self) -> None:
        """Begin a planned stop."""
        self._announced.add(self._server.own)
        self.tracker.announce()

    # -- the tracker's links and events ------------------------------------------------------------------------

    def linked_peers(self) -> list[MemberId]:
        """See `Run`. Simulated witnesses take no part in maintenance."""
        server = self._server
        linked = (peer for peer in server.peers if peer.own in self._heard_by(server.own))
        return [peer.own for peer in linked]

    def post_maintenance(self, member: MemberId, message: Maintenance) -> None:
        """See `Run`. The message arrives at once."""
        receiver = self._server.peers[member.number].maintenance
        assert receiver is not None
        receiver.receive(self._server.own, message)

    def receive(self, member: MemberId, message: Maintenance) -> None:
        """Take a peer's message."""
        self._count_time()
        for members in (self._announced, self._unreported):
            (members.add if message.is_on else members.discard)(member)
        self.tracker.on_message(member, message)
        self._count_time()

    def record(self, kind: str, /, **data: Any) -> None:
        """Raise the alarm of an event, unless maintenance explains it."""
        server, alarm = self._server, alarm_of(kind, data)
        if kind.startswith("maintenance_"):
            server.history.event(server.number, kind)
        if alarm is None:
            return
        if self.tracker.explains(kind, data):
            absent = {"server_left": data.get("left_server"), "server_rejoins": server.number}.get(alarm)
            is_announced = absent is not None and MemberId.server(absent) in self._announced
            require(is_announced, "maintenance hides no alarm", (server.number, kind, data))
            return
        server.history.alarms.append((server.number, alarm))
        if alarm == "maintenance_overdue":
            self._unreported = {one for one in self._unreported if str(one) != data["member"]}

    def look(self) -> None:
        """Let the tracker end what is over, and check the rules."""
        if self._world.now_ms < self._look_at_ms:
            return
        self._look_at_ms = self._world.now_ms + LOOK_MS
        self._count_time()
        self.tracker.look(lambda: is_back(self._facts(self.tracker.members)))
        self._count_time()
        self._check_bounds()
        if self.tracker.members:
            self._check_health()

    def _heard_by(self, member: MemberId) -> list[MemberId]:
        network = self._server.network
        return [one for one in network.members if one != member and not network.is_cut(member, one)]

    def _facts(self, maintenance: frozenset[MemberId]) -> Facts:
        """Return the facts of a server that has a current report from each member that it can reach."""
        server, node = self._server, self._server.agreement
        assert isinstance(node, Node)
        monitor = HealthMonitor(server.core, silence_ms=1, unanswered_ms=1)
        monitor.is_listening = True
        for member in self._heard_by(server.own):
            incarnation = node.configuration.latest_incarnation(member) or 0
            if member.is_server:
                peer = server.peers[member.number]
                incarnation = peer.agreement.identity.incarnation if peer.is_serving else 0
            monitor.on_links(member, Links(incarnation, self._heard_by(member)))
        return monitor.facts(node, maintenance=maintenance, is_stopping=self.tracker.is_stopping)

    # -- the checker -------------------------------------------------------------------------------------------

    def _count_time(self) -> None:
        passed_ms, self._counted_ms = self._world.now_ms - self._counted_ms, self._world.now_ms
        for member in {*self._used_ms, *self._excused}:
            change_ms = passed_ms if member in self._excused else -passed_ms // SECONDS_TO_EARN_ONE
            self._used_ms[member] = max(0, self._used_ms[member] + change_ms)
        self._excused = self.tracker.members - {self._server.own}

    def _check_bounds(self) -> None:
        number = self._server.number
        require(self.tracker.members <= self._announced, "maintenance is announced", (number, self.tracker.members))
        for member in self._excused:
            # The tracker rounds the time that is earned back once for each window, and the checker at each look.
            is_within = self._used_ms[member] <= self._limit_ms + LOOK_MS
            require(is_within, "maintenance is bounded", f"{member} at server {number}: {self._used_ms[member]} ms")
        require(self._unreported <= self._excused, "overdue maintenance raises an alarm", (number, self._unreported))

    def _check_health(self) -> None:
        """Compare the server's health with what it would report without maintenance."""
        server, planned = self._server, self.tracker.members
        if server.core.member_state is not MemberState.SERVING:
            return
        shown, real = judge(self._facts(planned)), judge(self._facts(frozenset()))
        is_honest = shown.state != "serving" and shown.faults_tolerated_now == real.faults_tolerated_now
        require(is_honest, "maintenance counts as a fault", (server.number, shown, real))
        absent, cell = [member_name(member) for member in planned], server.core.cell
        copies = cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)
        sound = Counter(f"server {one.server} " for one in copies if not one.suspicion)
        intact = tuple(name for name, count in sound.items() if count >= len(cell.mode.first_roles))
        for hidden in set(real.conditions) - set(shown.conditions):
            if hidden.kind is Kind.REPLICA_MISSING:
                is_excused = hidden.text.startswith(intact)
            else:
                is_absence = hidden.kind in (Kind.SERVER_MISSING, Kind.LINK_MISSING)
                is_excused = is_absence and any(name in hidden.text for name in absent)
            require(is_excused, "maintenance hides no condition", f"{hidden.text}, with {absent} in maintenance")
