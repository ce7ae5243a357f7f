"""Dumps a service's data from the disks of its domains, when the cell cannot export it or the export does not load.

A domain flushes each change to its stores' own files before it votes, and records how far they reach (see
`exec_wrapper.stores.live_copies`). A client gets no reply before some domain has voted, so the disk that
reaches furthest has every acknowledged write. No vote covers a disk; comparing it with the others replaces that.
"""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from agreement.errors import StorageError
from agreement.interface import scan_log, writes_to_decide_votes
from exec_wrapper.adapters.offline import STORES
from exec_wrapper.protocol.description import OUTSIDE_STORE, live_directories
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.journal import Journal, JournalError
from exec_wrapper.stores.live_copies import CURSOR_FILE, decode_cursor, kept_directory
from exec_wrapper.stores.service_state import JOURNAL
from images.errors import ImageTooOld
from replica_manager.admin.connections import is_local
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.admin.members import servers_of
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import Effect, RequestDecided
from replica_manager.core.cell.entries import Settle
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.hypervisor.disk_reader import DiskBusy, copy_from_disk
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.server.domains.disks import Unused, find_unused
from replica_manager.server.ordering.paxos import decided_entries
from replica_manager.server.settings import core_settings
from replica_manager.server.storage.clean_stop import LOG
from replica_manager.server.storage.member_log import open_log
from replica_manager.server.storage.stored_state import read_checkpoint
from replica_manager.services.errors import ServiceError
from replica_manager.state.moving import Mover, require_absent, scratch_directory
from replica_manager.system.path_checks import complete_glob

_CURSOR_BYTES_MAX = 16


class Copy(NamedTuple):
    """The state on one disk. A later copy compares greater."""

    cursor: int
    """The disk has every change below this sequence number."""
    is_live: bool
    """Whether the stores' own files can be read. Otherwise there is only a journal, which may lack recent updates."""
    disk: Path


class Rescued(NamedTuple):
    """The result of a rescue."""

    paths: list[Path]
    """The path of each store in the dump."""
    source: Copy
    confirmed_by: list[Path]
    """Other disks with the same content. The search ends at `f` of them."""


def local_disks(config: Config) -> list[Path]:
    """Return the disks that the cell's current history has left on this machine."""
    paths = [file.path for file in _local_files(config) if not file.is_of_former_cell]
    return [path for path in paths if path.name.startswith("s") and not path.name.endswith(".new")]


def unreadable_storage(config: Config) -> Iterator[str]:
    """Describe each directory in which `local_disks` may have missed the latest copy."""
    local = local_servers(config)
    problems = [list(_unreadable(config, server.storage)) for server in config.server if server.id in local]
    # With pbft and rebft, f + 1 servers have each acknowledged write. Otherwise, one server may have all its copies.
    if config.cell.mode == "spare" or len(config.server) - problems.count([]) > config.cell.f:
        for of_server in problems:
            yield from of_server


def _unreadable(config: Config, storage: Sequence[str]) -> Iterator[str]:
    for directory in map(Path, storage):
        try:
            # Outside `state_dir`, a directory has at least the cell's marker.
            if not any(directory.iterdir()) and not directory.is_relative_to(config.cell.state_dir):
                yield f"{directory} is empty, perhaps because its disk is not mounted"
        except OSError as error:
            yield f"{directory} cannot be read ({error.strerror})"


def local_servers(config: Config) -> list[int]:
    """Return the servers whose files are on this machine."""
    return [server.number for server in servers_of(config) if is_local(config, server)]


def _local_files(config: Config) -> list[Unused]:
    return [disk for server in local_servers(config) for disk in find_unused(config, server)]


