"""Decides when a server's clean disks are updated, rebuilt and discarded.

    Stage of a rebuild  Event                                    Next stage
    ------------------  ---------------------------------------  ----------
    none                a disk is due, and the cell is calm      fetching
    fetching            the shell has stored the voted snapshot  building
    fetching            the snapshot fails, or gives way         none
    building            each due disk is built, or has failed    none

One updater runs at a time, for a `Build` or an `Update`. Updates go first, because a repair may wait for one.

Source: docs/internals/rules/clean-disks.md.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from exec_wrapper.protocol.wire import Pong, StateSet
from replica_manager.core.cell.copies import copies, distinct_copies
from replica_manager.core.cell.effects import RecoveryBegan, RecoveryEnded, RequestResolved
from replica_manager.core.cell.entries import Suspected, encode_entry
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.clones import has_clones
from replica_manager.core.clean_disk_records import (
    DIRECTORIES,
    Build,
    CleanDisk,
    CleanDiskSettings,
    KeepUpdates,
    Update,
)
from replica_manager.core.clean_disks.stock import Stock
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshNeed, domains_that_stay
from replica_manager.core.transfer.export import Export
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.reasons import (
    DAMAGED_PREFIX,
    DISK_EMPTY,
    DISSENT,
    PROVEN_FAULTY,
    PROVEN_FAULTY_PREFIX,
    SHARES_ORIGIN,
    STATE_DIFFERS,
)

ORDER_AGAIN_MS = 2_000
OVERDUE_FACTOR = 2
"""At this multiple of the age at which it is due, a disk raises the alarm."""
EMPTY_STARTS_MAX = 2
"""After this many starts in a row on an empty disk, the cause is no damage: the service keeps its state elsewhere."""
_OUTVOTED = re.compile(PROVEN_FAULTY.format(reason=STATE_DIFFERS.format(point=r"\d+")))
_FIRST_TOKEN = 1 << 60
"""Above the token of every operator's command."""


@dataclass(slots=True)
class _Amount:
    """A number of updates, and their size."""

    count: int = 0
    byte_count: int = 0


@dataclass(slots=True)
class _Rebuild:
    """A rebuild in progress."""

    token: int
    began_ms: int
    images: dict[int, str]
    """The image for each directory that has yet to get its disk."""
    needed_from: int
    """The first update that the new disks may lack."""
    stable: _Amount
    """The updates of this process before that one."""
    point: int = 0
    """The position of the stored snapshot; 0 while that is being fetched."""
    is_void: bool = False
    """Whether its snapshot is no longer trusted."""


