"""Boots a server's domains: chooses the disk and the image."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from images.errors import ImageError
from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.core.manager import ManagerCore
from replica_manager.core.recovery.fresh_domain import domains_that_stay
from replica_manager.hypervisor.interface import DomainSpec, HypervisorError
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role
from replica_manager.server.domains.clean_disk_files import CleanDiskError
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.server.domains.local_domains import LocalDomains
from replica_manager.server.domains.set_aside import SetAside
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.storage.clean_stop import FORMER_CELL
from replica_manager.server.storage.startup import ServerLog


class Provisioner:
    """Boots the domains that the core asks for."""

    def __init__(
        self,
        core: ManagerCore,
        domains: LocalDomains,
        specs: DomainSpecs,
        storage: DomainStorage,
        set_aside: SetAside,
        log: ServerLog,
        copy_disk: Callable[[CleanDisk, DomainId], Awaitable[None]],
    ) -> None:
        """`storage` must have been claimed for this cell. For `copy_disk`, see `CleanDiskShell.copy`."""
        self._copy_disk = copy_disk
        self._core, self._domains, self._specs = core, domains, specs
        self._storage, self._set_aside, self._log = storage, set_aside, log

    async def boot_first(self) -> None:
        """Boot the first domains of a new cell. Disks of a former cell are set aside, not overwritten."""
        for domain in {domain for _, domain in await asyncio.to_thread(self._storage.disks)}:
            await asyncio.to_thread(self._set_aside.clear_name, domain, FORMER_CELL)
        for index, domain in enumerate(list(self._core.feeds)):
            # Boot one at a time: with several servers on one machine, parallel boots only slow each other down. Use a
            # thread, because verifying the image's digests takes seconds, and peers would miss our heartbeats.
            spec = await asyncio.to_thread(self._specs.make, domain, index)
            self._note(spec, index)
            await self._domains.start(spec)

    def has_own_disk(self, domain: DomainId) -> bool:
        """See `CoreHooks`."""
        return not self._log.marks.has_doubtful_disks and self._storage.disk_of(domain) is not None

    async def boot(self, domain: DomainId, image: str, is_fresh: bool) -> str | None:
        """Boot a domain under a new name (`is_fresh`) or from its own disk. Return why that failed, or None.

        A new name gets a clean image, a copy of a clean disk, or the disk of a former domain. The core puts the reason
        into the agreed log.
        """
        former, clean_disk = self._core.former_of(domain), self._core.clean_disk_of(domain)
        is_clean = is_fresh and former is None and clean_disk is None
        try:
            if is_fresh and self._log.member_state is MemberState.LEARNING and not self._log.has_dropped_former:
                # A learner boots nothing until a peer serves and has enough domains to provide a snapshot. Until then,
                # this server's old log and disks may be the only copy of the state.
                cell = self._core.cell
                if len(cell.domains_in(Role.ACTIVE)) + len(cell.domains_in(Role.PASSIVE)) < cell.threshold:
                    return "too few domains are left in the cell to provide its state"
                await self._log.drop_former()
            if is_fresh:
                await asyncio.to_thread(self._set_aside.clear_name, domain)
            if former is not None:
                await asyncio.to_thread(self._storage.hand_over, former, domain)
            if clean_disk is not None and domain in self._core.feeds:
                await self._copy_disk(clean_disk, domain)
            index = self._storage_of_fresh() if is_clean else self._storage.disk_of(domain)
            if index is None:
                return "its disk is not there"
            await asyncio.to_thread(self._storage.delete_old_consoles, self._core.feeds)
            make = partial(self._specs.make, domain, index, image, reuse_disk=not is_clean)
            spec = await asyncio.to_thread(make)
            if domain not in self._core.feeds:
                return "it is no longer needed"
            self._note(spec, index)
            await self._start_on(index, spec, is_filled=not is_fresh)
        except (CleanDiskError, HypervisorError, ImageError, OSError) as error:
            return str(error)
        return None

    def _note(self, spec: DomainSpec, storage_index: int) -> None:
        self._core.note_image(spec.domain_id, spec.image)
        if len(self._storage.directories) > 1:
            self._core.clean_disks.stock.directories[spec.domain_id] = storage_index

    def _storage_of_fresh(self) -> int:
        return self._storage.choose(
            self._domains.disks(), domains_that_stay(self._core.cell, self._core.settings.server)
        )

    async def _start_on(self, storage_index: int, spec: DomainSpec, *, is_filled: bool) -> None:
        has_answered = False
        try:
            has_answered = await self._domains.start(spec, is_filled=is_filled)
        finally:
            self._storage.note_boot(storage_index, has_failed=not has_answered)
