"""Runs the domains of one server: boots them, passes frames, suspends and resumes them, and sets their CPU share.

The core decides what to do. This module carries it out and reports the result.
"""

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, Protocol

from exec_wrapper.protocol.wire import FromWrapper, ToWrapper, WrapperHello
from replica_manager.config.schema import Config
from replica_manager.core.execution.errors import LinkError
from replica_manager.core.execution.power import PowerAction
from replica_manager.core.execution.starvation import Starvation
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
from replica_manager.hypervisor.paging import ProcessPager
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.server.domains.service_watch import ServiceWatch, UnappliedUpdates, cause_in
from replica_manager.server.domains.stopping import Stopping
from replica_manager.server.domains.suspension import MemoryState, Suspension
from replica_manager.server.domains.wrapper_link import LinkSettings, UnixWrapperLink
from replica_manager.server.domains.wrapper_session import WrapperLimits
from replica_manager.system.event_loop import cancel_all, start_task
from replica_manager.system.host_load import load_timeout, slowdown

HYPERVISOR_TIMEOUT_S = 60.0
"""If a hypervisor call takes longer than this, the domain counts as lost."""
DESTROY_AGAIN_S = 5.0
UNAVAILABLE_AGAIN_S = 0.5
"""The pause between attempts to reach a hypervisor whose daemon is down."""


class DomainHandler(Protocol):
    """The callbacks of `LocalDomains`. They run in the event loop."""

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        """The wrapper has completed the handshake."""

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        """The wrapper sent frames."""

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        """The domain stopped, or its link closed."""

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """The hypervisor has completed `action`."""

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None:
        """Log an event about a domain."""


class DomainLink(Protocol):
    """The part of a connected wrapper link that this module uses."""

    def send(self, message: ToWrapper) -> None:
        """Send one frame. The frames of one loop iteration are written together."""

    def close(self) -> None:
        """Close the connection."""


ConnectLink = Callable[
    [DomainSpec, Callable[[Sequence[FromWrapper]], None], Callable[[str], None]],
    Coroutine[Any, Any, tuple[DomainLink, WrapperHello]],
]
"""Connects a domain's channel and exchanges Hello: `(spec, on_frames, on_closed) -> (link, hello)`."""


@dataclass(slots=True)
class _Domain:
    spec: DomainSpec
    suspension: Suspension
    connecting: asyncio.Task[tuple[DomainLink, WrapperHello]] | None = None
    """The task that waits for the wrapper's handshake while the domain boots."""
    link: DomainLink | None = None
    has_answered: bool = False
    service: str = ""
    version: str = ""
    """The service's name and version, as the wrapper reported them."""
    is_hurried: bool = False
    """Whether the boot took so long that the domain was given a full CPU share."""
    weight: float = 1.0
    is_gone: bool = False
    is_ending: bool = False
    """Whether the core has asked for the domain to be destroyed."""
    is_stopped: bool = False
    """Whether `Stopping` has left only its disk, so that the hypervisor does not know it."""
    suspended_since_s: float | None = None
    suspended_s: float = 0.0
    power_chain: asyncio.Task[None] | None = None
    """The latest hypervisor call for this domain. The next call waits for it."""

    def end(self) -> None:
        """Mark the domain as gone, and stop waiting for its wrapper so that the next domain can boot."""
        self.is_gone = True
        self.suspension.close()
        if self.connecting is not None:
            self.connecting.cancel()


