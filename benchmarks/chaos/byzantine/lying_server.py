"""Runs a real server whose core lies on command: `python -m …lying_server server run --id N --config FILE`.

An *order* tells the server how to misbehave, such as `equivocate` or `censor NAME`. It is one line in the file
`sN.order` beside the configuration. Without an order, the server is correct. The server counts its lies and the
messages that it has received in `sN.counts`, which is the evidence of several faults.
"""

import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from agreement.pbft.messages import RANDOM_BYTES, Checkpoint, Commit, Fetch, Forward, Kind, Prepare, PrePrepare
from agreement.pbft.state import Delivery
from exec_wrapper.examples.key_value_commands import OK, encode_field
from replica_manager.byzantine.client_messages import ReadResults, Reply, Result, ToClient, ToServer
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.byzantine.messages import Body, FetchState, PeerMessage, StateFetched, StateOffer, Update
from replica_manager.byzantine.output import Output
from replica_manager.byzantine.passive import body_digest
from replica_manager.config.loader import load
from replica_manager.protocol.requests import Outcome
lazy from agreement.pbft.attested.evidence import CHECKED, Trail
lazy from agreement.pbft.attested.pcrs import Statement
lazy from replica_manager import cli
lazy from replica_manager.server.byzantine import main as assembly

LOOK_MS = 100
FLOOD_ROUNDS = 200
"""Every `LOOK_MS`, a flooding server sends each peer this many messages of each of six kinds."""
LENIENT_SLOTS = 10
"""In its first slots, an equivocating leader deceives only one backup, so that the others can still decide."""
FORGED_UPDATE = b"P" + encode_field(b"forged") + encode_field(b"by a faulty server")
FORGED_REPLY = OK + encode_field(b"forged by a faulty server")


def order_file(directory: Path, server: int) -> Path:
    """Return the file with a server's order."""
    return directory / f"s{server}.order"


def counts_file(directory: Path, server: int) -> Path:
    """Return the file with a server's counts: `orders`, `lies`, and for example `Fetch from s2`."""
    return directory / f"s{server}.counts"


