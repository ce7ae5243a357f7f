"""A simulated cell without faults that counts what it does: messages, bytes, writes, refreshes, calls, memory.

The cores are those of production.  Counters are put in as planted mistakes are, by giving a part of the simulation a
subclass.  Everything comes from the seed, so the same code gives the same figures.
"""

import gc
import sys
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Any

from agreement.identifiers import MemberId
from agreement.storage import Put, Write
from exec_wrapper.protocol.framing import encode_frame
from exec_wrapper.protocol.wire import ToWrapper
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import PeerMessage
from replica_manager.server.peers.codec import PeerCodec
from replica_manager.server.peers.transport import FRAME_BYTES_MAX
from tests.simulation.cell.canary import Plant
from tests.simulation.cell.hosted import HostedDomains
from tests.simulation.cell.network import Network
from tests.simulation.cell.options import Options, quiet
from tests.simulation.cell.run import Run
from tests.simulation.fake_storage import FakeStableStorage

ROOT = Path(__file__).resolve().parent.parent.parent
PRODUCT = ("agreement", "exec_wrapper", "replica_manager")
SEEDS = (1, 2, 3)
CLIENTS = 8
REQUESTS_PER_CLIENT = 60
TIME_LIMIT_US = 600_000_000
REST_US = 3_000_000
"""After the last reply: what is kept until every server reports is gone by then."""
Counts = Counter[str]


class CountingNetwork(Network):
    """Counts what goes from member to member, as the production codec encodes it."""

    counts: Counts
    codec: PeerCodec[Any] = PeerCodec(PeerMessage, FRAME_BYTES_MAX)

    def send(self, sender: MemberId, receiver: MemberId, messages: list[object]) -> None:
        """Count, and send."""
        self.count(receiver, messages)
        super().send(sender, receiver, messages)

    def send_in_order(self, sender: MemberId, receiver: MemberId, message: object) -> None:
        """Count, and send."""
        self.count(receiver, [message])
        super().send_in_order(sender, receiver, message)

    def count(self, receiver: MemberId, messages: Sequence[object]) -> None:
        """Count a frame of messages."""
        frames = self.codec.frames([self.codec.encode(message) for message in messages])
        self.counts["frames.peers"] += len(frames)
        self.counts["bytes.peers"] += sum(map(len, frames))
        for message in messages:
            self.counts[f"messages.{type(message).__name__}"] += 1
            self.counts["messages.to_witnesses"] += not receiver.is_server


class CountingStorage(FakeStableStorage):
    """Counts batches: each is one sync of a member's log, unless it shares one with others that wait."""

    counts: Counts

    def write(self, batch: Sequence[Write]) -> None:
        """Count, and write."""
        self.counts["writes.log"] += 1
        self.counts["bytes.log"] += sum(len(write.key) + len(write.value) for write in batch if isinstance(write, Put))
        super().write(batch)


class CountingDomains(HostedDomains):
    """Counts what is said to domains and asked of the hypervisor."""

    counts: Counts

    def feed(self, domain: DomainId, frame: ToWrapper) -> None:
        """Count, and feed."""
        self.counts[f"frames.{type(frame).__name__}"] += 1
        self.counts["bytes.domains"] += len(encode_frame(frame))
        super().feed(domain, frame)

    def power(self, domain: DomainId, action: PowerAction) -> None:
        """Count, and do."""
        self.counts["refreshes.resumed"] += action is PowerAction.RESUME
        super().power(domain, action)


def options(f: int, requests_per_client: int) -> Options:
    """Busy clients, nothing wrong; refreshes of 40 updates."""
    return replace(
        quiet(f),
        clients=CLIENTS,
        requests_per_client=requests_per_client,
        think_us=3_000,
        refresh_updates_max=40,
        checkpoint_entries=150,
    )


