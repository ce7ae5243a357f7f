"""Drives the core of the voting client, and makes the messages that servers send to it."""

from collections.abc import Iterable
from hashlib import sha256
from typing import Any

from msgspec.structs import replace

from agreement.pbft.certificates import Signatures, Signer, statement
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import OPERATOR, Copied, Membership, Role
from agreement.pbft.messages import CopiedStart, Handover, Kind, Request
from replica_manager.byzantine.client_messages import Reply, Result, Submit
from replica_manager.client.voting_core import Action, Decided, Send, VotingCore, VotingSettings
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of, key_of, membership_of

FIRST = membership_of()
CLOCK_US = 1_000_000
DEADLINE_MS = VotingSettings().deadline_ms
SIGNER = FakeSigner(key_of(OPERATOR), *map(key_of, range(4)))


def handover_to(successor: Membership, signers: Iterable[int] = (0, 1, 2)) -> Handover:
    return handover_of(FIRST, successor, FakeSigner(key_of(OPERATOR), *map(key_of, signers)), slot=5)


class Driver:
    """A core with a clock. Collects everything that the core puts out."""

    def __init__(self, name: str = "alice", connected: Iterable[int] = range(4), first=FIRST, **settings: Any) -> None:
        self.signer = FakeSigner(key_of(name))
        signatures = Signatures(self.signer)
        epochs = Epochs(first, signatures)
        self.core = VotingCore(name, epochs, signatures, VotingSettings(**settings), lambda: CLOCK_US)
        self.now_ms, self.tokens = 0.0, 0
        self.output: list[Action] = []
        for server in connected:
            self.core.on_connected(server, 0)

    def take[ActionT](self, kind: type[ActionT]) -> list[ActionT]:
        self.output += self.core.take_output(self.now_ms)
        taken = [one for one in self.output if isinstance(one, kind)]
        self.output = [one for one in self.output if not isinstance(one, kind)]
        return taken

    def enqueue(self, *payloads: bytes) -> None:
        for payload in payloads:
            self.core.submit(self.tokens, payload, self.now_ms)
            self.tokens += 1

    def submit(self, *payloads: bytes) -> Request:
        self.enqueue(*payloads)
        ((_, message),) = self.take(Send)
        assert isinstance(message, Submit)
        return message.request

    def wait(self, ms: float) -> None:
        """Advance the clock, and call the timer only when the core asks for it."""
        end_ms = self.now_ms + ms
        while self.core.next_timer_ms <= end_ms:
            self.now_ms = max(self.now_ms, self.core.next_timer_ms)
            self.core.on_timer(self.now_ms)
            self.output += self.core.take_output(self.now_ms)
        self.now_ms = end_ms

    def answer(self, servers: Iterable[int], request: Request, *results: Result, view: int = 0, first: int = 0) -> None:
        for server in servers:
            self.core.receive(server, Reply(view, request.digest, first, results), self.now_ms)

    def outcomes(self) -> list[Outcome]:
        return [decided.outcome for decided in self.take(Decided)]


def whole(reply: bytes) -> Result:
    return Result(Outcome.ANSWERED, sha256(reply).digest(), reply)


def digest(reply: bytes = b"", outcome: Outcome = Outcome.ANSWERED) -> Result:
    return Result(outcome, sha256(reply).digest())


def certified(former: Membership, successor: Membership, signer: Signer = SIGNER, **fields: Any) -> Handover:
    """Return a handover whose state has these fields."""
    plain = handover_of(former, successor, signer)
    state = replace(plain.state, **fields)
    data = statement(former, Kind.CHECKPOINT, 0, state.slot, state.digest)
    signatures = tuple((one, signer.sign(former.server_keys[one], data)) for one, _ in plain.certificate.signatures)
    return replace(
        plain, state=state, certificate=replace(plain.certificate, digest=state.digest, signatures=signatures)
    )


def promotion(standby: Membership, cut: int, signer: Signer = SIGNER) -> Handover:
    successor = standby.successor(pairing=replace(standby.pairing, role=Role.SERVING))
    return certified(standby, successor, signer, start_us=CopiedStart(0, Copied(cut)))
