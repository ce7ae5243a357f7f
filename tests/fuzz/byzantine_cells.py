"""Running cells that receive mutants from one faulty server or client. The faulty party signs whatever it sends.

The corpus of each is its own past traffic, so mutants name slots, views and digests that exist. Nothing may raise, and
the harnesses check that the correct servers still agree.
"""

from collections.abc import Callable, Iterable
from typing import Any

from msgspec.msgpack import encode
from msgspec.structs import replace

from agreement.pbft.attested.evidence import evidence_of, seal
from agreement.pbft.attested.views import new_view_digest
from agreement.pbft.attested.voting import SEALED
from agreement.pbft.certificates import Signatures, statement
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import OPERATOR, Copied, Membership, client_name_of
from agreement.pbft.messages import (
    Commit,
    Forward,
    Kind,
    NewView,
    PrePrepare,
    Request,
    ViewChange,
    Vote,
)
from replica_manager.byzantine.client_messages import (
    AskRole,
    Confirmed,
    EarlyReply,
    NotPromoted,
    ReadContinues,
    ReadOffer,
    ReadOutvoted,
    ReadResults,
    Reads,
    ReadsRefused,
    Recall,
    Result,
    Submit,
    Superseded,
)
from replica_manager.byzantine.messages import (
    Cosigned,
    DigestGiven,
    StateFetched,
    StateWanted,
    Stuck,
    Update,
    Vouch,
    Vouches,
)
from replica_manager.byzantine.passive import body_digest
from replica_manager.byzantine.settings import Application
from replica_manager.byzantine.settlement import ResultVote
from replica_manager.client.voting_core import Decided, Send, VotingCore, VotingSettings
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import FakeSigner, key_of, unsigned
from tests.agreement.pbft.recorded import recorded_attested_cell, recorded_cell
from tests.replica_manager.byzantine.best_effort_cell import Domain as BestEffortDomain
from tests.replica_manager.byzantine.lockstep import TICK_MS, Cell

MESSAGES_PER_CELL = 500
MESSAGES_PER_TICK = 50
SAMPLES_PER_KIND = 6


def samples(messages: Iterable[Any]) -> list[bytes]:
    """Return the first and the last few distinct messages of each kind."""
    kinds: dict[type, dict[bytes, None]] = {}
    for message in messages:
        kinds.setdefault(type(message), {})[encode(message)] = None
    return [one for kind in map(list, kinds.values()) for one in dict.fromkeys(kind[:2] + kind[2 - SAMPLES_PER_KIND :])]


def signed(message: Any, membership: Membership, server: int) -> Any:
    """Return the message with every signature and digest that this server can make valid."""
    key = key_of(server)
    signer = FakeSigner(key)

    def sign(kind: Kind, slot: int, digest: bytes) -> Any:
        evidence = evidence_of(message.signature) if membership.is_attested and kind in SEALED else None
        kind = Kind.CHECKED_PREPARE if evidence and kind is Kind.PREPARE else kind
        digest = new_view_digest(message, evidence) if evidence is not None and kind is Kind.NEW_VIEW else digest
        signature = signer.sign(key, statement(membership, kind, message.view, slot, digest))
        return replace(message, signature=signature if evidence is None else seal(signature) + evidence)

    match message:
        case Vote():
            return sign(message.kind, message.slot, message.digest)
        case PrePrepare():
            return sign(Kind.PREPARE, message.slot, message.batch.digest)
        case ViewChange():
            return sign(Kind.VIEW_CHANGE, 0, message.digest)
        case NewView():
            return sign(Kind.NEW_VIEW, 0, message.digest)
        case ResultVote():
            return replace(message, signature=signer.sign(key, message.statement(membership)))
        case Forward(request=request) if request.client == client_name_of(server):
            return replace(message, request=Signatures(signer).signed_request(membership, request))
        case Update(head=head) if head is not None:
            return replace(message, digest=body_digest(head, message.body))
    return message


class Target[T]:
    """Passes messages to a cell, lets time pass, and starts again with a new cell when that has had enough."""

    def __init__(self, build: Callable[[], T], receive: Callable[[T, int, Any], None]) -> None:
        """`receive` gets the cell, the number of messages so far, and the message."""
        self._build, self._receive = build, receive
        self.cell, self.count = build(), 0

    def __call__(self, message: Any) -> None:
        self.count += 1
        if self.count % MESSAGES_PER_CELL == 0:
            self.cell = self._build()
        self._receive(self.cell, self.count, message)
        if self.count % MESSAGES_PER_TICK == 0:
            self.cell.run(TICK_MS)


def _faulty(count: int) -> int:
    """Servers 0 and 1 take turns, one per cell, so that the faulty server is the leader in half of the cells."""
    return count // MESSAGES_PER_CELL % 2


def replicas(*, is_attested: bool = False) -> Target[Any]:
    """Agreement alone. A new server is still in epoch 0, so that old proofs are news to someone."""

    def build() -> Any:
        cell = recorded_attested_cell() if is_attested else recorded_cell()
        cell.add(4)
        return cell

    def receive(cell: Any, count: int, message: Any) -> None:
        faulty = _faulty(count)
        cell.nodes.pop(faulty, None)
        cell.send(faulty, cell.nodes, signed(message, cell.membership, faulty))
        cell.settle()

    return Target(build, receive)


