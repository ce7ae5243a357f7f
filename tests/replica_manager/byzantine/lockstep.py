"""A cell of `ByzantineCore`s with fake domains. Messages, writes and frames take no time; `run` moves the clock."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any

import msgspec

from agreement.pbft.certificates import Signatures
from agreement.pbft.context import Settings as AgreementSettings
from agreement.pbft.membership import OPERATOR, Membership
from agreement.pbft.messages import Command, Reconfigure, Request
from exec_wrapper.protocol.wire import Execute, FromWrapper, ToWrapper
from replica_manager.byzantine.client_messages import Reply, Result, Submit, ToClient
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.byzantine.messages import PeerMessage
from replica_manager.byzantine.output import Boot, Discard, NamedEvent, Output
from replica_manager.byzantine.settings import Application, Settings
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import DomainId
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, key_of, membership_of
from tests.simulation.fake_domain import DomainDied, FakeDisk, FakeDomain
from tests.simulation.fake_part_spool import MemorySpool
from tests.simulation.fake_storage import FakeStableStorage

START_US = 1_700_000_000_000_000
TICK_MS = 50
SETTINGS = Settings(
    AgreementSettings(heartbeat_ms=50, election_ms=400, stall_ms=100, calm_slots=8, history_slots=64),
    is_founder=True,
    refresh_updates_max=5,
    update_delay_ms=0,
    execution_limit_ms=1000,
    state_ms=2000,
)
_decode = msgspec.msgpack.Decoder(PeerMessage).decode


class Domain(FakeDomain):
    """The register service with more commands: `die`, `hang`, and `random KEY`, which stores the domain's `luck`."""

    def __init__(self, name: str, disk: FakeDisk, image: str) -> None:
        super().__init__(name, rows_per_part=2, disk=disk)
        self.image, self.luck, self.is_hanging, self.is_suspended = image, name.encode(), False, False

    def receive(self, frame: ToWrapper) -> list[FromWrapper]:
        if isinstance(frame, Execute):
            if frame.payload == b"die":
                raise DomainDied
            self.is_hanging |= frame.payload == b"hang"
            if frame.payload.startswith(b"random "):
                frame = frame._replace(payload=b"set %b %b" % (frame.payload[7:], self.luck))
        return [] if self.is_hanging else super().receive(frame)