class CountedRun:
    """One seed."""

    def __init__(self, seed: int, f: int, requests_per_client: int, plant: Plant | None = None) -> None:
        """Boot the cell; nothing has been sent yet."""
        self.run = Run(seed, options(f, requests_per_client), plant)
        self.counts: Counts = Counter()
        parts: list[tuple[Any, type[Any]]] = [(self.run.network, CountingNetwork)]
        parts += [(server.hosted, CountingDomains) for server in self.run.servers]
        parts += [(member.storage, CountingStorage) for member in (*self.run.servers, *self.run.witnesses)]
        for part, counting in parts:
            part.__class__ = counting
            part.counts = self.counts

    def go(self) -> int:
        """Run until every request is answered; return how many there were."""
        world = self.run.world
        is_over = world.run_until(TIME_LIMIT_US, lambda: all(client.is_done for client in self.run.clients))
        assert is_over, "requests wait in a cell without faults"
        return len(self.run.history.operations)

    def rest(self) -> None:
        """Let a few seconds pass without requests."""
        self.run.world.run_until(self.run.world.now_us + REST_US, lambda: False)

    def forget_history(self) -> None:
        """Let go what only the simulation keeps, entries that were delivered for example; the run is over."""
        vars(self.run.history).clear()


def counted(f: int, seeds: Sequence[int] = SEEDS, plant: Plant | None = None) -> dict[str, float]:
    """Return what is sent, written, fed and refreshed, per request."""
    counts: Counts = Counter()
    requests = 0
    for seed in seeds:
        run = CountedRun(seed, f, REQUESTS_PER_CLIENT, plant)
        requests += run.go()
        counts += run.counts
    family_first = {_with_f(name, f): count / requests for name, count in counts.items()}
    return {name: round(value, 5) for name, value in family_first.items()}


def calls(f: int, seed: int = SEEDS[0], plant: Plant | None = None) -> dict[str, float]:
    """Return calls of functions, Python's and C's, per request and package: CPU time without a clock."""
    run = CountedRun(seed, f, REQUESTS_PER_CLIENT, plant)
    with _counting_calls() as by_part:
        requests = run.go()
    return {f"calls.f{f}.{package}": round(count / requests, 2) for package, count in by_part.items()}


def retained(f: int, seed: int = SEEDS[0], plant: Plant | None = None) -> dict[str, float]:
    """Return the memory that a request leaves in the product's objects once the cell is at rest.

    The difference of two runs, one with three times as many requests: what a cell needs from the start cancels out.
    """
    few, many = (_memory_at_rest(seed, f, share * REQUESTS_PER_CLIENT, plant) for share in (1, 3))
    requests = 2 * CLIENTS * REQUESTS_PER_CLIENT
    packages = {*few, *many}
    return {f"retained.f{f}.{name}": round((many[name] - few[name]) / requests, 1) for name in packages}


def _with_f(name: str, f: int) -> str:
    family, _, rest = name.partition(".")
    return f"{family}.f{f}.{rest}"


@contextmanager
def _counting_calls() -> Iterator[Mapping[str, int]]:
    by_code: Counter[Any] = Counter()
    by_part: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _argument: object) -> None:
        if event in ("call", "c_call"):
            by_code[frame.f_code.co_filename] += 1

    former: Callable[..., Any] | None = sys.getprofile()
    sys.setprofile(count)
    try:
        yield by_part
    finally:
        sys.setprofile(former)
        for file, number in by_code.items():
            package = package_of(file)
            if package is not None:
                by_part[package] += number


def package_of(file: str) -> str | None:
    """Return the package of the product that a source file belongs to; None for tests, libraries, generated code."""
    path = Path(file)
    if not path.is_relative_to(ROOT):
        return None
    parts = path.relative_to(ROOT).parts
    if parts[0] not in PRODUCT:
        return None
    depth = 3 if parts[:2] == ("replica_manager", "core") else 2 if parts[0] == "replica_manager" else 1
    return "/".join(parts[:-1][:depth])


def _memory_at_rest(seed: int, f: int, requests_per_client: int, plant: Plant | None) -> Counter[str]:
    gc.collect()
    tracemalloc.start(1)
    try:
        run = CountedRun(seed, f, requests_per_client, plant)
        run.go()
        run.rest()
        run.forget_history()
        gc.collect()
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    by_package: Counter[str] = Counter()
    for statistic in snapshot.statistics("filename"):
        package = package_of(statistic.traceback[0].filename)
        if package is not None:
            by_package[package.partition("/")[0]] += statistic.size
    del run
    return by_package
