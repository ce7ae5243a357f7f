"""The shell around the domains of one server: boots them, carries frames, gives and takes their CPU time.

Decides nothing: the core says what to do, this module does it and tells what happened.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, Protocol

from exec_wrapper.protocol.wire import FromWrapper, ToWrapper, WrapperHello
from replica_manager.core.execution.errors import LinkError
from replica_manager.core.execution.feed import PowerAction
from replica_manager.core.faults.starvation import Starvation
from replica_manager.hypervisor.interface import (
    DiskLeft,
    DomainEvent,
    DomainObservation,
    DomainSpec,
    DomainState,
    Hypervisor,
    HypervisorError,
    HypervisorUnavailable,
    UnknownDomain,
)
from replica_manager.protocol.identifiers import DomainId
from replica_manager.system.host_load import load_timeout, slowdown
from replica_manager.system.loop_failures import raise_failure

HYPERVISOR_TIMEOUT_S = 60.0
"""A hypervisor that is silent for so long has lost the domain, as far as this server can know."""
DESTROY_AGAIN_S = 5.0
UNAVAILABLE_AGAIN_S = 0.5
"""Between two attempts to reach a hypervisor whose daemon has gone."""


class DomainHandler(Protocol):
    """Who hears of the domains; called in the event loop."""

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        """The wrapper said Hello."""
        ...

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        """The wrapper sent frames."""
        ...

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        """The domain stopped, or its link ended."""
        ...

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """What was asked of the hypervisor is done."""
        ...

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None:
        """Something an operator may ask about."""
        ...


class DomainLink(Protocol):
    """What this module needs of a connected wrapper link."""

    def send(self, message: ToWrapper) -> None:
        """Send one frame; frames of one turn of the loop go out together."""
        ...

    def close(self) -> None:
        """End the connection."""
        ...


ConnectLink = Callable[
    [DomainSpec, Callable[[Sequence[FromWrapper]], None], Callable[[str], None]],
    Coroutine[Any, Any, tuple[DomainLink, WrapperHello]],
]
"""Connects a domain's channel and exchanges Hello: `(spec, on_frames, on_closed) -> (link, hello)`."""


@dataclass(slots=True)
class _Domain:
    spec: DomainSpec
    connecting: "asyncio.Task[tuple[DomainLink, WrapperHello]] | None" = None
    """Its boot, until its wrapper has answered."""
    link: DomainLink | None = None
    service: str = ""
    """As its wrapper calls it."""
    is_hurried: bool = False
    """Whether its boot took so long that it got a full CPU share."""
    weight: float = 1.0
    is_gone: bool = False
    is_ending: bool = False
    """Whether its destruction was asked for."""
    suspended_since_s: float | None = None
    suspended_s: float = 0.0
    power_chain: asyncio.Task[None] | None = None
    """The newest hypervisor call of this domain; the next one waits for it."""

    def end(self) -> None:
        """It is gone: what waits for its wrapper goes on at once, for other domains boot behind it."""
        self.is_gone = True
        if self.connecting is not None:
            self.connecting.cancel()


