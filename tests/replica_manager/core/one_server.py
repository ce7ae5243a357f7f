"""One server whose peers are played by the test."""

import asyncio
import random
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

from agreement.identifiers import Identity
from agreement.paxos.node import Node
from agreement.paxos.settings import AgreementSettings
from exec_wrapper.protocol.wire import WrapperHello
from replica_manager.core.execution.errors import LinkError
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import PeerMessage
from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.events.log import EventLog
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.domains.local_domains import DomainLink, LocalDomains
from replica_manager.server.health_monitor import HealthMonitor
from replica_manager.server.maintenance import MaintenanceState
from replica_manager.server.ordering.member_driver import AgreementDriver, DriverHandler
from replica_manager.server.peers.channel import PeerChannel
from replica_manager.server.peers.interface import ChannelHandler
from replica_manager.server.replica import ReplicaServer, ServerHooks
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.stored_state import LogCompactor
from replica_manager.server.tally import Tally
from replica_manager.server.transfer.state_export import StateSource
from replica_manager.system.clock import SystemClock, monotonic_ms
from tests.replica_manager.core.lockstep_cell import core_settings, new_core
from tests.replica_manager.server.peers.peers import S0, S1, W0
from tests.simulation.fake_hypervisor import FakeHypervisor
from tests.simulation.fake_part_spool import MemorySpool
from tests.simulation.fake_peer_transport import FakePeerNetwork
from tests.simulation.fake_storage import FakeStableStorage

NOWHERE = StateSource("cell", 1024, lambda: "", lambda: 0)


class NoClocks(ClockMonitor):
    """For a server whose peers send no clock readings."""

    def __init__(self) -> None:
        """Read no configuration."""


class OneServer:
    """The shell of server 0 with a real node, on a network in memory."""

    def __init__(self, member_state: MemberState = MemberState.SERVING, audit: AuditLog | None = None) -> None:
        self.events = EventLog(0, lambda: 0)
        self.stopped: list[str] = []
        self.outdated: list[ReleaseTooOld] = []
        self.network = FakePeerNetwork()
        core = new_core(core_settings(0, 1), 0, member_state)
        hooks = ServerHooks(
            rejoin=lambda reason, _incarnation: self.stopped.append(reason),
            end_outdated=self.outdated.append,
            on_staying=lambda: None,
            on_restart_wanted=lambda: None,
            before_first_answer=lambda: None,
            on_member_state=lambda _state: None,
            fencing=lambda: None,
            importing=lambda: None,
            outage=lambda: None,
            site_certificate=lambda: None,
        )
        monitor, log = HealthMonitor(core, 4_000, 5_000), LogCompactor(20_000, 1 << 28)
        monitor.is_listening = True
        self.server = server = ReplicaServer(
            *(core, self.events, Tally(bool), SystemClock(), NoClocks(), monitor, log, hooks),
            audit=audit,
            recorder=None,
            pause_mark=Path("/nonexistent"),
            maintenance=Mock(MaintenanceState, is_stopping=False, members=frozenset()),
        )
        handler = ChannelHandler(server.on_peer_messages, server.on_peer_up, server.on_peer_down, server.on_peer_event)
        self.channel: PeerChannel[PeerMessage] = PeerChannel(
            PeerMessage, handler, lambda peer_handler: self.network.transport(S0, peer_handler)
        )
        members = [Identity(member, 1) for member in (S0, S1, W0)]
        node = Node.bootstrap(members[0], AgreementSettings(), members, random.Random(1), monotonic_ms())
        self.driver = AgreementDriver(
            node,
            FakeStableStorage(),
            post=self.channel.queue,
            flush=server.flush,
            handler=DriverHandler(server.on_deliveries, server.on_agreement_events, lambda _: None, on_written=None),
        )
        server.attach(
            self.driver, self.channel, _no_domains(server), MemorySpool(), _boot_nothing, NOWHERE, lambda _: None
        )

    def kinds(self) -> list[str]:
        return [event.kind for event in self.events.since(0, 100)]


async def _boot_nothing(_domain: DomainId) -> str | None:
    return "there are no domains here"


def _no_domains(server: ReplicaServer) -> LocalDomains:
    loop = asyncio.get_running_loop()

    def call_soon(_delay_s: float, action: Callable[[], None]) -> None:
        loop.call_soon(action)

    async def connect(*_: object) -> tuple[DomainLink, WrapperHello]:
        raise LinkError("there are no domains here")

    return LocalDomains(FakeHypervisor(time.monotonic, call_soon), connect, server, lambda: 0.25)
