"""Carries out the core's jobs on a server's clean disks, and starts clones on their copies."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import NamedTuple

from exec_wrapper.protocol.wire import FromWrapper, Ping, Pong, SetPart, SetState, StateSet, ToWrapper, WrapperHello
from images.errors import ImageError
from replica_manager.config.schema import Config
from replica_manager.core.clean_disk_records import Build, CleanDisk, KeepUpdates, Update
from replica_manager.core.execution.errors import LinkError
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import CoreOutput, ExportFailed
from replica_manager.hypervisor.interface import DomainSpec, HypervisorError
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.clean_disks.feeding import Feeding
from replica_manager.server.clean_disks.kept_updates import KeptUpdates
from replica_manager.server.clean_disks.snapshot import StoredSnapshot
from replica_manager.server.clean_disks.updater import Updater
from replica_manager.server.domains.clean_disk_files import (
    CleanDiskError,
    CleanDiskFiles,
    clone,
    make_durable,
    require_room,
)
from replica_manager.server.domains.conversation import Conversation
from replica_manager.server.domains.disks import bytes_of, delete_disks, disk_name
from replica_manager.server.domains.local_domains import ConnectLink, DomainLink, LocalDomains
from replica_manager.server.domains.segment_frames import batch_bytes
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.host_load import load_timeout

LOOK_S = 1.0
DELETE_AGAIN_S = 10.0
MEASURE_S = 600
"""How often a server without clean disks looks whether its replicas have grown."""
DISK_FACTOR = 16
"""A replica's disk is taken to be at most this many times as large as its snapshot."""
PATIENCE = 10
"""An updater may take this multiple of `state_ms` for one step, such as building an index. No client waits for it."""
_FAILURES = (CleanDiskError, HypervisorError, ImageError, OSError)


class DiskHost(NamedTuple):
    """What the clean disks need from their server."""

    domains: LocalDomains
    specs: DomainSpecs
    updater: Updater
    write_history: Callable[[str], None]
    """Stores the name of the history in the agreement log."""
    touch: Callable[[], None]
    """Schedules a flush of the core's output."""