class Rescue:
    """Reads disks with the service description and the database servers of one image."""

    def __init__(self, config: Config, mover: Mover, tell: Callable[[str], None]) -> None:
        """`tell` receives progress lines."""
        self._config, self._mover, self._tell = config, mover, tell
        self._domains = {file.path.resolve(): file.domain for file in _local_files(config)}
        self._bases = [image.disk for image in local_catalog(config).list()]
        self._state_directory = Path(mover.description.state_directory)

    def dump(self, disks: Sequence[Path], directory: Path) -> Rescued:
        """Dump the latest copy on `disks` into the new `directory`. The disks are not modified.

        Raises:
            ServiceError: a disk cannot be examined, or no disk with the latest copy can be dumped.
        """
        require_absent(directory)
        try:
            self._mover.require_supported()
        except ImageTooOld as error:
            raise ServiceError(str(error), "Build the image again, and name the new one with --image.") from error
        with scratch_directory(directory.parent) as scratch:
            copies = sorted(filter(None, (self._examine(disk, scratch) for disk in disks)), reverse=True)
            if not copies:
                raise ServiceError("No disk holds a state of this service.", "Run the command on a server's host.")
            source, digest = self._dump_latest(copies, scratch / "dump")
            confirmed_by: list[Path] = []
            for copy in copies[copies.index(source) + 1 :] if digest else ():
                if len(confirmed_by) < self._config.cell.f and self._try_dump(copy, scratch / "other") == digest:
                    confirmed_by.append(copy.disk)
                shutil.rmtree(scratch / "other", ignore_errors=True)
            require_absent(directory)
            (scratch / "dump").rename(directory)
        return Rescued(self._mover.dumped_paths(directory), source, confirmed_by)

    def _examine(self, disk: Path, parent: Path) -> Copy | None:
        """Return how far a disk reaches. An unreadable disk is an error, because it may have the latest copy."""
        with scratch_directory(parent) as scratch:
            try:
                (file,) = self._copy(disk, [self._state_directory / CURSOR_FILE], scratch / "cursor")
                if file is not None and file.is_file() and file.stat().st_size <= _CURSOR_BYTES_MAX:
                    copy = Copy(decode_cursor(file.read_bytes()), True, disk)
                else:
                    copy = Copy(self._copy_journal(disk, scratch, scratch / JOURNAL), False, disk)
            except (HypervisorError, JournalError) as error:
                if not disk.exists():
                    return None  # A running server has deleted it, so other domains hold its state.
                raise ServiceError(
                    f"{disk}: {error}", "To read only the other disks, name them with --disk."
                ) from error
        if not copy.cursor:
            return None
        self._tell(f"{disk.name} has the writes before request {copy.cursor}")
        return copy

    def _copy_journal(self, disk: Path, scratch: Path, target: Path) -> int:
        """Copy a disk's journal to `target`, complete it from the log, and return its cursor; 0 if it is no copy."""
        (file,) = self._copy(disk, [self._state_directory / JOURNAL], scratch / "copied-journal")
        if file is None:
            return 0
        file.rename(target)
        with closing(Journal.recover(target)) as journal:
            domain = self._domains.get(disk.resolve())
            try:
                is_copy = domain is None or complete_journal(self._config, domain, journal, scratch)
            except (StorageError, LookupError, OSError) as error:
                self._tell(f"the log of {domain} cannot be read: {error}")
                is_copy = True
            return journal.cursor if is_copy else 0

    def _dump_latest(self, copies: Sequence[Copy], directory: Path) -> tuple[Copy, str]:
        for copy in copies:
            if copy.cursor == copies[0].cursor and (digest := self._try_dump(copy, directory)) is not None:
                return copy, digest
        hint = "To accept an older copy, name its disk with --disk."
        raise ServiceError(f"No disk with the writes before request {copies[0].cursor} can be dumped.", hint)

    def _try_dump(self, copy: Copy, directory: Path) -> str | None:
        """Return the digest of the dumped content, which is empty if it is unknown; None if there is no dump."""
        self._tell(f"reading {copy.disk.name}")
        with scratch_directory(directory.parent) as scratch:
            try:
                self._collect(copy, scratch)
                return self._mover.dump_found(scratch / "found", directory)
            except _KeepsChanging:
                raise
            except (HypervisorError, ServiceError) as error:
                self._tell(f"{copy.disk.name}: {error}")
                return None

    def _collect(self, copy: Copy, scratch: Path) -> None:
        """Fill `scratch/found` as `offline.rescue` expects it."""
        found = scratch / "found"
        (found / STORES).mkdir(parents=True)
        if not copy.is_live:
            if self._copy_journal(copy.disk, scratch, found / JOURNAL) < copy.cursor:
                raise ServiceError("Its journal has changed.")
            return
        live = live_directories(self._mover.description)
        kept = [kept_directory(self._state_directory, name) for name in live]
        # A domain that keeps failing to start keeps writing to its live directories, so try the kept ones alone first.
        directories = self._copy(copy.disk, kept, scratch / "kept")
        if not all(directories):
            both = self._copy(copy.disk, [*kept, *live.values()], scratch / "both")
            directories = [first or second for first, second in zip(both, both[len(kept) :], strict=False)]
        file_stores = {store.name for store in self._mover.description.stores if "path" in store.options}
        for name, directory in zip(live, directories, strict=True):
            if directory is not None:
                directory.rename(found / STORES / name)
            elif name == OUTSIDE_STORE:
                (found / STORES / name).mkdir()  # It is empty, or the domain's image is older than this store.
            elif name in file_stores and copy.disk.is_dir():
                # A container's disk shows only what the domain has written, and a start writes every file of a store
                # again. The store is therefore empty. A virtual machine's disk shows the image too, so it is damaged.
                self._tell(f"{copy.disk.name} has no file in {live[name]}")
                (found / STORES / name).mkdir()
            else:
                raise ServiceError(f"The disk lacks {live[name]}.")

    def _copy(self, disk: Path, paths: Sequence[Path], target: Path) -> list[Path | None]:
        try:
            return copy_from_disk(disk, paths, target, self._bases)
        except DiskBusy as error:
            hint = "Stop the clients or the cell, and repeat the command. The disks stay readable after a stop."
            raise _KeepsChanging(f"The domain of {disk} keeps writing.", hint) from error