class LocalDomains:
    """The domains that one server hosts."""

    def __init__(
        self,
        hypervisor: Hypervisor,
        connect: ConnectLink,
        handler: DomainHandler,
        background_weight: float,
        boot_limit_s: float = math.inf,
    ) -> None:
        """Prepare.

        Args:
            hypervisor: what runs the domains.
            connect: reaches the wrapper in one.
            handler: hears of them.
            background_weight: the CPU share of domains that nobody waits for, as those that boot.
            boot_limit_s: after which `connect` gives up.  A domain that has used half of it has a full share.
        """
        self._background_weight = background_weight
        self._boot_limit_s = boot_limit_s
        self._hypervisor = hypervisor
        self._connect = connect
        self._handler = handler
        self._domains: dict[DomainId, _Domain] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._starvation = Starvation()
        self.observed: Mapping[DomainId, DomainObservation] = {}
        """The newest answer of the hypervisor."""
        self._warned: set[str] = set()
        self._is_closing = False

    # -- life --------------------------------------------------------------------------------------------------

    async def open(self, *, keep_disks: bool = True) -> None:
        """Connect to the hypervisor and destroy domains that a former process left; their disks too, or not."""
        await self._hypervisor.open(self._on_event)
        for domain in await self._hypervisor.observe():
            self._handler.on_domain_event("leftover_destroyed", domain)
            await self._destroy(domain, keep_disk=keep_disks)

    async def start(self, spec: DomainSpec, *, is_filled: bool = True) -> bool:
        """Create, boot and connect one domain; return whether its wrapper has answered.

        `on_domain_linked` follows, or `on_domain_gone`.

        Args:
            spec: what to boot.
            is_filled: whether it serves at once; else it has its full CPU share from `PowerAction.SERVE` on.

        Raises:
            HypervisorError: the hypervisor refuses.
        """
        domain = spec.domain_id
        former = self._domains.get(domain)
        if former is not None:
            await self._end_former(former)
            if former.is_ending:
                return False  # it was given up meanwhile
        self._domains[domain] = record = _Domain(spec)
        started_s = time.monotonic()
        # From here on: a child process boots while the hypervisor starts it, a machine afterwards.
        hurry = asyncio.get_running_loop().call_later(self._boot_limit_s / 2, lambda: self._spawn(self._hurry(record)))
        try:
            await self._hypervisor.define(spec)
            # A fresh domain must not take the CPU from those that serve.  A filled one boots while none does.
            is_urgent = is_filled or record.is_hurried
            await self._set_weight(record, 1.0 if is_urgent else self._background_weight)
            await self._hypervisor.start(domain)
            answer = await self._first_answer(record)
        except HypervisorError:
            if record.is_ending:
                return False  # it was given up in the middle
            raise
        except LinkError as error:
            # One bad domain must not keep the others from serving.
            self._gone(domain, str(error))
            return False
        finally:
            hurry.cancel()
        if answer is None:
            return False
        record.link, hello = answer
        record.service = hello.service
        if record.is_hurried and not is_filled:
            with contextlib.suppress(UnknownDomain):
                await self._set_weight(record, self._background_weight)
        if record.is_gone:
            return False
        self._handler.on_domain_event("domain_booted", domain, boot_ms=round(1000 * (time.monotonic() - started_s)))
        self._handler.on_domain_linked(domain, hello)
        return True

    async def _hurry(self, record: _Domain) -> None:
        """Where processors have no time left, a background share alone would never get a domain booted."""
        if record.link is not None or record.is_gone or record.is_ending:
            return
        record.is_hurried = True
        await self._raise_weight(record)

    async def _set_weight(self, record: _Domain, weight: float) -> None:
        record.weight = weight
        await self._hypervisor.set_cpu_weight(record.spec.domain_id, weight)

    async def _end_former(self, former: _Domain) -> None:
        """What was booted before may still run, and not answer: a machine is paused when its host's disk is full."""
        former.end()
        if former.link is not None:
            former.link.close()
        await self._hypervisor.destroy(former.spec.domain_id, keep_disk=True)

    async def _first_answer(self, record: _Domain) -> tuple[DomainLink, WrapperHello] | None:
        """Connect to a domain that boots; None: it has ended meanwhile, so nobody waits for its wrapper any more.

        Raises:
            LinkError: no wrapper answers.
        """
        domain = record.spec.domain_id
        if record.is_gone:
            return None
        record.connecting = asyncio.ensure_future(
            self._connect(
                record.spec,
                lambda frames: self._handler.on_domain_frames(domain, frames),
                lambda reason: self._on_closed(domain, reason),
            )
        )
        try:
            link, hello = await record.connecting
        except asyncio.CancelledError:
            if record.is_gone and not _is_cancelled():
                return None
            raise
        if record.is_gone:
            link.close()
            return None
        return link, hello

    async def close(self) -> None:
        """End every domain and disconnect; disks stay, for a cell may start again from them."""
        self._is_closing = True
        for record in self._domains.values():
            if record.link is not None:
                record.link.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for domain in await self._hypervisor.observe():
            await self._hypervisor.destroy(domain, keep_disk=True)
        await self._hypervisor.close()

    # -- what the core asks ------------------------------------------------------------------------------------

    def send(self, domain: DomainId, message: ToWrapper) -> None:
        """Send a frame; silently nothing if the domain is gone (its end is reported separately)."""
        record = self._domains.get(domain)
        if record is not None and record.link is not None:
            record.link.send(message)

    def power(self, domain: DomainId, action: PowerAction) -> None:
        """Suspend, resume or destroy; `on_power_done` follows.  Calls for one domain happen in order."""
        record = self._domains.get(domain)
        if record is None and action is PowerAction.DESTROY:
            self._handler.on_power_done(domain, action)  # it never came to be
        if record is None or record.is_ending:
            return  # who is retired twice, stopped and then convicted, is destroyed once
        if action is PowerAction.DESTROY:
            record.is_ending = True
            record.end()
        record.power_chain = self._spawn(self._do_power(record, action, record.power_chain))

    async def _do_power(self, record: _Domain, action: PowerAction, before: "asyncio.Task[None] | None") -> None:
        if before is not None and not before.done():
            await asyncio.wait([before])
        domain = record.spec.domain_id
        try:
            async with load_timeout(HYPERVISOR_TIMEOUT_S):
                await self._ask_until_answered(record, action)
        except (HypervisorError, TimeoutError) as error:
            reason = str(error) or f"no answer in {HYPERVISOR_TIMEOUT_S:g} s"
            if action is PowerAction.DESTROY:
                self._spawn(self._destroy_later(record, reason))
            else:
                self._gone(domain, f"the hypervisor failed to {action.value} it: {reason}")
            return
        self._handler.on_power_done(domain, action)

    async def _destroy_later(self, record: _Domain, reason: str) -> None:
        """A domain that was given up must not run on, however long the hypervisor refuses."""
        self._handler.on_domain_event("destroy_failed", record.spec.domain_id, reason=reason)
        await asyncio.sleep(DESTROY_AGAIN_S)
        await self._do_power(record, PowerAction.DESTROY, None)

    async def _ask_until_answered(self, record: _Domain, action: PowerAction) -> None:
        """While the hypervisor cannot be reached, as while its daemon is restarted, nothing is known of the domain."""
        while True:
            try:
                return await self._ask(record, action)
            except HypervisorUnavailable:
                await asyncio.sleep(UNAVAILABLE_AGAIN_S)

    async def _ask(self, record: _Domain, action: PowerAction) -> None:
        domain = record.spec.domain_id
        match action:
            case PowerAction.SUSPEND:
                await self._hypervisor.suspend(domain)
            case PowerAction.RESUME:
                await self._hypervisor.resume(domain)
            case PowerAction.SERVE:
                await self._set_weight(record, 1.0)
            case PowerAction.YIELD:
                await self._set_weight(record, self._background_weight)
            case PowerAction.DESTROY:
                if record.link is not None:
                    record.link.close()
                    record.link = None
                await self._destroy(domain, keep_disk=True)  # `set_aside` deletes it when it is not needed
                self._domains.pop(domain, None)

    async def _destroy(self, domain: DomainId, *, keep_disk: bool) -> None:
        """End a domain; a disk that cannot be deleted is no reason to go on ending it."""
        try:
            await self._hypervisor.destroy(domain, keep_disk=keep_disk)
        except DiskLeft as error:
            self._handler.on_domain_event("disk_left", domain, reason=str(error))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` beside everything else, until `close`."""
        self._spawn(work)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(raise_failure)
        return task

    async def strike(self, domain: DomainId, how: Literal["destroy", "suspend"]) -> None:
        """Have the hypervisor do something that nobody here asked for, to see what comes of it.

        Raises:
            HypervisorError: there is no such domain, or the hypervisor refuses.
        """
        if domain not in self._domains:
            raise UnknownDomain(f"{domain} is not a domain of this server")
        if how == "destroy":
            await self._hypervisor.destroy(domain, keep_disk=True)
        else:
            await self._hypervisor.suspend(domain)

    # -- what happens to domains -------------------------------------------------------------------------------

    def _on_closed(self, domain: DomainId, reason: str) -> None:
        self._gone(domain, f"its channel ended: {reason}")

    def _on_event(self, event: DomainEvent) -> None:
        record = self._domains.get(event.domain_id)
        if record is None:
            return
        if event.state is DomainState.SUSPENDED:
            record.suspended_since_s = event.monotonic_s
        elif record.suspended_since_s is not None:
            record.suspended_s += event.monotonic_s - record.suspended_since_s
            record.suspended_since_s = None
        if event.state is DomainState.STOPPED:
            self._gone(event.domain_id, f"the hypervisor reports it stopped: {event.reason}")

    def _gone(self, domain: DomainId, reason: str) -> None:
        record = self._domains.get(domain)
        if record is None or record.is_gone or self._is_closing:
            return
        record.end()
        if record.link is not None:
            record.link.close()
            record.link = None
        self._handler.on_domain_gone(domain, reason)

    # -- looking -----------------------------------------------------------------------------------------------

    async def observe(self) -> Mapping[DomainId, DomainObservation]:
        """Ask the hypervisor and remember the answer; each of its warnings becomes one event."""
        self.observed = await self._hypervisor.observe()
        for domain, seen in self.observed.items():
            for warning in set(seen.warnings) - self._warned:
                self._warned.add(warning)
                self._handler.on_domain_event("host_warning", domain, reason=warning)
        self._relieve_starved()
        return self.observed

    def _relieve_starved(self) -> None:
        cpu_s = {
            domain: seen.cpu_seconds
            for domain, seen in self.observed.items()
            if seen.state is DomainState.RUNNING and domain in self._domains and self._domains[domain].weight < 1
        }
        for domain in self._starvation.starved(cpu_s, slowdown(), time.monotonic()):
            self._spawn(self._raise_weight(self._domains[domain]))

    async def _raise_weight(self, record: _Domain) -> None:
        with contextlib.suppress(HypervisorError):  # it continues with the share that it has
            await self._set_weight(record, 1.0)

    def disks(self) -> dict[DomainId, Path]:
        """Return the disks of the present domains."""
        return {domain: record.spec.disk_path for domain, record in self._domains.items()}

    def service(self) -> str:
        """Return what the domains here call their service; empty if they do not agree, for one of them may lie."""
        names = {record.service for record in self._domains.values() if record.link is not None}
        return names.pop() if len(names) == 1 else ""

    def suspended_s(self, domain: DomainId) -> float:
        """Return how long the hypervisor has reported the domain suspended, in seconds, until now."""
        record = self._domains.get(domain)
        if record is None:
            return 0.0
        running = 0.0 if record.suspended_since_s is None else time.monotonic() - record.suspended_since_s
        return record.suspended_s + running


def _is_cancelled() -> bool:
    """Return whether somebody wants the end of this very task, not only of one that it waits for."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