def strict_cell() -> Cell:
    """Return a `rebft` cell in epoch 1 with an open slot, in which server 3 is in the middle of a state transfer."""
    cell = Cell("rebft")
    cell.call(b"set a 1", b"get a")
    cell.call(client=OPERATOR, command=StateWanted().command)
    cell.reconfigure()
    cell.write(5)
    cell.network = lambda _, __, message: None if isinstance(message, StateFetched) and message.index else message
    cell[3].core.recover()
    cell.run_until(lambda: any(isinstance(one, StateFetched) and one.index for _, _, one in cell.sent))
    cell.send(0, 1, Stuck(cell[0].core.status().delivered_slot))
    cell.send(0, 1, Cosigned(1, bytes(32), bytes(64)))
    cell.send(0, 1, DigestGiven(1, bytes(32), 1, 1))
    cell.send(0, 1, Vouches(0, (Vouch(1, bytes(32), bytes(32), b"update"),)))
    cell.send(0, 1, Maintenance(is_on=False))
    cell.network = lambda _, __, message: None if isinstance(message, Commit) else message
    cell.submit(b"set open 1")
    cell.network = lambda _, __, message: message
    return cell


def best_effort_cell() -> Cell:
    """Return a cell with settled operations, and with two for which no server has submitted the votes yet."""
    cell = Cell("pbft", application=Application(is_best_effort=True), domain_type=BestEffortDomain)
    cell.call(b"set a 1", b"vary b abcd")
    cell.network = _keep_the_leader_from_settling
    cell.submit(b"set c 1", b"vary d aabb")
    cell.run(4 * TICK_MS)
    return cell


def _keep_the_leader_from_settling(_sender: int, receiver: int, message: Any) -> Any:
    return None if receiver == 0 and isinstance(message, ResultVote | Forward) else message


def to_servers(cell: Cell, count: int, message: Any) -> None:
    """Send a message of the faulty server to all others."""
    faulty = _faulty(count)
    message = signed(message, cell[2].core.context.agreement.membership, faulty)
    for server in cell.servers:
        if server.id != faulty:
            server.core.receive(faulty, message, cell.now_ms)
    cell.settle()


def as_command(cell: Cell, count: int, request: Request) -> None:
    """Have the command and the attachments of a request ordered for server 1."""
    request = replace(request, client=client_name_of(1), session=3, number=count)
    request = Signatures(FakeSigner(key_of(1))).signed_request(cell.first, request)
    if not cell[0].core.submit(request, cell.now_ms):
        cell.settle()


def client_traffic(cell: Cell) -> list[Any]:
    """Return what the client alice could have sent to a cell."""
    batches = [message.batch for _, _, message in cell.sent if isinstance(message, PrePrepare)]
    requests = [request for batch in batches for request in batch.requests if request.client == "alice"]
    reads = [Reads(bytes(16), 1, cell.wall_us(), 0, (b"get a", b"get b")), ReadOutvoted(), AskRole(bytes(16), 1)]
    return [*reads, *map(Submit, requests), *(Recall(one.summary, (0, 1)) for one in requests), *_handovers(cell)]


def _handovers(cell: Cell) -> list[Any]:
    handovers = cell[0].core.context.agreement.epochs.handovers
    return [*handovers, *(unsigned(one) for one in handovers)]


def from_client(cell: Cell, count: int, message: Any) -> None:
    """Send a message of alice to one server. The fake service takes only its own commands, so only these are signed."""
    request = message.request if isinstance(message, Submit) else None
    if request and request.client == "alice" and all(one.startswith(b"get ") for one in request.operations):
        message = Submit(Signatures(FakeSigner(key_of("alice"))).signed_request(cell.first, request))
    cell[count % 4].core.on_client("alice", message, cell.now_ms)
    cell.settle()


class WaitingClient:
    """A voting client whose request only one server answers."""

    def __init__(self) -> None:
        cell, signatures = strict_cell(), Signatures(FakeSigner(key_of("bob")))
        settings, self._now_ms = VotingSettings(), 0
        self._core = VotingCore(
            "bob", Epochs(cell.first, signatures), signatures, settings, cell.wall_us, lambda: bytes(16)
        )
        for server in range(4):
            self._core.on_connected(server, 0)
        for token, operation in enumerate((b"set b 1", b"get b")):
            self._core.submit(token, operation, 0)
        (send,) = self._core.take_output(0)
        assert isinstance(send, Send)
        cell[0].core.on_client("bob", send.message, cell.now_ms)
        cell.run(10 * TICK_MS)
        replies = [reply for _, client, reply in cell.replies if client == "bob"]
        self.traffic = [*replies, Superseded(send.message.request.digest, 2**61), *_handovers(cell)]
        offer = ReadOffer(0, (b"get ",))
        for server in range(4):
            self._core.receive(server, offer, 0)
        self._core.submit(2, b"get c", 0)
        self._core.take_output(0)
        self.traffic += [offer, ReadResults(bytes(16), 1, 1, ((0, b"value"), (1, None))), ReadsRefused(bytes(16))]
        early_result = Result(Outcome.ANSWERED, bytes(32), b"reply")
        self.traffic.append(EarlyReply(0, 0, 1, bytes(32), bytes(32), 1, 0, (early_result,)))
        self.traffic += [ReadContinues(bytes(16), 0), Confirmed(bytes(32), Copied(1)), NotPromoted(bytes(16), 0)]

    def run(self, duration_ms: int) -> None:
        self._now_ms += duration_ms
        self._core.on_timer(self._now_ms)

    def receive(self, count: int, message: Any) -> None:
        self._core.receive(_faulty(count), message, self._now_ms)
        decided = [action for action in self._core.take_output(self._now_ms) if isinstance(action, Decided)]
        assert not decided, f"one server has decided the outcome: {decided}"
