"""Runs the updater: the short-lived domain without a role that alone writes a server's clean disks."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any

from exec_wrapper.protocol.wire import FromWrapper, WrapperHello
from replica_manager.core.execution.power import PowerAction
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.identifiers import DomainId, domain_id
from replica_manager.server.clean_disks.feeding import Feeding
from replica_manager.server.domains.clean_disk_files import CleanDiskError
from replica_manager.server.domains.conversation import Conversation
from replica_manager.server.domains.local_domains import DomainHandler, LocalDomains


class Updater:
    """Implements `DomainHandler`, and passes everything about other domains on, so that the core never sees it."""

    def __init__(self, server: int, others: DomainHandler) -> None:
        self.name = domain_id(server, 0)
        self._others = others
        self._conversation = Conversation(0, CleanDiskError)
        self._stopped = asyncio.Event()

    @contextlib.asynccontextmanager
    async def running(
        self, domains: LocalDomains, spec: DomainSpec, limit_s: float
    ) -> AsyncIterator[tuple[Feeding, int]]:
        """Boot it, and yield it with its cursor. When this ends without being cancelled, it has stopped.

        Raises:
            CleanDiskError, HypervisorError: it did not start.
        """
        self._conversation = conversation = Conversation(limit_s, lambda why: CleanDiskError(f"its updater: {why}"))
        self._stopped.clear()
        try:
            await domains.start(spec, is_filled=False)
            hello = await conversation.next()
            assert isinstance(hello, WrapperHello), "the Hello or the end of a domain is reported first"
            yield Feeding(conversation, partial(domains.send, self.name)), hello.cursor
        except Exception:
            await self._stop(domains)
            raise
        await self._stop(domains)

    async def _stop(self, domains: LocalDomains) -> None:
        domains.power(self.name, PowerAction.DESTROY)
        await self._stopped.wait()

    def abort(self, reason: str) -> None:
        """Make its present job fail."""
        self._conversation.on_closed(reason)

    # -- DomainHandler -----------------------------------------------------------------------------------------

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        if domain == self.name:
            self._conversation.on_hello(hello)
        else:
            self._others.on_domain_linked(domain, hello)

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        if domain == self.name:
            self._conversation.on_frames(frames)
        else:
            self._others.on_domain_frames(domain, frames)

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        if domain == self.name:
            self._conversation.on_closed(reason)
        else:
            self._others.on_domain_gone(domain, reason)

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        if domain == self.name:
            self._stopped.set()
        else:
            self._others.on_power_done(domain, action)

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None:
        if domain != self.name or kind != "domain_booted":
            self._others.on_domain_event(kind, domain, **data)