class LocalDomains:
    """The domains that one server hosts."""

    def __init__(
        self,
        hypervisor: Hypervisor,
        connect: ConnectLink,
        handler: DomainHandler,
        background_weight: Callable[[], float],
        boot_limit_s: float = math.inf,
        unapplied_file: Path | None = None,
        releases_memory: bool = False,
        stops_passive: bool = False,
    ) -> None:
        """Store the arguments; `open` connects to the hypervisor.

        `background_weight` returns the current CPU share of domains that no client waits for, such as booting ones.
        `boot_limit_s` is the timeout of `connect`. A domain that has used half of it gets a full CPU share.
        With `releases_memory`, suspended domains give memory back; see `Suspension`.
        With `stops_passive`, they are stopped instead; see `Stopping`. `on_domain_linked` then follows each boot.
        """
        self._background_weight = background_weight
        self._boot_limit_s = boot_limit_s
        self._releases_memory = releases_memory and not stops_passive
        self._stops_passive = stops_passive
        self._hypervisor = hypervisor
        self._connect = connect
        self._handler = handler
        self.on_frames: Callable[[DomainId, Sequence[FromWrapper]], None] = handler.on_domain_frames
        """Receives every domain's frames. A drill replaces it to falsify a reply."""
        self._domains: dict[DomainId, _Domain] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._starvation = Starvation()
        self.observed: Mapping[DomainId, DomainObservation] = {}
        """The result of the last `observe`."""
        self._warned: set[str] = set()
        self._unapplied = UnappliedUpdates(unapplied_file)
        self._is_closing = False

    # -- start and stop ----------------------------------------------------------------------------------------

    async def open(self, *, keep_disks: bool = True) -> None:
        """Connect to the hypervisor and destroy the domains that an earlier process left running."""
        await self._hypervisor.open(self._on_event)
        for domain in await self._hypervisor.observe():
            self._handler.on_domain_event("leftover_destroyed", domain)
            await self._destroy(domain, keep_disk=keep_disks)

    async def start(self, spec: DomainSpec, *, is_filled: bool = True) -> bool:
        """Create, boot and connect one domain, and return whether its wrapper answered.

        `on_domain_linked` or `on_domain_gone` follows, unless the domain is destroyed meanwhile.

        `is_filled`: whether it has its state and serves at once. If not, its CPU share is low until `SERVE`.

        Raises:
            HypervisorError: the hypervisor refused.
        """
        domain = spec.domain_id
        former = self._domains.get(domain)
        if former is not None:
            await self._end_former(former)
            if former.is_ending:
                return False  # it was retired meanwhile
        means = domain, self._hypervisor, self.send, self._handler.on_domain_event
        suspension = Suspension(*means)
        if self._stops_passive:
            suspension = Stopping(*means, disconnect=lambda: self._disconnect(record), boot=lambda: self._wake(record))
        self._domains[domain] = record = _Domain(spec, suspension)
        if not spec.reuse_disk and not spec.is_updater:
            self._unapplied.on_fresh_boot(domain)
        started_s = time.monotonic()
        # Start the timer now: a child process boots during the hypervisor's `start`, a VM only afterwards.
        hurry = asyncio.get_running_loop().call_later(self._boot_limit_s / 2, lambda: self.spawn(self._hurry(record)))
        try:
            await self._hypervisor.define(spec)
            # A fresh domain must not take CPU from serving ones. A domain with state boots when none is serving.
            is_urgent = is_filled or record.is_hurried
            await self._set_weight(record, 1.0 if is_urgent else self._background_weight())
            await self._hypervisor.start(domain)
            answer = await self._first_answer(record)
        except HypervisorError:
            if record.is_ending:
                return False  # it was retired during the boot
            raise
        except LinkError as error:
            # One bad domain must not keep the others from serving.
            self._note_unapplied_update(domain, str(error))
            self._gone(domain, str(error))
            return False
        finally:
            hurry.cancel()
        if answer is None:
            return False
        record.link, hello = answer
        record.has_answered, record.service, record.version = True, hello.service, hello.version
        if record.is_hurried and not is_filled:
            with contextlib.suppress(UnknownDomain):
                await self._set_weight(record, self._background_weight())
        if record.is_gone:
            return False
        self._handler.on_domain_event("domain_booted", domain, boot_ms=round(1000 * (time.monotonic() - started_s)))
        self._handler.on_domain_linked(domain, hello)
        return True

    def _disconnect(self, record: _Domain) -> None:
        """Prepare for a stop that is no failure."""
        record.is_stopped = True
        record.suspended_since_s = record.suspended_since_s or time.monotonic()
        if record.link is not None:
            record.link.close()
            record.link = None

    async def _wake(self, record: _Domain) -> None:
        """Boot a stopped domain from its disk. If that fails, it is gone.

        Raises:
            HypervisorError: it is gone, or the hypervisor cannot be reached.
        """
        domain, started_s, answer = record.spec.domain_id, time.monotonic(), None
        record.spec = replace(record.spec, reuse_disk=True)
        try:
            await self._hypervisor.define(record.spec)
            record.is_stopped = False
            await self._set_weight(record, record.weight)
            if not record.is_gone:
                await self._hypervisor.start(domain)
                answer = await self._first_answer(record)
        except HypervisorUnavailable:
            raise
        except (HypervisorError, LinkError, OSError) as error:
            if not record.is_gone:
                self._note_unapplied_update(domain, str(error))
                self._gone(domain, f"it did not boot from its disk: {error}")
        if answer is None:
            raise UnknownDomain(f"{domain} has stopped")
        record.link, hello = answer
        self._handler.on_domain_event("sleeper_booted", domain, boot_ms=round(1000 * (time.monotonic() - started_s)))
        self._handler.on_domain_linked(domain, hello)

    async def _hurry(self, record: _Domain) -> None:
        """Give a slow boot a full CPU share. On a saturated host, it would never finish with the background share."""
        if record.link is not None or record.is_gone or record.is_ending:
            return
        record.is_hurried = True
        await self._raise_weight(record)

    async def _set_weight(self, record: _Domain, weight: float) -> None:
        record.weight = weight
        if not record.is_stopped:
            await self._hypervisor.set_cpu_weight(record.spec.domain_id, weight)

    async def _end_former(self, former: _Domain) -> None:
        """Destroy an earlier instance of the domain. It may be unresponsive but alive: a VM pauses on a full disk."""
        former.end()
        if former.link is not None:
            former.link.close()
        await self._hypervisor.destroy(former.spec.domain_id, keep_disk=True)

    async def _first_answer(self, record: _Domain) -> tuple[DomainLink, WrapperHello] | None:
        """Connect to a booting domain. Return None if the domain is gone before its wrapper answers.

        Raises:
            LinkError: no wrapper answers.
        """
        domain, suspension = record.spec.domain_id, record.suspension
        if record.is_gone:
            return None

        def on_frames(frames: Sequence[FromWrapper]) -> None:
            # A domain that answers nothing but pings must still look silent to the core.
            if not suspension.owes_pong or (frames := suspension.without_pong(frames)):
                self.on_frames(domain, frames)

        record.connecting = asyncio.ensure_future(
            self._connect(
                record.spec,
                on_frames,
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
        """Destroy all domains and disconnect. The disks are kept, because the cell may restart from them."""
        self._is_closing = True
        for record in self._domains.values():
            record.suspension.close()
            if record.link is not None:
                record.link.close()
        await cancel_all(self._tasks)
        for domain in await self._hypervisor.observe():
            await self._hypervisor.destroy(domain, keep_disk=True)
        await self._hypervisor.close()

    # -- actions of the core -----------------------------------------------------------------------------------

    def send(self, domain: DomainId, message: ToWrapper) -> None:
        """Send a frame. It is dropped if the domain is gone, which is reported separately."""
        record = self._domains.get(domain)
        if record is not None and record.link is not None:
            record.link.send(message)

    def power(self, domain: DomainId, action: PowerAction) -> None:
        """Start a power action; `on_power_done` follows. The actions for one domain run in order."""
        record = self._domains.get(domain)
        if record is None and action is PowerAction.DESTROY:
            self._handler.on_power_done(domain, action)  # it was never created
        if record is None or record.is_ending:
            return  # a domain that is retired twice (stopped, then proven faulty) is destroyed only once
        if action is PowerAction.DESTROY:
            record.is_ending = True
            record.end()
        record.power_chain = start_task(self._do_power(record, action, record.power_chain), self._tasks)

    async def _do_power(self, record: _Domain, action: PowerAction, before: asyncio.Task[None] | None) -> None:
        if before is not None and not before.done():
            await asyncio.wait([before])
        domain = record.spec.domain_id
        is_switch = self._stops_passive and action in (PowerAction.SUSPEND, PowerAction.RESUME)
        timeout_s = HYPERVISOR_TIMEOUT_S + (self._boot_limit_s if is_switch else 0)
        try:
            async with load_timeout(timeout_s):
                await self._ask_until_answered(record, action)
        except (HypervisorError, TimeoutError) as error:
            reason = str(error) or f"no answer in {timeout_s:g} s"
            if action is PowerAction.DESTROY:
                self.spawn(self._destroy_later(record, reason))
            elif not record.is_gone:
                self._gone(domain, f"the hypervisor failed to {action.value} it: {reason}")
            return
        self._handler.on_power_done(domain, action)

    async def _destroy_later(self, record: _Domain, reason: str) -> None:
        """Retry a failed destruction indefinitely: a retired domain must not keep running."""
        self._handler.on_domain_event("destroy_failed", record.spec.domain_id, reason=reason)
        await asyncio.sleep(DESTROY_AGAIN_S)
        await self._do_power(record, PowerAction.DESTROY, None)

    async def _ask_until_answered(self, record: _Domain, action: PowerAction) -> None:
        """Retry while the hypervisor is unreachable. A restart of its daemon does not mean that the domain is lost."""
        while True:
            try:
                return await self._ask(record, action)
            except HypervisorUnavailable:
                await asyncio.sleep(UNAVAILABLE_AGAIN_S)

    async def _ask(self, record: _Domain, action: PowerAction) -> None:
        domain = record.spec.domain_id
        match action:
            case PowerAction.SUSPEND:
                await record.suspension.suspend()
            case PowerAction.RESUME:
                await record.suspension.resume()
            case PowerAction.SERVE:
                await self._set_weight(record, 1.0)
            case PowerAction.YIELD:
                await self._set_weight(record, self._background_weight())
            case PowerAction.DESTROY:
                if record.link is not None:
                    record.link.close()
                    record.link = None
                await self._destroy(domain, keep_disk=True)  # `set_aside` deletes it when that is safe
                self._domains.pop(domain, None)

    async def _destroy(self, domain: DomainId, *, keep_disk: bool) -> None:
        """Destroy a domain. If only its disk cannot be deleted, report that and do not retry."""
        try:
            await self._hypervisor.destroy(domain, keep_disk=keep_disk)
        except DiskLeft as error:
            self._handler.on_domain_event("disk_left", domain, reason=str(error))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background, until it ends or `close` is called."""
        start_task(work, self._tasks)

    async def strike(self, domain: DomainId, how: Literal["destroy", "suspend", "resume"]) -> None:
        """Inject or withdraw a fault: destroy, suspend or resume a domain without the core's knowledge.

        Raises:
            HypervisorError: there is no such domain, or the hypervisor refused.
        """
        if domain not in self._domains:
            raise UnknownDomain(f"{domain} is not a domain of this server")
        if how == "destroy" and self._domains[domain].is_stopped:
            self._gone(domain, "it was destroyed while it was stopped")
        elif how == "destroy":
            await self._hypervisor.destroy(domain, keep_disk=True)
        else:
            await (self._hypervisor.suspend if how == "suspend" else self._hypervisor.resume)(domain)

    # -- events of domains; the reasons go into the agreed log -------------------------------------------------

    def _on_closed(self, domain: DomainId, reason: str) -> None:
        self._note_unapplied_update(domain, reason)
        self._gone(domain, f"its channel ended: {reason}")

    def _note_unapplied_update(self, domain: DomainId, reason: str) -> None:
        record = self._domains.get(domain)
        if (cause := cause_in(reason)) and not (record is not None and record.spec.is_updater):
            self._unapplied.note(self._domains)
            self._handler.on_domain_event("update_not_applied", domain, reason=cause)

    def _on_event(self, event: DomainEvent) -> None:
        record = self._domains.get(event.domain_id)
        if record is None or record.is_stopped:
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

    # -- status ------------------------------------------------------------------------------------------------

    async def observe(self) -> Mapping[DomainId, DomainObservation]:
        """Query the hypervisor and store the result. Each distinct warning is logged once."""
        self.observed = await self._hypervisor.observe()
        for domain, seen in self.observed.items():
            for warning in set(seen.warnings) - self._warned:
                self._warned.add(warning)
                self._handler.on_domain_event("host_warning", domain, reason=warning)
            if self._releases_memory and seen.pid is not None and domain in self._domains:
                self._domains[domain].suspension.maybe_release(ProcessPager(seen.pid), time.monotonic())
        self._relieve_starved()
        return self.observed

    def _relieve_starved(self) -> None:
        cpu_s = {
            domain: seen.cpu_seconds
            for domain, seen in self.observed.items()
            if seen.state is DomainState.RUNNING and domain in self._domains and self._domains[domain].weight < 1
        }
        for domain in self._starvation.starved(cpu_s, slowdown(), time.monotonic()):
            self.spawn(self._raise_weight(self._domains[domain]))
        for domain in cpu_s:
            self.spawn(self._follow_weight(self._domains[domain]))

    async def _follow_weight(self, record: _Domain) -> None:
        """Adjust a background domain's weight, for example when a fault makes a planned recovery urgent."""
        if record.weight not in (1.0, self._background_weight()):
            with contextlib.suppress(HypervisorError):
                await self._set_weight(record, self._background_weight())

    async def _raise_weight(self, record: _Domain) -> None:
        with contextlib.suppress(HypervisorError):  # the domain keeps its current share
            await self._set_weight(record, 1.0)

    def has_unapplied_update(self, with_state: Collection[str] = ()) -> bool:
        """See `UnappliedUpdates.is_open`."""
        return self._unapplied.is_open(with_state)

    def disks(self) -> dict[DomainId, Path]:
        """Return the disks of the current domains."""
        return {domain: one.spec.disk_path for domain, one in self._domains.items() if not one.spec.is_updater}

    def image_of(self, domain: DomainId) -> str:
        """Return the image that a domain was booted from, whatever it says itself; empty if it has not been booted."""
        return self._domains[domain].spec.image if domain in self._domains else ""

    def service(self) -> str:
        """Return the service name that the local domains report; empty if they disagree, since one may be faulty."""
        names = {record.service for record in self._domains.values() if record.link is not None}
        return names.pop() if len(names) == 1 else ""

    def images(self) -> tuple[str, ...]:
        """Return the images of the connected domains, or the service and its version where there is no image."""
        linked = [domain for domain in self._domains.values() if domain.link is not None and domain.service]
        linked = [domain for domain in linked if not domain.spec.is_updater]
        names = {domain.spec.image or f"{domain.service[:100]} version {domain.version[:100]}" for domain in linked}
        return tuple(sorted(names))

    def suspension(self, domain: DomainId) -> Suspension:
        """Return the means to wake and ping a domain. Raises `UnknownDomain` if it is gone or on its first boot."""
        record = self._domains.get(domain)
        if record is None or record.is_gone or not record.has_answered:
            raise UnknownDomain(f"{domain} is not running")
        return record.suspension

    def memory_state(self, domain: DomainId) -> MemoryState:
        """Return whether the domain has given memory back."""
        record = self._domains.get(domain)
        return "kept" if record is None else record.suspension.memory

    def suspended_s(self, domain: DomainId) -> float:
        """Return the total time, in seconds, for which the domain was suspended or stopped."""
        record = self._domains.get(domain)
        if record is None:
            return 0.0
        running = 0.0 if record.suspended_since_s is None else time.monotonic() - record.suspended_since_s
        return record.suspended_s + running


def _is_cancelled() -> bool:
    """Return whether the current task itself is being cancelled, rather than only a task that it awaits."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def wrapper_connector(config: Config, new_buffer: NewBuffer, watch: ServiceWatch | None = None) -> ConnectLink:
    """Return the function that connects to a domain's wrapper, with the configured limits. `watch` gets its notices."""
    limits = config.limits
    settings = LinkSettings(
        WrapperLimits(limits.frame_bytes_max, limits.state_part_bytes_max),
        write_buffer_bytes_max=4 * limits.frame_bytes_max,
        open_timeout_ms=config.timeouts.boot_ms,
        new_buffer=new_buffer,
    )

    async def connect(
        spec: DomainSpec, on_frames: Callable[[Sequence[FromWrapper]], None], on_closed: Callable[[str], None]
    ) -> tuple[DomainLink, WrapperHello]:
        link = UnixWrapperLink(spec.channel_path, settings, on_frames, lambda end: on_closed(str(end)))
        hello = await link.open(os.urandom(16))
        link.ask_for_detaching()
        if watch is not None and not spec.is_updater:
            link.ask_for_notices(watch.listener(spec.domain_id))
        return link, hello

    return connect
