"""A lockstep cell with unordered reads, and domains that treat some reads specially."""

from dataclasses import replace
from itertools import count

from exec_wrapper.protocol.wire import Execute, FromWrapper, Read, ReadDone, ToWrapper
from replica_manager.core.faults.watch import WatchSettings
from replica_manager.core.manager import ManagerCore
from replica_manager.core.settings import CoreSettings
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.modes import ModeName, mode_of
from replica_manager.protocol.peer_messages import ManagerMessage
from replica_manager.protocol.requests import Outcome, Submission
from tests.replica_manager.core.lockstep_cell import FAULTS, LockstepCell, RecordingSink, core_settings, new_core
from tests.simulation.fake_domain import DomainDied, FakeDomain

ACTIVE_0, PASSIVE_0 = DomainId("s0.g1"), DomainId("s0.g2")
ACTIVE_1, PASSIVE_1 = DomainId("s1.g1"), DomainId("s1.g2")
SHORT_LIMITS = {
    "faults": replace(FAULTS, stall_max_ms=1_000),
    "watch": WatchSettings(applied_timeout_ms=1_000, state_timeout_ms=1_000, execution_limit_ms=3_000),
}
"""As by default, the execution limit is the longest timeout."""


class ReadingDomain(FakeDomain):
    """Offers `get` and `append` as reads, so it declines the latter.

    `get crash` crashes it, `get hang` hangs it, and `get N` returns N bytes.
    """

    read_prefixes = (b"get ", b"append ")

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.reads: list[Read] = []
        self.requests: list[bytes] = []
        """The payloads of all ordered requests that it received."""
        self.lies_on: tuple[type, ...] = ()
        """The kinds of answer in which it lies."""
        self.omits: tuple[type, ...] = ()
        self.is_hanging = False

    def receive(self, frame: ToWrapper) -> list[FromWrapper]:
        if isinstance(frame, Read):
            self.reads.append(frame)
        elif isinstance(frame, Execute):
            self.requests.append(frame.payload)
        payload = getattr(frame, "payload", b"")
        self.is_hanging |= payload == b"get hang"
        if self.is_hanging:
            return []
        if payload == b"get crash":
            raise DomainDied("it crashed")
        answers = [one for one in super().receive(frame) if not isinstance(one, self.omits)]
        return [one._replace(reply=b"lie") if isinstance(one, self.lies_on) else one for one in answers]

    def _read(self, frame: Read) -> ReadDone:
        size = frame.payload.removeprefix(b"get ")
        return ReadDone(frame.token, True, bytes(int(size))) if size.isdigit() else super()._read(frame)


class Client(RecordingSink):
    """A client that numbers its requests."""

    def __init__(self, cell: ReadingCell) -> None:
        super().__init__()
        self._cell = cell
        self.id: ClientId = cell.open_client(0, self)
        self.number = 0

    def queue(self, payload: bytes, server: int = 0, number: int | None = None) -> None:
        """Submit a request without running the cell; by default with the next number."""
        self.number = self.number + 1 if number is None else number
        cell = self._cell
        cell.cores[server].submit(self, Submission(self.id, self.number, payload), cell.now_us, cell.random())

    def send(self, payload: bytes, server: int = 0, number: int | None = None) -> bytes | Outcome | None:
        """Submit a request, run the cell, and return `result`."""
        self.queue(payload, server, number)
        self._cell.settle()
        return self.result

    @property
    def result(self) -> bytes | Outcome | None:
        """The reply to the last request, or its outcome if it has no reply; None while it is open."""
        found = [(outcome, reply) for _, number, outcome, reply in self.replies if number == self.number]
        return next((reply if outcome is Outcome.ANSWERED else outcome for outcome, reply in reversed(found)), None)


class ReadingCell(LockstepCell):
    """The key `a` has the value `old`."""

    domains: dict[DomainId, ReadingDomain]

    def __init__(self, mode: ModeName = "spare", **settings: object) -> None:
        servers = range(mode_of(mode, 1).server_count)
        own = [replace(core_settings(server, 1, mode_name=mode), asks_for_reads=True, **settings) for server in servers]
        self.lead = 0
        """By how many positions server 0 places its reads ahead of the agreed log."""
        self.slow_clocks: set[int] = set()
        """The servers for which the time of every read is too far ahead."""
        self._begin([self._new_core(one) for one in own])
        self._randoms = count()
        self.domains = {name: ReadingDomain(name) for name in self.domains}
        self.fresh_domain = ReadingDomain
        self.delayed: list[tuple[int, int, ManagerMessage]] = []
        for core in self.cores:
            for name in core.feeds:
                core.on_domain_linked(name, self.domains[name].hello())
        self.settle()
        self.writer, self.reader = Client(self), Client(self)
        if not settings.get("clock_start_us"):
            self.writer.send(b"set a old")
        self.tick(50)

    def _new_core(self, settings: CoreSettings) -> ManagerCore:
        server = settings.server
        return new_core(
            settings,
            0,
            frontier=lambda: (
                self.sequence + self.lead if self.lead and not server else self.cores[server].cell.sequence
            ),
            is_from_the_future=lambda _now_us: server in self.slow_clocks,
        )

    def random(self) -> bytes:
        """Return 16 bytes that differ in every call."""
        return next(self._randoms).to_bytes(16, "big")

    def delay(self, *kinds: type) -> None:
        """Hold back messages of these kinds until `release`."""

        def is_delayed(sender: int, receiver: int, message: ManagerMessage) -> bool:
            if isinstance(message, kinds):
                self.delayed.append((sender, receiver, message))
            return isinstance(message, kinds)

        self.is_lost = is_delayed

    def release(self, kind: type = object) -> None:
        """Deliver the delayed messages of one kind; without a kind, deliver all and stop delaying."""
        if kind is object:
            self.delay()
        due = [one for one in self.delayed if isinstance(one[2], kind)]
        self.delayed = [one for one in self.delayed if not isinstance(one[2], kind)]
        for sender, receiver, message in due:
            self.cores[receiver].on_peer_message(sender, message, self.now_ms)
        self.settle()

    @property
    def counts(self) -> tuple[int, int]:
        """How many requests that were tried as reads were answered so, and how many were ordered after all."""
        origins = [core.parts.reads for core in self.cores]
        return sum(one.answered_count for one in origins), sum(one.ordered_count for one in origins)

    @property
    def suspected(self) -> set[object]:
        """Every domain that was ever suspected."""
        return {data["domain"] for data in self.told("domain_suspected")}

    def is_reading(self) -> bool:
        """Whether a read of a new client on server 0 is answered without a log entry."""
        client = Client(self)
        sequence = self.sequence
        return isinstance(client.send(b"get a"), bytes) and self.sequence == sequence


def with_lanes(cell, lanes):
    for core, domain in zip(cell.cores, (ACTIVE_0, ACTIVE_1), strict=True):
        core.feeds[domain].lanes = lanes
    return cell
