"""Stops a one-machine cell and removes what it made, also after all its processes were killed.  Idempotent."""

import shutil
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from replica_manager.config.marks import OWNER_MARK, SERVED_MARK, is_marked
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.cleanup import end_leftovers, find_containers, find_machines, find_mounts
from replica_manager.lab.directories import require_own
from replica_manager.lab.network.cell_network import CellNetwork
from replica_manager.lab.state_disks import find_state_disks
from replica_manager.lab.supervisor.process import stop_supervisor
from replica_manager.protocol.control_errors import ForeignDirectory, ProcessError
from replica_manager.records.processes import ProcessRecord, ProcessRecords, Reporter, find_supervisor
from replica_manager.server.storage.storage_marks import foreign_owner, mark_of
from replica_manager.system.processes import ProcessIdentity, end_all, wait_until_ended

TIMEOUT_S = 30.0
"""Time for a server to end its domains and its log by itself."""


@dataclass(frozen=True, slots=True)
class DownPlan:
    """What `spare cell down` is about to do."""

    keeper: ProcessIdentity | None
    members: Sequence[ProcessRecord]
    machine_count: int
    container_count: int
    mounts: Sequence[Path]
    removed: Sequence[Path]
    """Directories that go with everything in them."""

    @property
    def lines(self) -> Sequence[str]:
        """The plan for the operator, a line per step."""
        return [
            *([f"end the keeper (process {self.keeper.pid})"] if self.keeper else []),
            *(f"end {record.name} (process {record.identity.pid})" for record in self.members),
            *([f"destroy {self.machine_count} virtual machines"] if self.machine_count else []),
            *([f"destroy {self.container_count} containers"] if self.container_count else []),
            *(f"unmount {mount}" for mount in self.mounts),
            "remove the cell's networks and runtime files",
            *(f"delete {directory} with everything in it" for directory in self.removed),
        ]


def plan_down(config: Config, *, purge: bool) -> DownPlan:
    """Return what ending the cell means now.

    Args:
        config: complete configuration.
        purge: also delete the durable state.

    Raises:
        ForeignDirectory: a directory is another cell's, or one to delete was not made by a cell.
        ProcessError: it cannot be read whose the state to delete is.
    """
    require_own(config)
    paths = CellPaths.of(config)
    members = [record for record in ProcessRecords(paths.processes).read() if record.is_alive]
    removed = _purged(config, paths) if purge else ()
    mounts = [*find_mounts(paths.runtime_dir), *find_state_disks(paths)]
    container_count = sum(len(partition.containers()) for partition in find_containers(paths))
    return DownPlan(find_supervisor(paths), members, len(find_machines(paths)), container_count, mounts, removed)


def take_down(
    config: Config, network: CellNetwork, plan: DownPlan, report: Reporter, patience_s: float = TIMEOUT_S
) -> None:
    """Carry out `plan`; what ended meanwhile is passed over.

    Args:
        config: complete configuration.
        network: of the cell.
        plan: what to do.
        report: takes progress lines.
        patience_s: time for members to end by themselves.

    Raises:
        ProcessError: something cannot be removed.
    """
    paths = CellPaths.of(config)
    stop_supervisor(paths, report)
    # Read again: until its end the keeper may have started somebody whom the plan does not know.
    records = {record.identity: record for record in (*plan.members, *ProcessRecords(paths.processes).read())}
    identities = list(records)
    end_all(identities, patience_s, lambda pid: report(f"process {pid} did not end in {patience_s:g} s and was killed"))
    end_leftovers(paths, network, report)
    network.down(report)
    wait_until_ended(identities, patience_s=5.0)
    if paths.state_dir in plan.removed:
        # What an interruption leaves of a cell that has not served, the next start deletes; not half an authority.
        discard([paths.state_dir / SERVED_MARK, paths.keys / "authority.crt"])
    discard(plan.removed)


def take_down_whole(config: Config, network: CellNetwork, report: Reporter, *, purge: bool = False) -> None:
    """End the cell; a Ctrl-C meanwhile changes nothing.  For the main thread.

    Args:
        config: complete configuration.
        network: of the cell.
        report: takes progress lines.
        purge: also delete the durable state.

    Raises:
        ProcessError: something cannot be removed.
    """
    former = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        take_down(config, network, plan_down(config, purge=purge), report)
    finally:
        signal.signal(signal.SIGINT, former)


def plan_fresh(config: Config) -> Sequence[Path]:
    """Return what holds the state of an earlier run: agreement logs and disks of domains; not keys, logs, events.

    First the mark that the cell has served: what an interruption leaves without it, the next start deletes.

    Raises:
        ProcessError: it cannot be read whose state it is.
    """
    paths = CellPaths.of(config)
    if not is_marked(paths.state_dir):
        return []
    members = sorted(path for pattern in ("s[0-9]*", "w[0-9]*") for path in paths.state_dir.glob(pattern))
    served = [mark for mark in (paths.state_dir / SERVED_MARK,) if mark.exists()]
    return [*served, *members, *_domain_disks(config)]


def discard(directories: Sequence[Path]) -> None:
    """Delete files and directories; what is gone already is passed over.

    Raises:
        ProcessError: something cannot be deleted.
    """
    for path in directories:
        try:
            if path.is_dir() and not path.is_symlink():
                _delete_contents(path)
                shutil.rmtree(path)
            else:
                path.unlink()
        except FileNotFoundError:
            continue
        except OSError as error:
            raise ProcessError(f"{error.filename} cannot be deleted: {error.strerror}") from error


def _delete_contents(directory: Path) -> None:
    """Delete what is in `directory`, but not yet the mark of whose it is: the same command can be given again."""
    mark = directory / OWNER_MARK
    if mark.exists():
        discard([entry for entry in directory.iterdir() if entry != mark])


def _purged(config: Config, paths: CellPaths) -> Sequence[Path]:
    """Return the directories of durable state: only what cells made themselves."""
    disks = [*_domain_disks(config), *_storage_marks(config)]
    if is_marked(paths.state_dir):
        return [*disks, paths.state_dir]  # last: it is what the lock is on
    if paths.state_dir.exists() and any(paths.state_dir.iterdir()):
        hint = "delete it by hand if it is the cell's"
        raise ForeignDirectory(f"{paths.state_dir} was not made by a cell: it has no {OWNER_MARK}", hint)
    return disks


def _storage_marks(config: Config) -> Sequence[Path]:
    """Return the marks that say whose storage directories are."""
    marks = {mark_of(storage, server) for server, storage in _own_storages(config)}
    return sorted(mark for mark in marks if mark.exists())


def _own_storages(config: Config) -> Iterator[tuple[int, Path]]:
    """Yield server and storage directory outside of the state directory, but for those of other cells."""
    for server in config.server:
        for storage in map(Path, server.storage):
            if not storage.is_relative_to(config.cell.state_dir) and not foreign_owner(config, storage, server.id):
                yield server.id, storage


def _domain_disks(config: Config) -> Sequence[Path]:
    """Return the disks of domains that are not below the state directory."""
    return [disk for number, storage in _own_storages(config) for disk in sorted(storage.glob(f"s{number}.g[0-9]*"))]
