"""Adapts the libvirt connection to asyncio: runs calls in threads, delivers events in the loop, and reconnects."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Container
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.domain_form import DomainForm
from replica_manager.hypervisor.embedded_root import adopt_orphans, keep_capabilities, prepare_root, reap_machines
from replica_manager.hypervisor.interface import DomainState
from replica_manager.hypervisor.libvirt_driver import EMBEDDED_URI, LibvirtConnection

THREADS_MAX: Final = 4
"""Concurrent libvirt calls: enough for operations on two domains, one observation and one boot."""
_REAP_INTERVAL_S: Final = 0.02

OnLifecycle = Callable[[str, str, DomainState, str, float], None]
"""Receives the domain's name and UUID, its new state, the reason, and the arrival time (`time.monotonic()`)."""


@dataclass(frozen=True, slots=True)
class LibvirtOptions:
    """How to connect to libvirt, and which of its domains belong to this server."""

    uri: str = EMBEDDED_URI
    """Any libvirt URI; not used with `embedded_root`."""
    embedded_root: Path | None = None
    """The directory of a private embedded QEMU driver. A process can only ever use one such directory."""
    capabilities_cache: Path | None = None
    """A cache shared by all embedded roots on this host, which saves a new root several seconds of probing QEMU."""
    name_prefix: str = ""
    """The prefix of domain names, so that several cells can share one libvirt. Domains without it are ignored."""
    server: int | None = None
    """The server whose domains are managed, or None for all. The servers of one cell may also share a libvirt."""

    @property
    def full_uri(self) -> str:
        """The URI to open."""
        return self.uri if self.embedded_root is None else f"{EMBEDDED_URI}?root={self.embedded_root}"


class LibvirtSession:
    """Owns the connection and its threads."""

    def __init__(self, options: LibvirtOptions, form: DomainForm, watched: Container[int]) -> None:
        """Create the session without connecting.

        Args:
            options: How to connect to libvirt.
            form: Starts the daemon, if necessary, before each connection attempt.
            watched: The QEMU processes that a `ProcessWatch` reaps, and that this session must leave alone.
        """
        self.connection = LibvirtConnection(options.full_uri, options.embedded_root)
        self._options = options
        self._form = form
        self._watched = watched
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="hypervisor")
        self._on_lifecycle: OnLifecycle | None = None
        self._lost: str | None = None
        """Why the connection was lost, or None if it has not been lost since it was last opened."""
        self._connecting = asyncio.Lock()

    async def open(self, on_lifecycle: OnLifecycle) -> None:
        """Connect. `on_lifecycle` is called in the event loop.

        Raises:
            DomainRefused: the path of the embedded root is too long.
            HypervisorUnavailable: libvirt cannot be reached.
        """
        self._on_lifecycle = on_lifecycle
        root = self._options.embedded_root
        if root is not None:
            await self.in_thread(prepare_root, root, self._options.capabilities_cache)
            adopt_orphans()
        await self._connect()
        if root is not None:
            await self._learn_capabilities(root)

    async def close(self) -> None:
        """Disconnect without waiting for calls that hang."""
        self._on_lifecycle = None
        await self.in_thread(self.connection.close)
        self._threads.shutdown(wait=False)

    async def in_thread[**Arguments, Result](
        self, call: Callable[Arguments, Result], *arguments: Arguments.args, **keywords: Arguments.kwargs
    ) -> Result:
        """Run a call that may block in one of the session's threads."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._threads, lambda: call(*arguments, **keywords))

    async def in_thread_reaping[**Arguments, Result](
        self, call: Callable[Arguments, Result], *arguments: Arguments.args, **keywords: Arguments.kwargs
    ) -> Result:
        """Like `in_thread`, but reap exited QEMU processes meanwhile, because the call may wait for that."""
        calling = asyncio.ensure_future(self.in_thread(call, *arguments, **keywords))
        try:
            while self._options.embedded_root is not None and not calling.done():
                await asyncio.wait([calling], timeout=_REAP_INTERVAL_S)
                reap_machines(self._watched)
            return await calling
        finally:
            calling.cancel()

    async def reconnect_if_lost(self) -> None:
        """Reconnect if the connection was lost.

        Raises:
            HypervisorUnavailable: libvirt still cannot be reached.
        """
        async with self._connecting:
            if self._lost is not None:
                await self.in_thread(self.connection.close)
                await self._connect()

    async def _connect(self) -> None:
        await self._form.reach()
        loop = asyncio.get_running_loop()

        def post(callback: Callable[..., None], *arguments: object) -> None:
            # The loop may have been closed while libvirt's thread was handling this event.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(callback, *arguments)

        await self.in_thread(
            self.connection.open,
            lambda *event: post(self._deliver, *event, time.monotonic()),
            lambda reason: post(self._note_loss, reason),
        )
        self._lost = None

    async def _learn_capabilities(self, root: Path) -> None:
        """Make libvirt probe QEMU's capabilities, reap the processes that it starts for that, and cache the result."""
        await self.in_thread_reaping(self.connection.probe)
        if self._options.capabilities_cache is not None:
            await self.in_thread(keep_capabilities, root, self._options.capabilities_cache)

    def _deliver(self, name: str, uuid: str, state: DomainState, reason: str, monotonic_s: float) -> None:
        if self._on_lifecycle is not None:
            self._on_lifecycle(name, uuid, state, reason, monotonic_s)

    def _note_loss(self, reason: str) -> None:
        self._lost = reason