class Server:
    """One server: its core, its log and its domains."""

    def __init__(self, cell: Cell, number: int, settings: Settings) -> None:
        self.cell, self.id, self.settings = cell, number, settings
        self.signer, self.storage = FakeSigner(key_of(number)), FakeStableStorage()
        self.disks: dict[DomainId, FakeDisk] = {}
        self.events: list[NamedEvent] = []
        self.boots: list[Boot] = []
        self.discards: list[Discard] = []
        self.is_disk_slow = False
        """While this is set, no write becomes durable."""
        self.start()

    def start(self) -> None:
        """Start the process, or restart it from its log and its disks."""
        self.domains: dict[DomainId, FakeDomain] = {}
        self.spool, self.is_up, self._unwritten = MemorySpool(), True, list[Output]()
        cell = self.cell
        arguments = (self.id, cell.first, Signatures(self.signer), self.settings, self.storage.scan, self.spool)
        self.core = cell.core_type(
            *arguments, wall_us=cell.wall_us, random=cell.random, is_wrapped=lambda: cell.is_wrapped, now_ms=cell.now_ms
        )

    def cut_power(self) -> None:
        """Stop, and lose what the domains have not synced."""
        self.is_up = False
        for disk in self.disks.values():
            disk.lose(disk.unsynced_count)

    @property
    def domain(self) -> Any:
        """The domain that serves."""
        return self.domains[DomainId(self.core.status().domains[0].domain)]

    def kill_domain(self, domain: str) -> None:
        del self.domains[DomainId(domain)]
        self.core.on_domain_gone(DomainId(domain), "it died", self.cell.now_ms)

    def seen(self, kind: str) -> list[dict[str, Any]]:
        """Return the data of the events of one kind."""
        return [event.data for event in self.events if event.kind == kind]

    def step(self) -> bool:
        """Perform one output, and return whether anything happened."""
        cell, core, output = self.cell, self.core, self.core.take_output()
        self.events += output.events
        self._unwritten += [output] if output.token is not None else []
        for receiver, message in output.sends:
            cell.send(self.id, receiver, message)
        cell.replies += [] if output.offer is None else [(self.id, "alice", output.offer)]
        cell.replies += [(self.id, client, message) for client, message in output.replies]
        for name, frame in output.frames:
            self._feed(name, frame)
        for name, action in output.power:
            self._power(name, action)
        for boot in output.boots:
            self._boot(boot)
        for discard in output.discards:
            assert discard.domain not in self.domains
            self.disks.pop(discard.domain, None)
            self.discards.append(discard)
        is_busy = output != Output()
        while self._unwritten and not self.is_disk_slow:
            written, is_busy = self._unwritten.pop(0), True
            self.storage.write(written.writes)
            core.on_persisted(written.token or 0, cell.now_ms)
        return is_busy

    def _feed(self, name: DomainId, frame: ToWrapper) -> None:
        if (domain := self.domains.get(name)) is None:
            return
        assert not getattr(domain, "is_suspended", False), f"{name} is suspended, and got {frame}"
        try:
            answers = domain.receive(frame)
        except DomainDied:
            self.kill_domain(name)
            return
        if answers:
            self.core.on_domain_frames(name, answers, self.cell.now_ms)

    def _power(self, name: DomainId, action: PowerAction) -> None:
        if action is PowerAction.DESTROY:
            self.domains.pop(name, None)
        elif action in (PowerAction.SUSPEND, PowerAction.RESUME) and name in self.domains:
            vars(self.domains[name])["is_suspended"] = action is PowerAction.SUSPEND
        self.core.on_power_done(name, action, self.cell.now_ms)

    def _boot(self, boot: Boot) -> None:
        self.boots.append(boot)
        if boot.is_fresh:
            self.disks[boot.domain] = FakeDisk()
        if boot.domain not in self.disks or boot.image == "broken":
            self.core.on_domain_gone(boot.domain, "it cannot boot", self.cell.now_ms)
            return
        self.domains[boot.domain] = domain = self.cell.domain_type(boot.domain, self.disks[boot.domain], boot.image)
        self.core.on_domain_linked(boot.domain, domain.hello(), self.cell.now_ms)


