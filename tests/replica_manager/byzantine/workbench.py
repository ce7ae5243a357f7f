"""One server's `Context` without peers, for tests of a single part of the core. The test decides every slot itself."""

from dataclasses import replace
from typing import Any

import msgspec

from agreement.pbft import records
from agreement.pbft.certificates import Signatures
from agreement.pbft.context import Context as AgreementContext
from agreement.pbft.membership import Rules
from agreement.pbft.messages import Batch, Certificate, Command, Decided, Request, Status
from agreement.pbft.output import SlotsSkipped
from agreement.pbft.replica import Replica
from agreement.pbft.state import Delivery
from agreement.storage import Write
from exec_wrapper.protocol.wire import ToWrapper, WrapperHello
from replica_manager.byzantine.best_effort import SettledJournal
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.journal import Entry, Journal
from replica_manager.byzantine.messages import Manifest
from replica_manager.byzantine.settings import Application
from replica_manager.protocol.state_digest import part_digest
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, key_of, membership_of
from tests.replica_manager.byzantine.lockstep import SETTINGS
from tests.simulation.fake_storage import FakeStableStorage

START_MS = 60_000
HEARTBEAT_MS, ELECTION_MS = SETTINGS.agreement.heartbeat_ms, SETTINGS.agreement.election_ms
STALL_MS, STATE_MS, EXECUTION_LIMIT_MS = SETTINGS.agreement.stall_ms, SETTINGS.state_ms, SETTINGS.execution_limit_ms


def hello(cursor: int = 1, state_format: int = 1, *, is_concurrent: bool = False) -> WrapperHello:
    return WrapperHello(b"", cursor, state_format, is_concurrent, "register", "1", "")


def manifest_of(slot: int, *parts: bytes, state_format: int = 1, extra: bytes = b"") -> Manifest:
    """Describe a snapshot in a log that has one operation in each slot."""
    digests = [part_digest(slot + 1, index, index == len(parts) - 1, part) for index, part in enumerate(parts)]
    return Manifest(slot, slot, 0, state_format, bytes(32), b"".join(digests), extra)


class FakeReplica:
    """Orders nothing: a submitted request stays in `pending` until the test takes it out."""

    def __init__(self, context: AgreementContext) -> None:
        self.context, self.statuses, self.pending = context, context.statuses, list[Request]()
        self.outcomes: list[bytes] = []

    @property
    def floor_slot(self) -> int:
        return self.context.delivered_slot

    def submit(self, request: Request, _now_ms: int) -> None:
        self.pending.append(request)

    def on_executed(self, slot: int, outcome: bytes = b"") -> None:
        self.context.executed_slot = slot
        self.outcomes += [outcome] if outcome else []


class Workbench:
    """By default server 1 of four, whose leader is server 0. A subclass adds its parts in `start`."""

    def __init__(
        self,
        own: int = 1,
        weights: tuple[int, ...] = (1, 1, 1, 1),
        f: int = 1,
        rules: Rules = RULES,
        application: Application | None = None,
        stored: tuple[Write, ...] = (),
        **settings: Any,
    ) -> None:
        """`stored` is on the disk already, and `settings` replace fields of `SETTINGS`."""
        self.own, self.settings, self.application = own, replace(SETTINGS, **settings), application or Application()
        rules = msgspec.structs.replace(rules, application=self.application.encode())
        self.membership, self.signer = membership_of(weights, f, rules=rules), FakeSigner(key_of(own))
        self.storage, self.now_ms, self._number = FakeStableStorage(), START_MS, 0
        self.storage.write(stored)
        self.start()

    def start(self) -> None:
        """Start the process, or restart it from what is durable."""
        log = self.storage.scan(records.PREFIX, records.PREFIX_END)
        arguments = (self.own, self.membership, Signatures(self.signer), self.settings.agreement, log)
        replica = Replica(
            *arguments,
            wall_us=lambda: 1000 * self.now_ms,
            random=lambda: bytes(16),
            now_ms=self.now_ms,
            trust=self.settings.trust,
            accepts_loss=False,
            attaching_session=None,
        )
        self.agreement, self.replica = replica.context, FakeReplica(replica.context)
        self.journal = (
            SettledJournal(self.agreement, self.application, self.storage.scan)
            if self.application.is_best_effort
            else Journal(self.agreement.history.base)
        )
        self.context = Context(self.replica, self.settings, self.journal, self.now_ms)
        self.unwritten: list[Write] = []
        self._token = 0
        self.wait(0)
        self._drain()

    def wait(self, duration_ms: int) -> None:
        self.now_ms = self.context.now_ms = self.agreement.now_ms = self.now_ms + duration_ms

    def hear_status(self, *servers: int, executed_slot: int = 0) -> None:
        for server in servers:
            self.agreement.statuses[server] = Status(0, 0, True, 0, 0, executed_slot, executed_slot)
            self.agreement.heard_ms[server] = self.now_ms

    # -- the log ---------------------------------------------------------------------------------------------------

    def request(self, *operations: bytes, client: str = "alice", command: Command | None = None) -> Request:
        """Return an unsigned request with a new number. This server is its replier."""
        self._number += 1
        return Request(client, 0, self._number, self.own, operations, command)

    def deliver(self, *requests: Request, passive: tuple[int, ...] = (), is_logged: bool = True) -> Entry:
        """Deliver the next slot, at the present time."""
        batch, slot = Batch(1000 * self.now_ms, bytes(16), passive, requests), self.agreement.delivered_slot + 1
        decided = Decided(0, Certificate(0, slot, batch.digest, ()), batch)
        self.agreement.history.append(decided, is_batch_stored=False)
        self._drain()
        if is_logged:
            self.persist()
        return self.journal[slot]

    def fill(self, count: int) -> None:
        """Deliver slots with one operation each."""
        for _ in range(count):
            self.deliver(self.request(b"set a 1"))

    def cut(self, slot: int) -> None:
        """Drop the log up to a checkpoint."""
        self.agreement.history.cut(slot, 0, 0)
        assert self.agreement.history.base.slot == slot
        self.journal.drop_through(slot)
        self.persist()

    def skip_to(self, other: Workbench) -> None:
        """Continue at the end of another server's log, without the slots in between."""
        self.agreement.history.skip_to(other.agreement.history.ledger.snapshot())
        self._number = other._number
        self.persist()

    def persist(self) -> list[Write]:
        """Make all writes so far durable, and return them."""
        self._drain()
        writes, self.unwritten = self.unwritten, []
        self.storage.write(writes)
        self.agreement.outbox.on_persisted(self._token)
        return writes

    def _drain(self) -> None:
        output = self.agreement.outbox.take()
        self.unwritten += output.writes
        self._token = output.token or self._token
        for event in output.events:
            if isinstance(event, Delivery):
                assert self.journal.append(event).delivery is event
            elif isinstance(event, SlotsSkipped):
                self.journal.restart_at(event.state)

    # -- the output ------------------------------------------------------------------------------------------------

    def take(self, field: str) -> list[Any]:
        """Return and clear one list of the `Output`."""
        items = getattr(self.context.output, field)
        setattr(self.context.output, field, [])
        return items

    def frames(self) -> list[ToWrapper]:
        """Return and clear the frames for all domains."""
        return [frame for _, frame in self.take("frames")]

    def seen(self, kind: str) -> list[dict[str, Any]]:
        """Return the data of the events of one kind."""
        return [event.data for event in self.context.output.events if event.kind == kind]
