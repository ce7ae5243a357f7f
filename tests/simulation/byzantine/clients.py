"""The shell around a `VotingCore`, and a client that follows no rules."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.messages import Command, Handover, Reconfigure, Request
from agreement.pbft.pending import SMALL_FRACTION
from replica_manager.byzantine.client_messages import Recall, Submit
from replica_manager.byzantine.messages import StateWanted
from replica_manager.client.voting_core import Action, Decided, Noted, Send, VotingCore, VotingSettings
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import FakeSigner, key_of
from tests.simulation.byzantine.options import ELECTION_MS, FAULTY_CLIENT
from tests.simulation.byzantine.order import FORGED
from tests.simulation.byzantine.server import START_US
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell

DEADLINE_MS = 20_000
"""A client gives up on a reply that no server has. The operation must get a result in the order all the same."""


@dataclass(slots=True)
class Call:
    """An operation or a command, as its client saw it."""

    client: str
    payload: bytes
    """Empty for a command."""
    invoked_us: int
    replied_us: int = -1
    outcome: Outcome | None = None
    reply: bytes = b""


class SimulatedClient:
    """A correct client, or the operator."""

    def __init__(self, cell: Cell, name: str) -> None:
        self._cell, self._world, self.address = cell, cell.world, name
        signatures = Signatures(FakeSigner(key_of(name)))
        self.settings = settings = VotingSettings(
            DEADLINE_MS,
            stall_ms=120,
            pause_ms_max=500,
            last_chance_ms=1000,
            ms_per_mib=2 * ELECTION_MS * 2**20 // cell.options.timely_bytes,
            large_bytes=cell.options.timely_bytes // SMALL_FRACTION,
            read_ms=400,
            survey_ms=100,
            has_lanes=True,
            held_read_ms=200,
        )
        self.core = VotingCore(
            name,
            Epochs(cell.first, signatures),
            signatures,
            settings,
            self._wall_us,
            lambda: cell.world.random.randbytes(16),
        )
        self.calls: list[Call] = []
        self._timer_ms = float("inf")
        cell.network.join(name, self._receive)

    def _wall_us(self) -> int:
        return START_US + self._world.now_us

    def submit(self, *work: bytes | Reconfigure | Command) -> None:
        """Submit operations or commands."""
        for one in work:
            token, now_ms = len(self.calls), self._world.now_ms
            self.calls.append(Call(self.address, one if isinstance(one, bytes) else b"", self._world.now_us))
            if isinstance(one, bytes):
                self.core.submit(token, one, now_ms)
            else:
                self.core.submit_command(token, one, (), now_ms)
        self._pass()

    def link(self) -> None:
        """Exchange handovers with the servers in reach, and connect to those whose keys then fit."""
        cell, core, now_ms = self._cell, self.core, self._world.now_ms
        near = [
            one for one in cell.servers.values() if one.is_up and not cell.network.is_cut(self.address, one.address)
        ]
        for server in near:
            for handover in server.context.epochs.handovers[core.membership.epoch :]:
                if cell.shows_handovers(server, self.address):
                    core.receive(server.id, handover, now_ms)
            if missing := core.epochs.handovers[server.membership.epoch :]:
                cell.send(self, server.address, missing)
        proven = {server.id for server in near if core.membership.server_keys.get(server.id) == server.key}
        for server in sorted(core.connected - proven):
            core.on_lost(server, now_ms)
        for server in sorted(proven - core.connected):
            core.on_connected(server, now_ms)
        for server in near:
            if server.offer is not None:
                cell.send(server, self.address, [server.offer])
        self._pass()

    def _receive(self, address: str, messages: list[Any]) -> None:
        server = self._cell.servers[address]
        for message in messages:
            if isinstance(message, Handover) or self.core.membership.server_keys.get(server.id) == server.key:
                self.core.receive(server.id, message, self._world.now_ms)
        self._pass()

    def _pass(self) -> None:
        world = self._world
        for action in self.core.take_output(world.now_ms):
            self.act(action)
        if (due_ms := self.core.next_timer_ms) < self._timer_ms:
            self._timer_ms = due_ms
            world.after(int(due_ms + 1) * 1000 - world.now_us, lambda: self._on_timer(due_ms))

    def act(self, action: Action) -> None:
        """Carry out one action of the core."""
        cell = self._cell
        match action:
            case Send(server, message):
                cell.reads.on_sent(message)
                for address in cell.addresses_of(server):
                    cell.send(self, address, [message])
            case Decided(token, outcome, reply):
                self._decide(self.calls[token], outcome, reply)
            case Noted(kind, server, detail) if kind != "silent":
                is_by_chance = cell.options.is_best_effort and "a read" in detail
                require(server in cell.suspects or is_by_chance, "no correct server is blamed", f"s{server}: {detail}")
                cell.note("outvoted reply")
            case Handover():
                cell.on_links_changed()

    def _on_timer(self, due_ms: float) -> None:
        if due_ms == self._timer_ms:
            self._timer_ms = float("inf")
            self.core.on_timer(self._world.now_ms)
            self._pass()

    def _decide(self, call: Call, outcome: Outcome, reply: bytes) -> None:
        require(call.outcome is None, "an operation has one outcome", call)
        call.replied_us, call.outcome, call.reply = self._world.now_us, outcome, reply
        self._cell.log(f"{call}")


class FaultyClient:
    """Equivocates, replays and forges. It writes only to a key of its own, so its requests need no history."""

    address = FAULTY_CLIENT

    def __init__(self, cell: Cell, first_count: int = 0) -> None:
        self._cell, self._draw = cell, cell.world.random
        self._signatures = Signatures(FakeSigner(key_of(FAULTY_CLIENT)))
        self._count = first_count
        self._sent: list[Request] = []

    def act(self) -> None:
        """Do one thing, chosen at random."""
        draw, cell = self._draw, self._cell
        first = self._request(draw.choice((self._count, self._count, draw.randrange(self._count + 1), 2**62)))
        match draw.randrange(6):
            case 0:
                choices = [Submit(first), Submit(self._request(first.number, session=first.session))]
            case 1:
                cell.send(self, draw.choice(list(cell.servers)), [Submit(first)])
                return
            case 2:
                ordered = [request for batch in cell.order.batches for request in batch.requests]
                choices = [Submit(draw.choice(ordered + self._sent))]
            case 3:
                forged = replace(first, operations=(b"set z " + FORGED,))
                choices = [Submit(forged), Submit(replace(forged, client="alice")), Submit(replace(forged, client="x"))]
            case 4:
                choices = [Submit(self._sign(replace(first, **fields))) for fields in self._invalid_fields()]
            case _:
                summary = draw.choice(self._sent).summary
                choices = [Recall(summary, (0, 255)), Recall(replace(summary, operation_count=256), (7,))]
        for address in cell.servers:
            cell.send(self, address, [draw.choice(choices)])

    def replace_request(self, addresses: list[str], count: int) -> None:
        """Send these servers a series of requests, each of which replaces the one before it."""
        messages = [Submit(self._request(2**40 + self._count, session=0)) for _ in range(count)]
        for address in addresses:
            self._cell.send(self, address, messages)

    def _invalid_fields(self) -> list[dict[str, Any]]:
        return [
            {"operations": (b"set z " + FORGED + bytes(self._cell.options.request_bytes_max),)},
            {"operations": (FORGED,), "command": StateWanted().command},
            {"operations": (FORGED,), "command": Reconfigure(self._cell.first.successor(f=0))},
            {"operations": (), "replier": 255},
        ]

    def _request(self, number: int, session: int | None = None) -> Request:
        self._count += 1
        session = self._draw.randrange(4) if session is None else session
        request = Request(FAULTY_CLIENT, session, number, 0, (self._cell.payload_of(b"append z m%d" % self._count),))
        self._sent.append(self._sign(request))
        return self._sent[-1]

    def _sign(self, request: Request) -> Request:
        return self._signatures.signed_request(self._cell.first, request)
