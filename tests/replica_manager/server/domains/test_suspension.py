"""A release of memory, interleaved with the core's actions."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from exec_wrapper.protocol.wire import WARM_TOKEN, Applied, Pong
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.domains.suspension import CHECK_INTERVAL_S, Suspension
from tests.simulation.fake_hypervisor import FakeHypervisor
from tests.waiting import eventually

DOMAIN = DomainId("s0.g2")
RELEASE = ["page out", "running", "ping", "suspended", "evict", "memory_released"]


class Host:
    """Records what happens to one domain. Implements `Pager`."""

    def __init__(self, wait_s_max: float) -> None:
        def call_soon(_delay_s: float, action: Callable[[], None]) -> None:
            asyncio.get_running_loop().call_soon(action)

        self.log: list[str] = []
        self.size = 100
        self.is_swap_on = self.is_permitted = True
        self.hypervisor = FakeHypervisor(time.monotonic, call_soon)
        self.suspension = Suspension(
            DOMAIN,
            self.hypervisor,
            lambda *_: self.log.append("ping"),
            lambda kind, _, **__: self.log.append(kind),
            wait_s_max,
        )

    def has_swap(self) -> bool:
        return self.is_swap_on

    def is_writing(self) -> bool:
        return False

    def resident_bytes(self) -> int:
        return self.size

    def page_out(self) -> Iterator[None]:
        if not self.is_permitted:
            raise PermissionError
        self.log.append("page out")
        yield

    def evict(self) -> Iterator[None]:
        self.log.append("evict")
        self.size = 10
        yield

    async def begin(self, now_s: float = 0.0) -> None:
        """Run any release up to its warm-up."""
        self.log.clear()
        self.suspension.maybe_release(self, now_s)
        await eventually(lambda: self.suspension.owes_pong or self.suspension.memory != "releasing")

    async def finish(self) -> list[str]:
        self.suspension.without_pong([Pong(WARM_TOKEN)])
        await eventually(lambda: self.suspension.memory != "releasing")
        return self.log

    async def release(self, now_s: float = 0.0) -> list[str]:
        await self.begin(now_s)
        return await self.finish()


def run(scenario: Callable[[Host], Awaitable[None]], wait_s_max: float = 600) -> None:
    async def main() -> None:
        host = Host(wait_s_max)
        await host.hypervisor.open(lambda event: host.log.append(event.state.value))
        await host.hypervisor.define(DomainSpec(DOMAIN, "image", Path("channel"), Path("disk"), Path("console")))
        await host.hypervisor.start(DOMAIN)
        assert await host.release() == [], "a running domain keeps its memory"
        await host.suspension.suspend()
        await scenario(host)

    asyncio.run(main())


def test_a_release_is_repeated_only_after_a_pause_and_if_the_memory_has_doubled() -> None:
    async def scenario(host: Host) -> None:
        assert await host.release() == RELEASE
        host.size = 20
        assert await host.release(CHECK_INTERVAL_S) == []
        host.size = 21
        assert await host.release(CHECK_INTERVAL_S + 1) == []
        assert await host.release(2 * CHECK_INTERVAL_S) == RELEASE

    run(scenario)


def test_a_domain_that_is_activated_during_its_warm_up_keeps_running_with_its_memory() -> None:
    async def scenario(host: Host) -> None:
        await host.begin()
        await host.suspension.resume()
        host.suspension.without_pong([Pong(WARM_TOKEN)])
        for _ in range(20):
            await asyncio.to_thread(int)
        assert host.log == RELEASE[:3]
        await host.suspension.suspend()
        assert await host.finish() == RELEASE

    run(scenario)


def test_a_refresh_neither_waits_for_a_warm_up_nor_cuts_it_short() -> None:
    async def scenario(host: Host) -> None:
        await host.begin()
        await host.suspension.resume()
        await host.suspension.suspend()
        assert host.log == RELEASE[:3]
        assert await host.finish() == RELEASE

    run(scenario)


def test_a_silent_domain_is_suspended_again_and_may_still_answer_once() -> None:
    async def scenario(host: Host) -> None:
        await host.begin()
        await eventually(lambda: host.log == RELEASE)
        assert host.suspension.owes_pong
        frames = host.suspension.without_pong([Applied(WARM_TOKEN), Pong(1), Pong(WARM_TOKEN), Pong(WARM_TOKEN)])
        assert list(map(type, frames)) == [Applied, Pong, Pong]

    run(scenario, wait_s_max=0)


def test_nothing_happens_without_swap_and_a_refusal_is_reported_once() -> None:
    async def scenario(host: Host) -> None:
        host.is_swap_on = host.is_permitted = False
        assert await host.release() == []
        host.is_swap_on = True
        assert await host.release(CHECK_INTERVAL_S) == ["memory_kept"]
        assert await host.release(2 * CHECK_INTERVAL_S) == []

    run(scenario)