class CleanDiskShell:
    """The clean disks of one run of a server."""

    def __init__(self, config: Config, core: ManagerCore, host: DiskHost) -> None:
        self._config, self._core, self._disks, self._host = config, core, core.clean_disks, host
        self._files = CleanDiskFiles(config, core.settings.server)
        self.updates: KeptUpdates | None = None
        self._snapshot: StoredSnapshot | None = None
        self._steps: asyncio.Queue[ToWrapper | ExportFailed] = asyncio.Queue()
        self._saving = asyncio.Lock()
        self._saved: list[CleanDisk] = []
        self._written_history = ""
        self._swept: object = None
        self._objections: list[str] = []
        """Why the last sweep has left something."""
        self._swept_s = 0.0
        self._measure_at_s = 0.0
        self._tried_bytes = 0
        """The last size of a replica that was large enough for a rebuild to find out the size of the snapshot."""

    def open(self, history: str | None, *, is_doubtful: bool) -> None:
        """Take over the disks of an earlier process, if they belong to the agreement log's `history` (D10).

        A joining server has no such log, and passes None. The core then decides when the server has joined.
        """
        noted, self._saved = self._files.load()
        self._written_history = history or ""
        if self._saved:
            self._disks.restore(self._saved)
            if is_doubtful or not noted or history not in (None, noted):
                self._disks.stock.discard_all("this server's log or disks may be from another history")
            else:
                self._keep_updates(noted)

    def begin(self, lifecycle: Lifecycle) -> None:
        """Begin the periodic work. Deleting a large disk must not keep the updates from being written."""
        lifecycle.spawn(self._store_snapshots())
        lifecycle.repeat(LOOK_S, self._follow)
        lifecycle.repeat(LOOK_S, self._tidy)

    async def close(self) -> None:
        """Write the last updates. Call this when no more can become stable."""
        if self.updates is not None:
            await self.updates.archive.close()
        with contextlib.suppress(OSError):
            await self._save()

    def carry_out(self, output: CoreOutput) -> None:
        """Begin the work that `output` lists."""
        self._vouch()
        spawn = self._host.domains.spawn
        for job in output.clean_disks:
            if not isinstance(job, KeepUpdates):
                spawn(self._run(job))
            elif not self._disks.disks:  # The files may be from another history.
                self._keep_updates(secrets.token_hex(16))
        for step in output.rebuild:
            self._steps.put_nowait(step)
        for cursor, batch in output.fetched if self.updates is not None else ():
            assert self.updates is not None
            spawn(self.updates.add_missed(cursor, batch))

    # -- files -------------------------------------------------------------------------------------------------

    def _keep_updates(self, history: str) -> None:
        self._drop_updates()
        with contextlib.suppress(OSError):  # The next job then fails.
            directory = self._files.directory / history
            self.updates = KeptUpdates(directory, self._config.updates.buffer_disk_bytes_max, self._core)

    def _drop_updates(self) -> None:
        updates, self.updates = self.updates, None
        if updates is not None:
            updates.stop()
            self._host.domains.spawn(updates.archive.close())

    def _kept(self) -> KeptUpdates:
        if self.updates is None:
            raise CleanDiskError(f"updates cannot be kept in {self._files.directory}")
        return self.updates

    async def _follow(self) -> None:
        """Make the notes and the kept updates follow the core."""
        needed_from, updates = self._disks.needed_from, self.updates
        if not self._disks.is_rebuilding:
            self._snapshot = None
        try:
            await self._save()
            if updates is not None and needed_from is not None:
                await updates.archive.flush()
                await updates.archive.note_copied(needed_from - 1)
            if (job := self._disks.job) is not None:
                await asyncio.to_thread(require_room, self._files.path_of(job.disk).parent, 0)
        except (CleanDiskError, OSError) as error:
            self._host.updater.abort(str(error))
        if self._disks.needed_from is None:
            self._drop_updates()

    async def _tidy(self) -> None:
        await self._sweep()
        if not self._disks.is_wanted and self._core.is_current and time.monotonic() >= self._measure_at_s:
            self._measure_at_s = time.monotonic() + MEASURE_S
            byte_count = await self._replica_bytes()
            if byte_count > 2 * self._tried_bytes:
                self._disks.note_size(byte_count // DISK_FACTOR)
                self._tried_bytes = byte_count if self._disks.is_wanted else self._tried_bytes

    async def _save(self) -> None:
        async with self._saving:
            disks, history = self._disks.disks, "" if self.updates is None else self.updates.directory.name
            if disks == self._saved:
                return
            try:
                await asyncio.to_thread(self._files.save, history, disks)
            except OSError:  # Without notes, no outdated disk is trusted, and its space can be freed.
                await asyncio.to_thread(self._files.forget)
                self._saved = []
                raise
            self._saved = disks
            self._vouch()  # The last disk may have been discarded meanwhile.

    def _vouch(self) -> None:
        """Once this server serves, tie the clean disks to its agreement log.

        The tie and the notes end with the last disk, because the log may lose the entry that has discarded it.
        """
        if self._saved and not self._disks.stock.disks:
            with contextlib.suppress(OSError):
                self._files.forget()
                self._saved = []
        history = self.updates.directory.name if self.updates is not None and self._disks.stock.disks else ""
        if history != self._written_history and self._core.member_state is MemberState.SERVING:
            self._host.write_history(history)
            self._written_history = history

    async def _sweep(self) -> None:
        """Delete what neither the core nor the notes list. After a crash, the notes must not name half a disk (D9).

        The list is made in the event loop, so no job begins meanwhile.
        """
        async with self._saving:  # A save in progress may list a disk that the core has just discarded.
            disks = [*self._disks.in_use, *self._saved]
        kept = {*map(self._files.path_of, disks), *([self.updates.directory] if self.updates else ())}
        if kept != self._swept or (self._objections and time.monotonic() >= self._swept_s + DELETE_AGAIN_S):
            self._swept, known, updater = kept, self._objections, self._host.updater
            self._objections = await asyncio.to_thread(delete_disks, self._files.unused(kept))
            self._swept_s = time.monotonic()
            for reason in self._objections:
                if reason not in known:
                    updater.on_domain_event("disk_left", updater.name, reason=reason)

    @contextlib.asynccontextmanager
    async def _in_time(self, disk: CleanDisk, work: str) -> AsyncIterator[None]:
        """Limit a copy or a flush, for which a repair may wait. Neither does more than the disk's rebuild has done."""
        cost_ms = disk.cost_ms or monotonic_ms() - disk.rebuilt_ms
        limit_s = max(self._config.timeouts.boot_ms, 2 * cost_ms) / 1000
        try:
            async with load_timeout(limit_s):
                yield
        except TimeoutError as error:
            raise CleanDiskError(f"{self._files.path_of(disk)} was not {work} within {limit_s:g} s") from error

    async def _replica_bytes(self) -> int:
        paths = self._host.domains.disks().values()
        return await asyncio.to_thread(lambda: max(map(bytes_of, paths), default=0))

    # -- rebuilds and updates ----------------------------------------------------------------------------------

    async def _store_snapshots(self) -> None:
        while True:
            step = await self._steps.get()
            try:
                await self._store(step)
            except (CleanDiskError, OSError) as error:
                self._snapshot = None
                self._core.abort_rebuild(str(error))
            self._host.touch()

    async def _store(self, step: ToWrapper | ExportFailed) -> None:
        snapshot = self._snapshot
        match step:
            case ExportFailed(reason=reason, is_displaced=False):
                self._core.abort_rebuild(reason)
            case SetState():
                self._snapshot = StoredSnapshot(self._kept().directory, step)
            case SetPart(is_last=is_last, data=data) if snapshot is not None:
                await asyncio.to_thread(snapshot.add, data)
                if is_last:
                    self._core.on_rebuild_frame(StateSet(snapshot.head.point), snapshot.byte_count)
            case Ping(token=token) if snapshot is not None:
                self._core.on_rebuild_frame(Pong(token), snapshot.byte_count)

    async def _run(self, job: Build | Update) -> None:
        try:
            await (self._build(job.disk) if isinstance(job, Build) else self._update(job.disk))
            async with self._in_time(job.disk, "flushed"):
                await make_durable(self._files.path_of(job.disk))
        except _FAILURES as error:
            self._swept = None
            self._disks.on_failed(str(error))
        else:
            self._disks.on_done()
        self._host.touch()

    async def _build(self, disk: CleanDisk) -> None:
        snapshot = self._snapshot
        assert snapshot is not None and snapshot.head.point == disk.point, "D8: a disk loads the voted snapshot"  # noqa: PT018
        # Leave room for a fresh domain, too.
        await asyncio.to_thread(require_room, self._files.path_of(disk).parent, 2 * await self._replica_bytes())
        # The donors' speed shows how long loading may take.
        async with self._updater(disk, PATIENCE * (monotonic_ms() - disk.rebuilt_ms), is_new=True) as (feeding, _):
            await feeding.load(snapshot)
            await feeding.close(disk.point, is_strict=self._is_strict)

    async def _update(self, disk: CleanDisk) -> None:
        updates = self._kept()
        await updates.require(disk.cursor, disk.limit)
        await asyncio.to_thread(require_room, self._files.path_of(disk).parent, 0)
        await self._save()  # D9: after a crash, the next process knows that the disk is not closed.
        async with self._updater(disk, 2 * disk.cost_ms, is_new=False) as (feeding, cursor):
            await feeding.catch_up(disk, cursor, updates.archive, disk.limit, batch_bytes(self._config))
            await feeding.close(disk.limit, is_strict=self._is_strict)

    @contextlib.asynccontextmanager
    async def _updater(self, disk: CleanDisk, limit_ms: int, *, is_new: bool) -> AsyncIterator[tuple[Feeding, int]]:
        host, files = self._host, self._files
        place = (files.storage_index(disk), disk.image, files.path_of(disk))
        spec = await asyncio.to_thread(host.specs.of_updater, host.updater.name, *place, reuse_disk=not is_new)
        limit_s = max(limit_ms, PATIENCE * self._config.timeouts.state_ms) / 1000
        async with host.updater.running(host.domains, spec, limit_s) as running:
            yield running

    @property
    def _is_strict(self) -> bool:
        return not self._core.cell.mode.is_best_effort

    # -- clones ------------------------------------------------------------------------------------------------

    async def copy(self, disk: CleanDisk, domain: DomainId) -> None:
        """Give a fresh domain a copy of a disk, in the same directory. Raises `CleanDiskError` and `OSError`."""
        await self._kept().require(disk.cursor, self._core.feeds[domain].cursor)
        source = self._files.path_of(disk)
        async with self._in_time(disk, "copied"):
            await clone(source, source.with_name(disk_name(self._config, domain)))

    async def connect_clone(
        self,
        connect: ConnectLink,
        spec: DomainSpec,
        on_frames: Callable[[Sequence[FromWrapper]], None],
        on_closed: Callable[[str], None],
    ) -> tuple[DomainLink, WrapperHello]:
        """Like `connect`, but a clone first applies the updates that its disk lacks."""
        disk = self._core.clean_disk_of(spec.domain_id)
        if disk is None:
            return await connect(spec, on_frames, on_closed)
        end = self._core.feeds[spec.domain_id].cursor
        conversation = Conversation(max(self._config.timeouts.state_ms, disk.cost_ms) / 1000, CleanDiskError)
        link, hello = await connect(spec, conversation.on_frames, conversation.on_closed)
        try:
            feeding = Feeding(conversation, link.send)
            await feeding.catch_up(disk, hello.cursor, self._kept().archive, end, batch_bytes(self._config))
            conversation.hand_over(on_frames, on_closed)
        except BaseException as error:
            link.close()
            if isinstance(error, CleanDiskError):
                raise LinkError(str(error)) from error
            raise
        return link, hello._replace(cursor=end)