class LyingCore(ByzantineCore):
    """Filters the input and rewrites the output of the real core."""

    directory: Path

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._order = self._argument = ""
        self._order_slot = self._look_ms = 0
        self._counts: Counter[str] = Counter()
        self._offers: dict[int, StateOffer] = {}
        self._forked_slot = 0
        self._forks: list[tuple[int, PeerMessage]] = []

    def archive_to(self, archive: Any) -> None:
        """Pass each update through `_archive_update`."""
        if archive is not None:
            archive.add_update = partial(self._archive_update, archive.add_update)
        super().archive_to(archive)

    def _archive_update(self, add: Callable[..., None], sequence: int, time_us: int, update: bytes) -> None:
        """With the order `wrong-archive`, keep forged updates for the archiver and for a standby."""
        add(sequence, time_us, self._counted(update, FORGED_UPDATE if self._order == "wrong-archive" else update))

    def on_timer(self, now_ms: int) -> None:
        """Also follow the order, and report the counts."""
        super().on_timer(now_ms)
        if now_ms < self._look_ms:
            return
        self._look_ms, own = now_ms + LOOK_MS, self.context.own
        order, _, self._argument = order_file(self.directory, own).read_text().partition(" ")
        if order != self._order:
            self._order, self._order_slot = order, self.replica.context.delivered_slot
            self._counts["orders"] += bool(order)
            self._offers.clear()
        if order == "flood":
            self._flood()
        unfinished = self.directory / f"s{own}.new"
        unfinished.write_bytes(msgspec.json.encode(self._counts))
        unfinished.replace(counts_file(self.directory, own))

    def on_client(self, client: str, message: ToServer, now_ms: int) -> str:
        """With the order `censor NAME`, ignore that client."""
        return "" if self._censors(client) else super().on_client(client, message, now_ms)

    def receive(self, sender: int, message: PeerMessage, now_ms: int) -> None:
        """Count the message. Also ignore a censored client's requests that other servers pass on."""
        self._counts[f"{type(message).__name__} from s{sender}"] += 1
        if not (isinstance(message, Forward) and self._censors(message.request.client)):
            super().receive(sender, message, now_ms)

    def _censors(self, client: str) -> bool:
        is_censored = (self._order, self._argument) == ("censor", client)
        self._counts["lies"] += is_censored
        return is_censored

    def _dispatch(self, sender: int, message: PeerMessage) -> None:
        """With the order `ask-first N`, which is no lie, make this server fetch a snapshot from server N first.

        To that end, drop this server's own offer, and hold back the other offers until that of N has arrived.
        """
        if self._order != "ask-first" or not isinstance(message, StateOffer):
            super()._dispatch(sender, message)
        elif sender != self.context.own:
            self._offers[sender], first = message, int(self._argument)
            if first in self._offers:
                for server in (first, *self._offers):
                    super()._dispatch(server, self._offers[server])

    def _on_delivery(self, delivery: Delivery) -> None:
        """With the order `wrong-updates` in a cell without passive servers, send each peer a forged update.

        The update is for the slot after the next, and claims that its receiver is passive there.
        """
        super()._on_delivery(delivery)
        if self._order == "wrong-updates" and not delivery.membership.rules.has_passive_servers:
            body = msgspec.msgpack.encode(Body(b"", ((delivery.sequence + 1, b""),)))
            for peer in self.replica.context.peers:
                self.context.send(
                    [peer], Update(delivery.slot + 2, bytes(32), replace(delivery.head, passive=(peer,)), body)
                )

    def take_output(self) -> Output:
        """Return the output, with the lies of the present order."""
        output = super().take_output()
        if self._order == "silent":
            self._counts["lies"] += len(output.sends)
            output.sends, output.replies = [], []
        elif self._order == "misuse-tpm":
            self._misuse_tpm(output)
        elif self._order:
            output.sends = [(server, self._counted(true, self._to_peer(server, true))) for server, true in output.sends]
            output.replies = [(client, self._counted(true, self._to_client(true))) for client, true in output.replies]
        return output

    def _counted(self, true: Any, told: Any) -> Any:
        """Return `told`, and count it as a lie unless it is the very object `true`."""
        self._counts["lies"] += told is not true
        return told

    def _to_client(self, message: ToClient) -> ToClient:
        if self._order == "wrong-reads" and isinstance(message, ReadResults):
            return replace(message, results=tuple((index, FORGED_REPLY) for index, _ in message.results))
        if self._order != "wrong-replies" or not isinstance(message, Reply) or not message.results:
            return message
        forged = Result(Outcome.ANSWERED, sha256(FORGED_REPLY).digest(), FORGED_REPLY)
        return replace(message, results=(forged,) * len(message.results))

    def _to_peer(self, server: int, message: PeerMessage) -> PeerMessage:
        match self._order, message:
            case "equivocate", PrePrepare() as proposal:
                return self._other_proposal(server, proposal)
            case "wrong-updates", Update(slot, _, head, body) if head is not None:
                true = msgspec.msgpack.decode(body, type=Body)
                forged = Body(true.marks, tuple((sequence, FORGED_UPDATE) for sequence, _ in true.updates))
                body = msgspec.msgpack.encode(forged)
                return Update(slot, body_digest(head, body), head, body) if true.updates else message
            case "wrong-updates", Checkpoint() as vote:
                return replace(vote, outcome=bytes(32))
            case "wrong-state-parts", StateFetched(data=bytes(data)) as answer if data:
                return replace(answer, data=data[:-1] + bytes([data[-1] ^ 1]))
        return message

    def _other_proposal(self, server: int, proposal: PrePrepare) -> PrePrepare:
        """Return a correctly signed proposal of a batch that no other server gets."""
        agreement = self.replica.context
        victim = next(peer for peer in agreement.peers if peer not in proposal.batch.passive)
        if proposal.slot <= self._order_slot + LENIENT_SLOTS and server != victim:
            return proposal
        batch = replace(proposal.batch, random=bytes([server]) * len(proposal.batch.random))
        signature = agreement.sign(Kind.PREPARE, proposal.view, proposal.slot, batch.digest)
        return replace(proposal, batch=batch, signature=signature)

    def _misuse_tpm(self, output: Output) -> None:
        """Send the last peer another proposal and `Commit` for each slot, with genuine quotes."""
        victim = self.replica.context.peers[-1]
        for _, message in output.sends:
            if isinstance(message, PrePrepare) and message.slot > self._forked_slot:
                self._forked_slot = message.slot
                self._fork(victim, message)
        kept = [sent for sent in output.sends if sent[0] != victim or not isinstance(sent[1], PrePrepare | Commit)]
        output.sends, self._forks = kept + self._forks, []

    def _fork(self, victim: int, proposal: PrePrepare) -> None:
        """The trail is unbroken, and shows no conflict, because its anchor follows the first proposal (rule U3)."""
        agreement: Any = self.replica.context
        attester, batch = agreement.attester, replace(proposal.batch, passive=(), random=os.urandom(RANDOM_BYTES))
        place = (proposal.view, proposal.slot, batch.digest)

        def send(anchor: Any, attested_commit: bytes) -> None:
            trail = msgspec.msgpack.encode(Trail(anchor, (), attester._last))
            signature = agreement.sign(Kind.CHECKED_PREPARE, *place) + CHECKED + trail
            commit = Commit(proposal.epoch, *place, agreement.sign(Kind.COMMIT, *place) + attested_commit)
            self._forks += [(victim, replace(proposal, batch=batch, signature=signature)), (victim, commit)]
            self._counts["lies"] += 1

        def attest(_evidence: bytes) -> None:
            attester.attest(Statement(Kind.PREPARE, *place), lambda _trail: None)
            attester.attest(Statement(Kind.COMMIT, *place), partial(send, attester._last))

        attester.attest(Statement(Kind.COMMIT, *place), attest)

    def _flood(self) -> None:
        """Send only well-formed messages. Anything else would close the link, and end the flood."""
        for message in self._junk():
            self.context.send(self.replica.context.peers, message)
            self._counts["lies"] += 1
        for client in self.replica.context.membership.clients:
            self.context.output.replies += [(client.name, Reply(2**60, bytes(32), 0, ()))] * FLOOD_ROUNDS

    def _junk(self) -> Iterator[PeerMessage]:
        agreement = self.replica.context
        for count in range(FLOOD_ROUNDS):
            digest, slot = os.urandom(32), agreement.delivered_slot
            yield replace(agreement.status, wanted_view=agreement.view + count)
            yield Fetch(max(1, slot - count))
            yield Prepare(agreement.epoch, agreement.view, agreement.limit + FLOOD_ROUNDS + count, digest, bytes(64))
            yield Update(slot + count, digest)
            yield FetchState(digest, count)
            yield StateOffer(slot, digest)


def main() -> None:
    """Run the command `spare` with `LyingCore` as the core of its server."""
    config = load(Path(sys.argv[sys.argv.index("--config") + 1]))
    if not config.fault_injection:
        sys.exit(f"{config.path} is no cell for tests: it lacks fault_injection = true")
    LyingCore.directory = config.path.parent
    vars(assembly)["ByzantineCore"] = LyingCore
    cli.main()


if __name__ == "__main__":
    main()