class CleanDisks:
    """One server's clean disks. The shell reports the end of each `Build` and `Update`."""

    def __init__(
        self,
        server: int,
        settings: CleanDiskSettings,
        cell: CellState,
        buffer: UpdateBuffer,
        need: FreshNeed,
        export: Export,
        emit: Callable[..., None],
    ) -> None:
        """`export` fetches the snapshots for rebuilds."""
        self._server, self.settings, self._cell, self._buffer = server, settings, cell, buffer
        self._need, self._export, self._emit = need, export, emit
        self.stock = Stock(server, cell, emit)
        self.job: Build | Update | None = None
        """What the updater is doing."""
        self._wants_scrub = False
        self._rebuild: _Rebuild | None = None
        self._guessed_bytes = 0
        """The largest guess at the size of the snapshot since a voted one has proved too small."""
        self._stable = _Amount()
        self._sent: dict[int, _Amount] = {}
        """By directory: `_stable` when the disk was last given updates. One that is not listed may lack any."""
        self._now_ms = self._rest_until_ms = self._suspected_ms = 0
        self._backoff_ms = settings.backoff_ms
        self._due_before = 0
        """The disks with an earlier snapshot are due, because of a resilient recovery."""
        self._overdue: set[str] = set()
        self._empty_starts: Counter[str] = Counter()
        """By image."""

    # -- queries -----------------------------------------------------------------------------------------------

    @property
    def disks(self) -> list[CleanDisk]:
        """The disks that exist, by directory."""
        return sorted(self.stock.disks.values())

    @property
    def is_wanted(self) -> bool:
        """Whether this server should have clean disks."""
        bytes_min = self.settings.state_bytes_min
        is_large = bool(self.stock.disks) or self._guessed_bytes >= bytes_min
        are_useful = all(self._empty_starts[image] < EMPTY_STARTS_MAX for image in self._images().values())
        return bytes_min > 0 and is_large and are_useful and has_clones(self._cell)

    @property
    def is_rebuilding(self) -> bool:
        """Whether the shell must keep the snapshot."""
        return self._rebuild is not None

    @property
    def cloned(self) -> CleanDisk | None:
        """The disk of which the present fresh domain is a clone."""
        return None if self._need.fresh is None else self._need.fresh.clean_disk

    @property
    def in_use(self) -> list[CleanDisk]:
        """The disks that the shell must not delete."""
        return [*self.disks, *([self.job.disk] if self.job else ()), *([self.cloned] if self.cloned else ())]

    @property
    def needed_from(self) -> int | None:
        """The first stable update that the shell must keep; None if it needs none."""
        rebuilt = [] if self._rebuild is None else [self._rebuild.needed_from]
        return min([*(disk.cursor for disk in self.in_use), *rebuilt], default=None)

    @property
    def period_ms(self) -> int:
        """The age at which a disk is due (D12)."""
        cost_ms = max((disk.cost_ms for disk in self.disks), default=0)
        return max(self.settings.interval_ms, self.settings.rest_factor * cost_ms)

    def choose(self) -> CleanDisk | None:
        """Return the disk for the next fresh domain; None if that must load a snapshot. It may not be closed yet."""
        need, current = self._need, self._cell.recoveries.current
        if need.is_joining or not self.is_wanted:
            return None
        if current is not None and need.renewal is not None and current.kind != LIGHTWEIGHT:
            return None
        return self.stock.choose(need.image, domains_that_stay(self._cell, self._server), self._buffer.prefix + 1)

    # -- what the shell reports --------------------------------------------------------------------------------

    def restore(self, disks: Iterable[CleanDisk]) -> None:
        """Continue with the disks of an earlier process. Call this before the first entry is delivered."""
        self.note_size(self.settings.state_bytes_min)
        for disk in disks:
            self.stock.put(disk)

    def note_size(self, byte_count: int) -> None:
        """Take a guess at the size of the snapshot. It need not be true: a rebuild begins by finding that out."""
        self._guessed_bytes = max(self._guessed_bytes, byte_count)

    def on_frame(self, frame: Pong | StateSet, byte_count: int, output: CoreOutput) -> None:
        """The shell has stored a part of the snapshot (`Pong`), or all of it. It has `byte_count` bytes so far."""
        rebuild, filling = self._rebuild, self._export.filling
        self._export.on_frame(frame, output)
        if rebuild is None or filling is None or not filling.is_set:
            return
        rebuild.point = filling.point
        if byte_count < self.settings.state_bytes_min // (2 if self.stock.disks else 1):
            self._guessed_bytes, self._rebuild = 0, None
            self.stock.discard_all("the state is so small that a snapshot is quicker")

    def on_snapshot_failed(self, reason: str, output: CoreOutput) -> None:
        """The snapshot cannot be agreed on or stored."""
        if self._rebuild is not None and not self._rebuild.point:
            self._export.abort(self._rebuild.token, output)
            self._give_up(reason)

    def on_done(self) -> None:
        """The updater has closed its disk."""
        job, self.job, rebuild = self.job, None, self._rebuild
        assert job is not None, "no updater is running"
        disk = job.disk._replace(cursor=job.disk.limit)
        if isinstance(job, Update):
            if self.stock.find(disk.origin) is not None:
                del self._empty_starts[disk.image]
                self.stock.put(disk)
                self._emit("clean_disk_updated", directory=disk.directory, cursor=disk.cursor)
            return
        assert rebuild is not None
        if not rebuild.images or rebuild.is_void:
            self._rebuild = None
        if not rebuild.is_void:
            self.stock.put(disk._replace(cost_ms=self._now_ms - rebuild.began_ms))
            self._sent[disk.directory] = rebuild.stable
            self._emit("clean_disk_built", directory=disk.directory, point=disk.point)

    def on_failed(self, reason: str) -> None:
        """The updater has failed, or updates that it needs are missing (D10)."""
        job, self.job = self.job, None
        assert job is not None, "no updater is running"
        if isinstance(job, Update):
            self.stock.discard(job.disk.origin, reason)
            self._note_failed_start(job.disk, reason)
        elif self._rebuild is not None and self._rebuild.images and not self._rebuild.is_void:
            self._emit("rebuild_failed", reason=reason)  # The other storage directory may be in order.
        else:
            self._give_up(reason)

    def _note_failed_start(self, disk: CleanDisk, reason: str) -> None:
        self._empty_starts[disk.image] += reason == DISK_EMPTY
        if self._empty_starts[disk.image] >= EMPTY_STARTS_MAX:
            self._distrust(DISK_EMPTY)

    def _give_up(self, reason: str) -> None:
        self._rebuild = None
        self._emit("rebuild_failed", reason=reason)

    # -- what happens in the cell ------------------------------------------------------------------------------

    def on_update(self, byte_count: int) -> None:
        """Count a stable update."""
        self._stable.count += 1
        self._stable.byte_count += byte_count

    def on_linked(self, domain: DomainId) -> None:
        """A local domain has started. A clone has caught up by then."""
        fresh, disk = self._need.fresh, self.cloned
        if fresh is None or fresh.name != domain or disk is None:
            return
        self._emit("domain_cloned", domain=domain, directory=disk.directory, cursor=disk.cursor)
        self._backoff_ms = self.settings.backoff_ms
        del self._empty_starts[disk.image]
        self._wants_scrub |= self.stock.has_had_fault(disk.origin)

    def take_scrub(self) -> bool:
        """Return once whether a scrub should check a new clone now, because an earlier one was faulty (D11)."""
        is_due = self._wants_scrub and self._is_calm()
        self._wants_scrub &= not is_due
        return is_due

    def on_gone(self, domain: DomainId, reason: str) -> None:
        """A local domain has stopped by itself. A clone that does not start condemns its disk (D11)."""
        fresh = self._need.fresh
        if fresh is not None and fresh.name == domain and fresh.clean_disk is not None:
            self.stock.discard(fresh.clean_disk.origin, f"its clone {domain} has failed: {reason}")
            self._note_failed_start(fresh.clean_disk, reason)
        else:
            self.stock.note_fault(domain)

    def on_suspected(self, domain: DomainId, reason: str) -> None:
        """Damage on a clone condemns its disk (D11)."""
        if reason.startswith(DAMAGED_PREFIX):
            self.stock.discard(self.stock.origin_of(domain), f"its clone {domain} is damaged")
        elif reason == DISSENT:
            self.stock.note_fault(domain)

    def on_retired(self, domain: DomainId, reason: str) -> None:
        """A wrong snapshot condemns the clone's disk. A wrong reply only counts against it (D11)."""
        self.stock.directories.pop(domain, None)
        if _OUTVOTED.fullmatch(reason):
            self.stock.discard(self.stock.origin_of(domain), f"the state of its clone {domain} was outvoted")
        elif reason.startswith(PROVEN_FAULTY_PREFIX):
            self.stock.note_fault(domain)

    def on_resolved(self, effect: RequestResolved) -> None:
        """A request that is skipped after a restart or a departure may have been stable here before (D10).

        Its effect may also be in a later snapshot. Only a disk from after the skip, which a replayed log meets, stays.
        """
        is_skipped = effect.action == "skip" and not effect.objection
        is_doubtful = effect.sequence <= self._cell.revival.doubtful_through
        may_have_it = self.is_rebuilding or any(disk.point < self._cell.sequence for disk in self.disks)
        if is_skipped and is_doubtful and may_have_it:
            self._distrust(f"request {effect.sequence} was skipped, and its update may have been kept")

    def on_joined(self, *, has_resumed: bool) -> None:
        """Only a resumed domain shows that the cell's history continues the one that this server has left (D10)."""
        if not has_resumed:
            self._distrust("this server has joined the cell without its former disks")

    def on_recovery_began(self, effect: RecoveryBegan) -> None:
        """An operator who asks for a resilient recovery trusts no disk (D12)."""
        if effect.kind == RESILIENT and effect.token:
            self._distrust("an operator has asked for a resilient recovery")
            self._rest_until_ms = 0

    def on_recovery_ended(self, effect: RecoveryEnded) -> None:
        """Every resilient recovery is followed by a rebuild (D12)."""
        if effect.kind == RESILIENT and not effect.image:
            self._due_before = self._cell.sequence

    def _distrust(self, reason: str) -> None:
        self.stock.discard_all(reason)
        if self._rebuild is not None:
            self._rebuild.is_void = True

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Begin the next job. Called only while this server is serving."""
        self._now_ms = now_ms
        self._maybe_replace_twin(output)
        if not self.settings.state_bytes_min:
            self._distrust("clean_disk_bytes_min is 0")
        self._follow_rebuild(output)
        if not self.is_wanted:
            return
        self._note_overdue()
        if self.job is None:
            self.job = self._next_update() or self._next_build()
            output.clean_disks += [self.job] if self.job else []
        if self._rebuild is None and now_ms >= self._rest_until_ms and self._is_calm():
            self._maybe_rebuild(output)

    def _maybe_replace_twin(self, output: CoreOutput) -> None:
        twin = self._need.active_twin()
        if twin is not None and self._now_ms - self._suspected_ms >= ORDER_AGAIN_MS:
            self._suspected_ms = self._now_ms
            output.proposals.append(encode_entry(Suspected(twin, SHARES_ORIGIN, self._cell.sequence)))

    def _note_overdue(self) -> None:
        limit_ms = OVERDUE_FACTOR * self.period_ms
        overdue = {disk.origin: disk for disk in self.disks if self._now_ms - disk.rebuilt_ms > limit_ms}
        for origin in sorted(overdue.keys() - self._overdue):
            age_s = (self._now_ms - overdue[origin].rebuilt_ms) // 1000
            self._emit("rebuild_overdue", directory=overdue[origin].directory, age_s=age_s)
        self._overdue = set(overdue)

    def _next_update(self) -> Update | None:
        """An interrupted update goes first. No other begins while a fresh domain is about to need the processor."""
        through, need = self._buffer.prefix, self._need
        is_busy = self.cloned is not None or (need.fresh is None and need.is_there and need.is_immediate)
        for disk in sorted(self.disks, key=lambda one: (one.is_closed, one.cursor)):
            is_due = not disk.is_closed or (not is_busy and disk.cursor <= through and self._lags(disk))
            if is_due and disk.limit <= through + 1:
                self.stock.put(opened := disk._replace(limit=through + 1))
                self._sent[disk.directory] = replace(self._stable)
                return Update(opened)
        return None

    def _lags(self, disk: CleanDisk) -> bool:
        mark, stable = self._sent.get(disk.directory), self._stable
        if mark is None or stable.count - mark.count >= self.settings.updates_max:
            return True
        return stable.byte_count - mark.byte_count >= self.settings.update_bytes_max

    # -- rebuilds ----------------------------------------------------------------------------------------------

    def _is_calm(self) -> bool:
        """Whether enough replicas can serve while others send a snapshot, and nothing more urgent is being done."""
        cell = self._cell
        is_sound = not any(record.suspicion for record in copies(cell))
        # An extra active domain may be a twin for as long as it lives.
        is_complete = len(distinct_copies(cell)) >= len(cell.mode.first_roles) * cell.mode.server_count
        is_whole = is_sound and is_complete and (cell.has_all_roles or self._need.keeps_server)
        is_renewing = cell.recoveries.current is not None or cell.roll_outs.current is not None
        return is_whole and not is_renewing and cell.state_point is None and self._need.fresh is None

    def _maybe_rebuild(self, output: CoreOutput) -> None:
        images = self.due()
        if not images:
            return
        cell = self._cell
        token = _FIRST_TOKEN + cell.sequence * cell.mode.server_count + self._server
        self._rebuild = _Rebuild(token, self._now_ms, images, self._buffer.prefix + 1, replace(self._stable))
        self._rest_until_ms = self._now_ms + self._backoff_ms
        self._backoff_ms = min(2 * self._backoff_ms, self.settings.interval_ms)
        output.clean_disks.append(KeepUpdates())
        self._export.order(token, output)
        self._emit("rebuild_began", directories=sorted(images))

    def due(self) -> dict[int, str]:
        """Return the directories whose disks should be rebuilt, each with its image."""
        return {directory: image for directory, image in self._images().items() if self._is_due(directory, image)}

    def _images(self) -> dict[int, str]:
        """Return the image that each directory should have. Two images keep the directories that they have."""
        images = images_in(self._cell.roll_outs.settled.get(self._server, "")) or [""]
        if len(images) > 1 and any(disk.image == images[1 - disk.directory] for disk in self.disks):
            images.reverse()
        return dict(zip(DIRECTORIES, (images[0], images[-1]), strict=True))

    def _is_due(self, directory: int, image: str) -> bool:
        disk = self.stock.disks.get(directory)
        if disk is None or disk.image != image or disk.point < self._due_before or self.stock.is_doubtful(disk):
            return True
        return self._now_ms - disk.rebuilt_ms >= self.period_ms

    def _follow_rebuild(self, output: CoreOutput) -> None:
        """End a rebuild whose snapshot has given way to another, or is no longer trusted."""
        rebuild = self._rebuild
        if rebuild is None or isinstance(self.job, Build):
            return
        if rebuild.is_void or not (rebuild.point or self._export.is_under_way):
            self._export.abort(rebuild.token, output)
            self._rebuild = None
            self._backoff_ms = max(self.settings.backoff_ms, self._backoff_ms // 2)  # It has not failed.

    def _next_build(self) -> Build | None:
        """Like a fresh domain, a disk never has the effects of a request that is not stable here."""
        rebuild = self._rebuild
        if rebuild is None or not rebuild.point or self._buffer.prefix < rebuild.point - 1:
            return None
        directory = min(rebuild.images)
        # After an import or a restore, the rebuild begins before the server's image is settled.
        point, image = rebuild.point, rebuild.images.pop(directory) or self._images()[directory]
        return Build(CleanDisk(directory, image, point, point, point, rebuild.began_ms, 0))