class Cell:
    """Servers with ids from 0, and the clients alice and bob."""

    def __init__(
        self,
        mode: str = "pbft",
        weights: Sequence[int] = (1, 1, 1, 1),
        f: int = 1,
        application: Application | None = None,
        domain_type: Callable[[str, FakeDisk, str], FakeDomain] = Domain,
        core_type: Callable[..., ByzantineCore] = ByzantineCore,
        is_wrapped: bool = False,
        **settings: Any,
    ) -> None:
        """`settings` replace fields of `SETTINGS`."""
        self.is_wrapped = is_wrapped
        encoded = (application or Application()).encode()
        rules = msgspec.structs.replace(RULES, has_passive_servers=mode == "rebft", application=encoded)
        self.first: Membership = membership_of(weights, f, rules=rules)
        self.domain_type, self.core_type, self.settings = domain_type, core_type, replace(SETTINGS, **settings)
        self.now_ms = self._count = 0
        self.network: Callable[[int, int, Any], Any] = lambda _sender, _receiver, message: message
        """Returns the message that arrives instead, or None."""
        self.sent: list[tuple[int, int, PeerMessage]] = []
        self.replies: list[tuple[int, str, ToClient]] = []
        self._clients = Signatures(FakeSigner(key_of(OPERATOR), *(one.key for one in self.first.clients)))
        self.servers = [Server(self, number, self.settings) for number in range(len(weights))]
        self.settle()

    def __getitem__(self, number: int) -> Server:
        return self.servers[number]

    def wall_us(self) -> int:
        return START_US + 1000 * self.now_ms

    def random(self) -> bytes:
        self._count += 1
        return self._count.to_bytes(16)

    def add_server(self) -> Server:
        """Start a server that is not a member yet."""
        self.servers.append(Server(self, len(self.servers), replace(self.settings, is_founder=False)))
        return self.servers[-1]

    def send(self, sender: int, receiver: int, message: PeerMessage) -> None:
        self.sent.append((sender, receiver, message))
        arrived = self.network(sender, receiver, message)
        if arrived is not None and receiver < len(self.servers) and self[receiver].is_up:
            self[receiver].core.receive(sender, _decode(msgspec.msgpack.encode(arrived)), self.now_ms)

    def settle(self) -> None:
        """Work until nothing is left to do."""
        for _ in range(10_000):
            if not sum(server.step() for server in self.servers if server.is_up):
                return
        raise AssertionError("the cell does not come to rest")

    def run(self, duration_ms: int) -> None:
        """Let time pass."""
        for _ in range(0, duration_ms, TICK_MS):
            self.now_ms += TICK_MS
            for server in self.servers:
                if server.is_up:
                    server.core.on_timer(self.now_ms)
            self.settle()

    def run_until(self, condition: Callable[[], object], limit_ms: int = 20_000) -> None:
        end_ms = self.now_ms + limit_ms
        while not condition():
            assert self.now_ms < end_ms, [server.core.status() for server in self.servers]
            self.run(TICK_MS)

    def request(
        self, *operations: bytes, client: str = "alice", command: Command | Reconfigure | None = None, replier: int = 0
    ) -> Request:
        """Return a signed request with a new number, in session 0."""
        self._count += 1
        return self._clients.signed_request(self.first, Request(client, 0, self._count, replier, operations, command))

    def submit(self, *operations: bytes, **options: Any) -> Request:
        """Send a new request to every running server, and work until nothing is left to do."""
        request = self.request(*operations, **options)
        for server in self.servers:
            if server.is_up:
                assert not server.core.on_client(request.client, Submit(request), self.now_ms)
        self.settle()
        return request

    def results(self, request: Request, index: int = 0) -> dict[int, Result]:
        """Return each server's last result of one operation."""
        return {
            server: reply.results[index - reply.first]
            for server, _, reply in self.replies
            if isinstance(reply, Reply)
            and reply.request == request.digest
            and 0 <= index - reply.first < len(reply.results)
        }

    def is_answered(self, request: Request, index: int = 0) -> bool:
        """Return whether `f + 1` servers have sent the same result."""
        counts = Counter((one.outcome, one.digest) for one in self.results(request, index).values())
        return max(counts.values(), default=0) > self.first.f

    def call(self, *operations: bytes, **options: Any) -> Request:
        """Submit a request, and let time pass until its last operation is answered."""
        request = self.submit(*operations, **options)
        self.run_until(lambda: self.is_answered(request, max(len(operations), 1) - 1))
        return request

    def write(self, count: int) -> None:
        """Call this many requests that each set another key."""
        for _ in range(count):
            self.call(b"set k%d %b" % (self._count, sha256(self.random()).hexdigest()[:4].encode()))

    def reconfigure(self, **changes: Any) -> None:
        """Order the next membership, and wait until its epoch has begun on server 0."""
        membership = self[0].core.context.agreement.membership.successor(**changes)
        self.call(client=OPERATOR, command=Reconfigure(membership))
        self.run_until(lambda: self[0].core.status().epoch == membership.epoch)

    def states(self, *numbers: int) -> list[dict[bytes, bytes]]:
        """Return the rows of these servers' domains; by default, of all."""
        return [self[number].domain.rows for number in numbers or range(len(self.servers))]

    def has_equal_states(self, *numbers: int) -> bool:
        first, *others = self.states(*numbers)
        return all(other == first for other in others)
