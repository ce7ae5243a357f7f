"""Suspends and resumes one domain, and releases the memory that it does not need while it is passive.

A *release* pages the domain out, lets it run its own warm-up requests, and frees the pages that those did not touch.
What a vote needs thus stays in memory, and so does whatever later refreshes touch. A refresh pages nothing out.

The core does not know about releases, and its actions never wait for one. A release proceeds only while the core wants
the domain suspended, so it stops when the domain is activated.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, Literal

from exec_wrapper.protocol.wire import WARM_TOKEN, FromWrapper, Ping, Pong
from replica_manager.hypervisor.interface import Hypervisor, HypervisorError, UnknownDomain
from replica_manager.hypervisor.paging import Pager
from replica_manager.protocol.identifiers import DomainId

CHECK_INTERVAL_S: Final = 600.0
GROWTH_MAX: Final = 2
"""A release is repeated if a check finds that the domain's memory has grown by this factor, as after a snapshot."""
WAIT_S_MAX: Final = 30.0
"""How long a release waits for the warm-up, and for the host's disk. It then goes on regardless."""
_WRITING_POLL_S: Final = 0.1

MemoryState = Literal["kept", "releasing", "released"]


class Suspension:
    """Pauses one domain whenever the core wants that, except during a warm-up and within `awake`."""

    def __init__(
        self,
        domain: DomainId,
        hypervisor: Hypervisor,
        send: Callable[[DomainId, Ping], None],
        log_event: Callable[..., None],
        wait_s_max: float = WAIT_S_MAX,
    ) -> None:
        """`log_event` takes the kind of an event, the domain, and the event's fields."""
        self._domain = domain
        self._hypervisor = hypervisor
        self._send = send
        self._log_event = log_event
        self._wait_s_max = wait_s_max
        self.memory: MemoryState = "kept"
        self.owes_pong = False
        """Whether the domain's frames must pass through `without_pong`."""
        self._wanted = asyncio.Event()
        """Set while the core wants the domain suspended."""
        self._pongs: dict[int, asyncio.Event] = {}
        """By token, the answers that the domain owes."""
        self._switching = asyncio.Lock()
        self._awake_count = 0
        self._is_closed = False
        self._kept_bytes = 0
        self._check_at_s = -math.inf
        self._task: asyncio.Task[None] | None = None

    async def suspend(self) -> None:
        """Pause the domain, now or when it need no longer be awake. Raises `HypervisorError`."""
        async with self._switching:
            if not self._awake_count:
                await self._pause()
            self._wanted.set()

    async def resume(self) -> None:
        """Let the domain run. Raises `HypervisorError`."""
        async with self._switching:
            self._wanted.clear()
            await self._unpause()

    @asynccontextmanager
    async def awake(self) -> AsyncIterator[None]:
        """Keep the domain running, even if the core wants it suspended. Raises `HypervisorError`."""
        async with self._switching:
            if self._wanted.is_set() and not self._awake_count:
                await self._unpause()
            self._awake_count += 1
        try:
            yield
        finally:
            async with self._switching:
                self._awake_count -= 1
                if self._wanted.is_set() and not self._awake_count and not self._is_closed:
                    await self._pause()

    async def _pause(self) -> None:
        await self._hypervisor.suspend(self._domain)

    async def _unpause(self) -> None:
        await self._hypervisor.resume(self._domain)

    async def ping(self, token: int) -> None:
        """Send a `Ping`, and wait for its `Pong`, which the core will not see. Raises `UnknownDomain` if it stops."""
        for earlier in list(self._pongs.values()):  # its caller may have stopped waiting
            await earlier.wait()
        if not self._is_closed:
            answer = self._pongs[token] = asyncio.Event()
            self.owes_pong = True
            self._send(self._domain, Ping(token))
            await answer.wait()
        if self._is_closed:
            raise UnknownDomain(f"{self._domain} has stopped")

    def maybe_release(self, pager: Pager, now_s: float) -> None:
        """Start a release in the background, if the domain is suspended and one is due."""
        is_busy = self.memory == "releasing" or self.owes_pong or self._awake_count
        if not self._wanted.is_set() or now_s < self._check_at_s or is_busy:
            return
        self._check_at_s = now_s + CHECK_INTERVAL_S
        if pager.has_swap():
            self.memory = "releasing"
            self._task = asyncio.create_task(self._release(pager))

    def without_pong(self, frames: Sequence[FromWrapper]) -> Sequence[FromWrapper]:
        """Take out the answers to `ping`. The core would convict a domain for a `Pong` that it does not owe."""
        for index, frame in enumerate(frames):
            if isinstance(frame, Pong) and frame.token in self._pongs:
                self._pongs.pop(frame.token).set()
                self.owes_pong = bool(self._pongs)
                return [*frames[:index], *self.without_pong(frames[index + 1 :])]
        return frames

    def close(self) -> None:
        """Abandon any release, because the domain is about to be destroyed."""
        self._check_at_s, self._is_closed = math.inf, True
        for answer in self._pongs.values():
            answer.set()
        if self._task is not None:
            self._task.cancel()

    async def _release(self, pager: Pager) -> None:
        try:
            before_bytes = await asyncio.to_thread(pager.resident_bytes)
            if before_bytes > GROWTH_MAX * self._kept_bytes:
                await self._while_suspended(pager.page_out())
                await self._wait_for_disk(pager)
                await self._warm_up()
                await self._while_suspended(pager.evict())
                self._kept_bytes = await asyncio.to_thread(pager.resident_bytes)
                self._log_event(
                    "memory_released", self._domain, before_mib=before_bytes >> 20, kept_mib=self._kept_bytes >> 20
                )
            self.memory = "released"
        except (OSError, HypervisorError) as error:
            self.memory, self._check_at_s = "kept", math.inf
            self._log_event("memory_kept", self._domain, reason=str(error))

    async def _while_suspended(self, steps: Iterator[None]) -> None:
        """Run `steps` in a thread, one at a time, and only while the core wants the domain suspended."""
        is_done: bool | None = False
        while not is_done:
            await self._wanted.wait()
            is_done = await asyncio.to_thread(next, steps, True)

    async def _wait_for_disk(self, pager: Pager) -> None:
        for _ in range(round(self._wait_s_max / _WRITING_POLL_S)):
            if not pager.is_writing():
                return
            await asyncio.sleep(_WRITING_POLL_S)

    async def _warm_up(self) -> None:
        await self._wanted.wait()
        async with self.awake():
            with suppress(TimeoutError):
                async with asyncio.timeout(self._wait_s_max):
                    if self._wanted.is_set():  # it may have been activated meanwhile
                        await self.ping(WARM_TOKEN)
