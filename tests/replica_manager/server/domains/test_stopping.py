"""Stops and boots of a passive replica, interleaved with the core's actions."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from exec_wrapper.protocol.wire import CLOSE_TOKEN, FromWrapper, Ping, Pong, WrapperHello
from replica_manager.core.execution.errors import LinkError
from replica_manager.core.execution.power import PowerAction
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.domains.local_domains import LocalDomains
from tests.simulation.fake_hypervisor import FakeHypervisor
from tests.waiting import eventually

DOMAIN = DomainId("s0.g2")


class Host:
    """Plays the core, the link and the wrapper."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.log: list[str] = []
        self.may_answer, self.is_broken = asyncio.Event(), False
        self.may_answer.set()
        self.hypervisor = FakeHypervisor(time.monotonic, lambda _, action: loop.call_soon(action))
        self.domains = LocalDomains(self.hypervisor, self.connect, self, lambda: 0.25, stops_passive=True)

    async def connect(self, spec: DomainSpec, on_frames: Callable, _: object) -> tuple[Host, WrapperHello]:
        self.log.append("own disk" if spec.reuse_disk else "new disk")
        await self.may_answer.wait()
        if self.is_broken:
            raise LinkError("no wrapper")
        self.on_frames = on_frames
        return self, WrapperHello(b"e" * 16, 1, 1, True, "s", "1", "i")

    def send(self, message: Ping) -> None:
        assert message == Ping(CLOSE_TOKEN)
        self.log.append("close")
        self.on_frames([Pong(CLOSE_TOKEN)])

    def close(self) -> None: ...

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        self.log.append("linked")

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        self.log.append("frames")

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        self.log.append("gone")

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        self.log.append(action.value)

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None: ...

    async def ask(self, action: PowerAction, until: str = "") -> list[str]:
        self.log = []
        self.domains.power(DOMAIN, action)
        await eventually(lambda: (until or action.value) in self.log)
        return self.log


def run(scenario: Callable[[Host], Awaitable[None]]) -> None:
    async def main() -> None:
        host = Host()
        await host.domains.open()
        await host.domains.start(DomainSpec(DOMAIN, "image", Path("channel"), Path("disk"), Path("console")))
        assert await host.ask(PowerAction.SUSPEND) == ["close", "suspend"]
        assert not await host.hypervisor.observe()
        await scenario(host)
        assert not await host.hypervisor.observe()

    asyncio.run(main())


def test_a_stopped_domain_takes_a_cpu_share_and_boots_from_its_disk() -> None:
    async def scenario(host: Host) -> None:
        assert await host.ask(PowerAction.SERVE) == ["serve"]
        assert await host.ask(PowerAction.RESUME) == ["own disk", "linked", "resume"]
        assert await host.ask(PowerAction.SUSPEND) == ["close", "suspend"]

    run(scenario)


def test_a_domain_that_does_not_boot_is_gone() -> None:
    async def scenario(host: Host) -> None:
        host.is_broken = True
        assert await host.ask(PowerAction.RESUME, "gone") == ["own disk", "gone"]
        assert await host.ask(PowerAction.DESTROY) == ["destroy"]

    run(scenario)


def test_a_domain_is_retired_during_its_boot() -> None:
    async def scenario(host: Host) -> None:
        host.may_answer.clear()
        await host.ask(PowerAction.RESUME, "own disk")
        assert await host.ask(PowerAction.DESTROY) == ["destroy"]

    run(scenario)


def test_a_scrub_that_is_abandoned_during_the_boot_leaves_the_domain_stopped() -> None:
    async def scenario(host: Host) -> None:
        async def scrub() -> None:
            async with host.domains.suspension(DOMAIN).awake():
                pass

        host.may_answer.clear()
        host.log, task = [], asyncio.create_task(scrub())
        await eventually(lambda: host.log == ["own disk"])
        task.cancel()
        await asyncio.wait([task])
        assert not await host.hypervisor.observe()
        host.may_answer.set()
        await scrub()
        assert host.log == ["own disk", "own disk", "linked", "close"]

    run(scenario)
