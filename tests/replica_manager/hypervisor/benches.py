"""A `Hypervisor` on a bench where a test can define domains, kill them and look at them."""

import asyncio
import heapq
import itertools
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from replica_manager.config.schema import Config
from replica_manager.hypervisor.domain_process import find_process
from replica_manager.hypervisor.interface import DomainEvent, DomainObservation, DomainSpec, DomainState, Hypervisor
from replica_manager.hypervisor.subprocess_driver import SubprocessHypervisor
from replica_manager.protocol.identifiers import DomainId
from tests.simulation.fake_hypervisor import FakeHypervisor

WAIT_TIMEOUT_S = 60.0
"""A busy machine may need long for what takes milliseconds on an idle one."""

CHILD = Path(__file__).with_name("listening_child.py")


@dataclass
class Bench:
    """One implementation, opened, and what a test needs around it."""

    hypervisor: Hypervisor
    open_another: Callable[[], Hypervisor]
    """Another connection to the same hypervisor, as a manager's next process would make it."""
    spec: Callable[[int], DomainSpec]
    """The specification of a generation."""
    kill: Callable[[DomainSpec], None]
    """Kill -9 of the domain's process."""
    has_disk: Callable[[DomainSpec], bool] = lambda spec: spec.disk_path.exists()
    let_time_pass: Callable[[], None] = lambda: None
    """Moves a virtual clock."""
    events: list[DomainEvent] = field(default_factory=list)

    async def running(self, generation: int) -> DomainSpec:
        """Define and start a domain."""
        spec = self.spec(generation)
        await self.hypervisor.define(spec)
        await self.hypervisor.start(spec.domain_id)
        return spec

    async def observed(self, domain_id: DomainId) -> DomainObservation:
        """Look at one domain."""
        return (await self.hypervisor.observe())[domain_id]

    async def state(self, domain_id: DomainId) -> DomainState:
        """Look at one domain's state."""
        return (await self.observed(domain_id)).state

    async def cpu_moves(self, domain_id: DomainId) -> None:
        """Wait until the domain has used CPU time beyond what it has used now."""
        before = (await self.observed(domain_id)).cpu_seconds

        async def has_moved() -> bool:
            return (await self.observed(domain_id)).cpu_seconds > before

        await self.until(has_moved, f"the CPU time of {domain_id} moves")

    async def reported(self, *wanted: DomainState) -> None:
        """Wait until exactly these states were reported, in this order."""

        async def is_there() -> bool:
            return len(self.events) >= len(wanted)

        await self.until(is_there, f"{len(wanted)} events are reported")
        assert [event.state for event in self.events] == list(wanted)

    async def until(self, condition: Callable[[], Awaitable[bool]], what: str) -> None:
        """Wait until `condition` holds, looking again and again."""
        deadline_s = time.monotonic() + WAIT_TIMEOUT_S
        while not await condition():
            assert time.monotonic() < deadline_s, f"waited {WAIT_TIMEOUT_S} s until {what}; events: {self.events}"
            self.let_time_pass()
            await asyncio.sleep(0.01)


Implementation = Callable[[], AbstractAsyncContextManager[Bench]]


class JumpingClock:
    """Virtual time that jumps to the next timer whenever the event loop has nothing else to do."""

    def __init__(self) -> None:
        """Begin at zero."""
        self.now_s = 0.0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._count = itertools.count()

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Run `callback` at its virtual time, soon in real time."""
        heapq.heappush(self._timers, (self.now_s + delay_s, next(self._count), callback))
        asyncio.get_running_loop().call_soon(self._run_next)

    def advance(self) -> None:
        """Let 50 ms pass."""
        self.now_s += 0.05

    def _run_next(self) -> None:
        due_s, _, callback = heapq.heappop(self._timers)
        self.now_s = max(self.now_s, due_s)
        callback()


@asynccontextmanager
async def fake() -> AsyncIterator[Bench]:
    """The simulator's hypervisor."""
    clock = JumpingClock()
    hypervisor = FakeHypervisor(lambda: clock.now_s, clock.call_later)

    def another() -> FakeHypervisor:
        opened = FakeHypervisor(lambda: clock.now_s, clock.call_later)
        opened.simulated = hypervisor.simulated
        return opened

    def spec(generation: int) -> DomainSpec:
        name, directory = DomainId(f"s0.g{generation}"), Path("/nowhere")
        return DomainSpec(name, "image", directory / f"{name}.sock", directory / name, directory / f"{name}.log")

    bench = Bench(
        hypervisor,
        another,
        spec,
        kill=lambda spec: hypervisor.simulated.vanish(spec.domain_id),
        has_disk=lambda spec: spec.disk_path in hypervisor.simulated.disks,
        let_time_pass=clock.advance,
    )
    await hypervisor.open(bench.events.append)
    yield bench


@asynccontextmanager
async def subprocesses() -> AsyncIterator[Bench]:
    """Domains as child processes."""
    with tempfile.TemporaryDirectory(prefix="spare-hv-") as name:
        directory = Path(name)

        def spec(generation: int) -> DomainSpec:
            return child_spec(directory, generation)

        def another() -> Hypervisor:
            return SubprocessHypervisor(isolation="none")

        bench = Bench(another(), another, spec, kill=lambda spec: kill_process_with(str(spec.channel_path)))
        async with opened(bench):
            yield bench


def child_spec(directory: Path, generation: int) -> DomainSpec:
    """Return a domain whose process listens on its channel and works a little."""
    name = DomainId(f"s0.g{generation}")
    return DomainSpec(
        domain_id=name,
        image="image",
        channel_path=directory / f"{name}.sock",
        disk_path=directory / "storage" / name,
        console_path=directory / f"{name}.log",
        command=(sys.executable, "-S", "-E", str(CHILD), "{channel}"),
    )


@asynccontextmanager
async def opened(bench: Bench) -> AsyncIterator[None]:
    """Open the bench's hypervisor; at the end destroy whatever is left there."""
    await bench.hypervisor.open(bench.events.append)
    try:
        yield
    finally:
        for domain_id in await bench.hypervisor.observe():
            await bench.hypervisor.destroy(domain_id)
        await bench.hypervisor.close()


def kill_process_with(argument: str) -> None:
    """Kill -9 of the process that was started with this argument."""
    pid = find_process(argument)
    assert pid is not None, f"no process was started with {argument}"
    os.kill(pid, signal.SIGKILL)


def config(hypervisor: dict[str, str], server_uri: str = "") -> Config:
    """Return a configuration of two servers with this `[hypervisor]` section."""
    document = {
        "cell": {"name": "shop", "state_dir": "/var/c", "runtime_dir": "/run/c"},
        "service": {},
        "hypervisor": {"image_dir": "/var/images", **hypervisor},
        "server": [{"id": 0}, {"id": 1, "uri": server_uri}],
    }
    return msgspec.convert(document, Config)
