"""The `Context` of a single server, for tests of one part of the core. The test decides what the slots hold."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any

import msgspec

from agreement.pbft import records
from agreement.pbft.certificates import Signatures
from agreement.pbft.messages import Batch, Certificate, Command, Decided, Reconfigure, Request
from agreement.pbft.replica import Replica
from agreement.pbft.state import Delivery
from exec_wrapper.protocol.wire import Execute, Executed, WrapperHello
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.journal import Entry, Journal
from replica_manager.byzantine.messages import Body
from replica_manager.byzantine.settings import Application
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import domain_id
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, handover_of, key_of, membership_of
from tests.replica_manager.byzantine.lockstep import SETTINGS, START_US
from tests.simulation.fake_storage import FakeStableStorage


def marks_of(*replies: bytes) -> bytes:
    """Return `Body.marks` for operations that were answered with these replies."""
    return b"".join(b"\0" + sha256(reply).digest() for reply in replies)


class OneServer:
    """A real replica, journal and context. By default it is the backup 1 of four, so it proposes nothing itself."""

    def __init__(
        self,
        own: int = 1,
        weights: Sequence[int] = (1, 1, 1, 1),
        f: int = 1,
        application: Application | None = None,
        **settings: Any,
    ) -> None:
        """`settings` replace fields of `lockstep.SETTINGS`."""
        rules = msgspec.structs.replace(RULES, application=(application or Application()).encode())
        self.own, self.first = own, membership_of(weights, f, rules=rules)
        self.settings = replace(SETTINGS, accepts_loss=True, **settings)
        self.signer, self.storage, self.wall_us = FakeSigner(key_of(own)), FakeStableStorage(), START_US
        self.is_disk_slow = False
        """While this is set, no write becomes durable."""
        self._number = 0
        self.start()

    def start(self) -> None:
        """Start the process, or restart it from its log."""
        stored = self.storage.scan(records.PREFIX, records.PREFIX_END)
        arguments = (self.own, self.first, Signatures(self.signer), self.settings.agreement, stored)
        self.replica = Replica(*arguments, wall_us=lambda: self.wall_us, random=lambda: bytes(16), now_ms=0)
        self.agreement, self.journal = self.replica.context, Journal(self.replica.context.history.base)
        self.context = Context(self.replica, self.settings, self.journal, 0)
        self.listeners: list[Callable[[Delivery], None]] = []
        self.votes: list[Any] = []
        """What agreement has sent to server 0."""
        self._unwritten: list[Any] = []
        self.settle()

    def settle(self) -> None:
        """Put the delivered slots into the journal, and perform the writes."""
        while True:
            output = self.replica.take_output()
            self.votes += [message for receiver, message in output.sends if receiver == 0]
            self._unwritten += [output] if output.token else []
            for delivery in (event for event in output.events if isinstance(event, Delivery)):
                self.journal.append(delivery)
                for listener in self.listeners:
                    listener(delivery)
            if self.is_disk_slow or not self._unwritten:
                return
            written = self._unwritten.pop(0)
            self.storage.write(written.writes)
            self.replica.on_persisted(written.token, self.context.now_ms)

    def request(
        self,
        *operations: bytes,
        client: str = "alice",
        session: int = 0,
        replier: int = 0,
        command: Command | Reconfigure | None = None,
    ) -> Request:
        """Return a request with a new number."""
        self._number += 1
        return Request(client, session, self._number, replier, operations, command)

    def decide(self, *requests: Request, passive: tuple[int, ...] = ()) -> Entry:
        """Deliver the next slot with its batch."""
        batch, ledger = Batch(self.wall_us, bytes(16), passive, requests), self.agreement.history.ledger
        certificate = Certificate(0, ledger.slot + 1, batch.digest, ())
        self.agreement.history.append(Decided(ledger.membership.epoch, certificate, batch), is_batch_stored=False)
        self.settle()
        return self.journal[certificate.slot]

    def execute(self, *operations: bytes) -> Entry:
        """Deliver a slot with one request that the domain must execute."""
        return self.decide(self.request(*operations))

    def adopt(self, *requests: Request, updates: Mapping[int, bytes]) -> Entry:
        """Deliver the next slot with updates, by sequence number. Each operation was answered with its payload."""
        marks = marks_of(*(operation for request in requests for operation in request.operations))
        body = msgspec.msgpack.encode(Body(marks, tuple(updates.items())))
        self.agreement.history.adopt(Batch(self.wall_us, bytes(16), (self.own,), requests).head, body)
        self.settle()
        return self.journal[self.journal.end.slot]

    def update(self, *updates: bytes) -> Entry:
        """Deliver a slot with one operation for each update. An empty update stands for a read."""
        numbered = {sequence: one for sequence, one in enumerate(updates, self.journal.end.sequence + 1) if one}
        return self.adopt(self.request(*[b"operation"] * len(updates)), updates=numbered)

    def learn_epoch(self, **changes: Any) -> None:
        """Enter the next epoch by a handover, without delivering anything."""
        former = self.agreement.membership
        signer = FakeSigner(*former.client_keys.values())
        self.replica.receive(0, handover_of(former, former.successor(**changes), signer, slot=100), 0)
        self.settle()

    def take(self, field: str) -> list[Any]:
        """Return and clear one list of the core's output."""
        taken: list[Any] = getattr(self.context.output, field)
        setattr(self.context.output, field, [])
        return taken


def hello(cursor: int = 1, image: str = "image") -> WrapperHello:
    return WrapperHello(b"e" * 16, cursor, 1, True, "registers", "1", image)


class Fed(OneServer):
    """A server with the feed of a domain that has booted. The test plays the domain."""

    def start(self) -> None:
        super().start()
        self.feed = Feed(self.context, domain_id(self.own, 1), is_filled=True)
        self.feed.on_linked(hello())

    def frames(self, limit: int | None = None, *, is_lazy: bool = False) -> list[Any]:
        """Return the frames that are due."""
        self.feed.pump(self.journal.end.sequence if limit is None else limit, is_lazy=is_lazy)
        return [frame for _, frame in self.take("frames")]

    def sent(self, limit: int | None = None, *, is_lazy: bool = False) -> list[int]:
        """Return the last sequence number of each frame that is due."""
        frames = self.frames(limit, is_lazy=is_lazy)
        return [one.sequence if isinstance(one, Execute) else one.up_to for one in frames]

    def answer(self, *sequences: int) -> None:
        for sequence in sequences:
            assert self.feed.take(Executed(sequence, b"", b""))

    def reboot(self, cursor: int | None = None) -> None:
        """Stop the domain and boot it again; by default with all that it has confirmed."""
        self.feed.on_gone()
        self.feed.on_linked(hello(cursor or self.feed.confirmed + 1))

    def power(self) -> list[PowerAction]:
        return [action for _, action in self.take("power")]