class _KeepsChanging(ServiceError):
    """Raised when a running domain prevents a consistent copy. Another disk is no substitute, as it may be behind."""


# -- updates from the server's agreement log -----------------------------------------------------------------
# A domain of release 0.2.0 keeps no copy of its live stores, and syncs its journal only now and then. In a cell with
# best-effort determinism, the log holds every later update. Other cells have only requests in their logs.


class ReadLog(NamedTuple):
    """What a server's log holds."""

    cell: CellState
    """The state after the last entry."""
    first: int
    """The sequence number that follows the log's checkpoint."""
    effects: list[tuple[int, Effect]]
    """Those of the entries from there on, each with its sequence number."""


def read_log(config: Config, server: int, scratch: Path) -> ReadLog:
    """Apply every entry that a server has voted for. It works on a copy. Raises like `complete_journal`."""
    for file in complete_glob(CellPaths.of(config).state("server", server), f"{LOG}*"):
        shutil.copy(file, scratch)
    log = open_log(scratch, "none", accepts_loss=True)
    if isinstance(log, str):
        raise StorageError(log)
    with closing(log):
        log.write(writes_to_decide_votes(scan_log(log)))
        settings = core_settings(config, server)
        mode = settings.mode
        cell = read_checkpoint(log) or CellState(
            mode.f, settings.client_table_entries_max, settings.clock_start_us, mode.name, mode.determinism
        )
        first = cell.sequence + 1
        effects = [
            (delivery.sequence, effect)
            for delivery in decided_entries(config, log)
            if delivery.sequence > cell.sequence
            for effect in apply(cell, delivery.sequence, delivery.entry)
        ]
    return ReadLog(cell, first, effects)


def complete_journal(config: Config, domain: DomainId, journal: Journal, scratch: Path) -> bool:
    """Append the updates that the server has voted for, if its log reaches back to the journal. It works on a copy.

    Return False if the log shows that the domain does not hold the state. A domain that never loaded a snapshot has
    the journal of its image, to which the updates do not belong.

    Raises:
        StorageError, LookupError, OSError: the log cannot be read.
    """
    if not fault_model(config.cell).has_cell_state:
        return True
    cell, first, effects = read_log(config, int(server_of(domain)), scratch)
    decisions = [effect.decision for _, effect in effects if isinstance(effect, RequestDecided)]
    if domain not in {*cell.revival.ended, *(record.domain for record in copies(cell))}:
        return False
    updates = [decision for decision in decisions if isinstance(decision, Settle) and decision.update]
    settled = [decision for decision in updates if decision.sequence >= journal.cursor]
    if settled and first <= journal.cursor:
        journal.append((SequencedUpdate(entry.sequence, entry.update) for entry in settled), settled[-1].sequence + 1)
    return True
