"""Stops a one-machine cell and removes what it created. Idempotent, and works after its processes were killed."""

import os
import re
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from replica_manager.config.paths import FORMER_PREFIX, OWNER_MARK, SERVED_MARK, CellPaths, is_marked
from replica_manager.config.schema import Config
from replica_manager.deploy.catalog_users import forget_user
from replica_manager.deploy.machine.cleanup import end_leftovers, find_containers, find_machines, find_mounts
from replica_manager.deploy.machine.directories import LOST_AND_FOUND, require_own
from replica_manager.deploy.machine.follower_process import stop_with_cell
from replica_manager.deploy.machine.network.cell_network import CellNetwork
from replica_manager.deploy.machine.software_tpms import stop_tpms
from replica_manager.deploy.machine.state_disks import find_state_disks
from replica_manager.deploy.machine.supervisor.process import stop_supervisor
from replica_manager.deploy.member_files import ASIDE, CLEAN_DISK, DISK, MEMBER_ENTRY
from replica_manager.protocol.control_errors import ForeignDirectory, ProcessError
from replica_manager.records.events.wording import counted
from replica_manager.records.home import require_no_copy
from replica_manager.records.processes import ProcessRecord, ProcessRecords, Reporter, find_supervisor
from replica_manager.server.domains.disks import foreign_owner, mark_of
from replica_manager.server.storage.clean_stop import FORMER_CELL
from replica_manager.state.presence import record_presence, recorded_presence, remove_needless_record
from replica_manager.system.mounts import mount_points
from replica_manager.system.processes import ProcessIdentity, end_all, send, wait_until_ended
from replica_manager.system.required_mounts import require_mounted

TIMEOUT_S = 30.0
"""Time for a server to stop its domains and close its log before it is killed."""
_MEMBER = rf"([sw]\d+|p0){ASIDE}(\.ext4(\.new)?)?{ASIDE}"
_STATE_ENTRY = rf"({FORMER_PREFIX})?({_MEMBER}|\.+spare-.*)|keys|log|tpms"
"""The names of what a cell creates. Anything else, such as an operator's copy `s0.g1.bak`, is never deleted."""


@dataclass(frozen=True, slots=True)
class DownPlan:
    """The steps that `spare deploy --stop` will take. `keeper` is the supervisor process, if one is running."""

    keeper: ProcessIdentity | None
    members: Sequence[ProcessRecord]
    machine_count: int
    container_count: int
    mounts: Sequence[Path]
    removed: Sequence[Path]
    """Directories to delete recursively."""
    is_purge: bool = False
    kept: Sequence[Path] = ()
    """Entries of a purged `state_dir` that the cell has not created."""

    @property
    def lines(self) -> Sequence[str]:
        """The plan as shown to the operator, one line per step."""
        return [
            *([f"stop the supervisor (process {self.keeper.pid})"] if self.keeper else []),
            *(f"stop {record.name} (process {record.identity.pid})" for record in self.members),
            *([f"destroy {self.machine_count} virtual machines"] if self.machine_count else []),
            *([f"destroy {counted(self.container_count, 'container')}"] if self.container_count else []),
            *(f"unmount {mount}" for mount in self.mounts),
            "remove the cell's networks and runtime files",
            *map(self._deletion_line, self.removed),
        ]

    def _deletion_line(self, directory: Path) -> str:
        kept = ", ".join(path.name for path in self.kept if path.parent == directory)
        return f"delete {directory} with everything in it" + (f", except {kept}" if kept else "")


def plan_down(config: Config, *, purge: bool) -> DownPlan:
    """Return the steps that are needed now to stop the cell, and with `purge` to delete its persistent state.

    Raises:
        ForeignDirectory: a directory belongs to another cell, or one to be deleted was not created by a cell.
        ProcessError: the owner of the state to be deleted cannot be determined.
    """
    require_own(config)
    paths = CellPaths.of(config)
    members = [record for record in ProcessRecords(paths.processes).read() if record.is_alive]
    removed = _purged(config, paths) if purge else ()
    mounts = [*find_mounts(paths.runtime_dir), *find_state_disks(paths)]
    container_count = sum(len(partition.containers()) for partition in find_containers(paths))
    kept = _foreign_entries(paths.state_dir) if paths.state_dir in removed else ()
    machine_count = len(find_machines(paths))
    return DownPlan(find_supervisor(paths), members, machine_count, container_count, mounts, removed, purge, kept)


def take_down(
    config: Config, network: CellNetwork, plan: DownPlan, report: Reporter, patience_s: float = TIMEOUT_S
) -> None:
    """Execute `plan`, skipping processes that have exited meanwhile.

    Args:
        plan: the result of `plan_down`.
        patience_s: time for members to exit before they are killed.

    Raises:
        ProcessError: something cannot be removed.
    """
    paths = CellPaths.of(config)
    stop_supervisor(paths, report)
    # Reread the records: the supervisor may have started a member after the plan was made.
    records = {record.identity: record for record in (*plan.members, *ProcessRecords(paths.processes).read())}
    identities = list(records)
    # A gateway needs the servers to finish its calls. Without them, a payment in flight would be abandoned.
    gateway = [one for one, record in records.items() if record.kind == "proxy" and paths.gateway_settings.exists()]

    def on_kill(pid: int) -> None:
        report(f"process {pid} did not exit in {patience_s:g} s and was killed")

    end_all(gateway, patience_s, on_kill)
    for identity in (process for process, record in records.items() if record.kind == "server"):
        send(identity, signal.SIGINT)  # after SIGTERM alone, a server may leave the cell and so lose its domains
    end_all(identities, patience_s, on_kill)
    stop_with_cell(paths, report)
    stop_tpms(paths)
    end_leftovers(paths, network, report)
    network.down(report)
    wait_until_ended(identities, patience_s=5.0)
    if plan.is_purge and (plan.removed or recorded_presence(config)):
        record_presence(config, report, has_state=False)
    if paths.state_dir in plan.removed:
        # Remove these first, in case the purge is interrupted. Without the served marker, the next start deletes the
        # remaining state. It would refuse a half-deleted key directory, so that goes in one step.
        discard([paths.state_dir / SERVED_MARK, purged_keys := paths.state_dir / ".spare-purged-keys"])
        with suppress(OSError):  # It may be missing, or a mount point.
            paths.keys.rename(purged_keys)
    for path in plan.removed:
        if path == paths.state_dir:
            _purge_state_dir(path, report)
        else:
            discard([path])
    if plan.is_purge:
        forget_user(config)
        remove_needless_record(config)


def take_down_whole(config: Config, network: CellNetwork, report: Reporter, *, purge: bool = False) -> None:
    """Execute the plan of `plan_down` while ignoring Ctrl-C. Call it only from the main thread.

    Raises:
        ProcessError: something cannot be removed.
    """
    former = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        take_down(config, network, plan_down(config, purge=purge), report)
    finally:
        signal.signal(signal.SIGINT, former)


def plan_fresh(config: Config, prefix: str = "") -> Sequence[Path]:
    """Return the paths that `--fresh` replaces: agreement logs and domain disks, but not keys, process logs or events.

    The served marker comes first. If the deletion is interrupted, the next start then treats the cell as new and
    deletes the rest. With `prefix`, return the files whose names are these names with `prefix` in front.

    Raises:
        ProcessError: the owner of the state cannot be determined.
    """
    paths = CellPaths.of(config)
    if not is_marked(paths.state_dir):
        return []
    members = _members_files(config, prefix)
    served = [mark for mark in (paths.state_dir / (prefix + SERVED_MARK),) if mark.exists()]
    found = dict.fromkeys((*served, *members, *_domain_disks(config, prefix)))
    return [path for path in found if f".{FORMER_CELL}-" not in path.name]


def require_no_linked_member(config: Config) -> None:
    """Refuse to give up a state if a member's directory is a link. Only the link would go, and the data would stay."""
    for path in plan_fresh(config):
        if path.is_symlink():
            hint = "mount the disk there instead, or remove the link and its target yourself"
            raise ProcessError(f"{path} is a symbolic link to {path.resolve()}, so it cannot be deleted", hint)


def require_disks_mounted(config: Config) -> None:
    """Refuse to begin or give up a state without one of its file systems. Its mount would bring the former one back."""
    paths = CellPaths.of(config)
    servers = [paths.state("server", server.id) for server in config.server]
    witnesses = [paths.state("witness", witness.id) for witness in config.witness]
    for place in (*servers, *witnesses, *(Path(storage) for server in config.server for storage in server.storage)):
        require_mounted(place)


def require_no_foreign_disk(config: Config) -> None:
    """Refuse to give up a state if that would rename or delete other files on a disk that the operator has mounted."""
    own = {os.path.realpath(disk) for disk in find_state_disks(CellPaths.of(config))}
    mounts = {point for _, point in mount_points() if str(point) not in own}
    storages = [Path(storage) for server in config.server for storage in server.storage]
    for path in _members_files(config):
        if inner := sorted(point for point in mounts if point.is_relative_to(path.resolve())):
            raise ProcessError(f"{inner[0]} is a mount point in the cell's files, but no `storage`", "unmount it first")
        is_own = re.fullmatch(f"{_MEMBER}|{MEMBER_ENTRY}", path.name) or any(s.is_relative_to(path) for s in storages)
        if path.parent.resolve() in mounts and not is_own and FORMER_CELL not in path.name:
            message = f"the disk at {path.parent} is a member's directory, but the cell has not created {path.name}"
            raise ProcessError(message, "move it off that disk, or delete it")


def has_remains(config: Config) -> bool:
    """Return whether any log or disk of the cell is left, even if `state_dir` is lost."""
    return bool(plan_fresh(config) or _domain_disks(config))


def discard(directories: Sequence[Path]) -> None:
    """Delete files and directories, skipping those that are already gone.

    Raises:
        ProcessError: something cannot be deleted.
    """
    for path in directories:
        try:
            if path.is_dir() and not path.is_symlink():
                _delete_tree(path)
            else:
                path.unlink()
        except FileNotFoundError:
            continue
        except OSError as error:
            raise ProcessError(f"{error.filename} cannot be deleted: {error.strerror}") from error


def _delete_tree(directory: Path) -> None:
    """Delete a directory, or empty it if it is a mount point. What is mounted further inside stays as it is."""
    real = directory.resolve()
    if not (mounts := {point for _, point in mount_points() if point.is_relative_to(real)}):
        shutil.rmtree(directory)
    else:
        discard([entry for entry in real.iterdir() if entry.name != LOST_AND_FOUND and entry not in mounts])


def _purge_state_dir(directory: Path, report: Reporter) -> None:
    """Delete what the cell has created. The marker goes last, so that an interrupted command can be repeated."""
    if not directory.exists():
        return
    kept, mark = _foreign_entries(directory), directory / OWNER_MARK
    discard([entry for entry in directory.iterdir() if entry not in (*kept, mark) and entry.name != LOST_AND_FOUND])
    if kept:
        report(f"keeping {', '.join(map(str, kept))}, which the cell has not created")
    if set(os.listdir(directory)) <= {OWNER_MARK, LOST_AND_FOUND}:  # Otherwise the next start needs the marker.
        discard([mark])
        with suppress(OSError):  # The operator's link or mount point stays.
            directory.rmdir()


def _foreign_entries(state_dir: Path) -> Sequence[Path]:
    entries = (entry for entry in state_dir.iterdir() if entry.name != LOST_AND_FOUND)
    return sorted(entry for entry in entries if not re.fullmatch(_STATE_ENTRY, entry.name))


def _named(directory: Path, prefix: str, pattern: str) -> list[Path]:
    """Return the entries of `directory` whose names are `prefix` and a match of `pattern`."""
    return sorted(path for path in directory.glob(f"{prefix}*") if re.fullmatch(pattern, path.name[len(prefix) :]))


def _members_files(config: Config, prefix: str = "") -> list[Path]:
    """Return the members' directories. For one that must stay in its place, return its entries instead."""
    fixed, storages = _fixed_directories(config), {Path(one) for server in config.server for one in server.storage}
    state_dir = Path(config.cell.state_dir)
    found = _named(state_dir, prefix, _MEMBER)
    mounts = {point for _, point in mount_points()}
    shared = [path for path in fixed if path.parent != state_dir and (os.path.islink(path) or path.resolve() in mounts)]
    for directory in sorted(fixed):
        if any(map(directory.is_relative_to, shared)):
            continue  # Behind a link or a mount point, only the domains' disks are the cell's.
        if directory not in storages or directory.parent == state_dir:  # Otherwise `_domain_disks` has its content.
            with suppress(OSError):  # A failed disk must not keep the other members from starting.
                found += _named(directory, prefix, rf"(?!{FORMER_PREFIX}|{re.escape(LOST_AND_FOUND)}$).+")
    return [path for path in found if path not in fixed]


def _fixed_directories(config: Config) -> set[Path]:
    """Return the directories of members that are, or lead to, a disk that the operator has mounted or linked there.

    If one were renamed, the new cell would use another disk, until a reboot mounts the former state over it.
    """
    paths = CellPaths.of(config)
    members = [path for path in _named(paths.state_dir, "", _MEMBER) if not os.path.islink(path)]
    inside = tuple(f"{member}/" for member in members if FORMER_CELL not in member.name)
    mounts = {str(point) for _, point in mount_points()}

    def way_to(directory: Path) -> list[Path]:
        return [path for path in (directory, *directory.parents) if f"{path}/".startswith(inside)]

    places = set(members).union(*(way_to(Path(one)) for server in config.server for one in server.storage))
    disks = [place for place in places if os.path.islink(place) or os.path.realpath(place) in mounts]
    return {path for disk in disks if disk not in find_state_disks(paths) for path in way_to(disk)}


def _purged(config: Config, paths: CellPaths) -> Sequence[Path]:
    """Return the paths that `--purge` deletes. It deletes only what the cell created."""
    require_no_copy(config, changes_state=True, deletes=True)
    require_no_linked_member(config)
    require_disks_mounted(config)
    require_no_foreign_disk(config)
    disks = [*_domain_disks(config), *_domain_disks(config, FORMER_PREFIX)]
    disks += [*_domain_disks(config, pattern=CLEAN_DISK), *_storage_marks(config)]
    if is_marked(paths.state_dir):
        return [*disks, paths.state_dir]  # last, because the lock is on it
    if paths.state_dir.exists() and any(path.name != LOST_AND_FOUND for path in paths.state_dir.iterdir()):
        hint = "delete it by hand if it belongs to this cell"
        raise ForeignDirectory(f"{paths.state_dir} was not created by a cell: it has no {OWNER_MARK}", hint)
    return disks


def _storage_marks(config: Config) -> Sequence[Path]:
    """Return the owner markers of this cell's storage directories."""
    marks = {mark_of(storage, server) for server, storage in _own_storages(config)}
    return sorted(mark for mark in marks if mark.exists())


def _own_storages(config: Config) -> Iterator[tuple[int, Path]]:
    """Yield the server id and path of each storage directory that is neither among `_members_files` nor foreign."""
    covered = _members_files(config)
    for server in config.server:
        for storage in map(Path, server.storage):
            if not any(map(storage.is_relative_to, covered)) and not foreign_owner(config, storage, server.id):
                yield server.id, storage


def _domain_disks(config: Config, prefix: str = "", pattern: str = DISK) -> Sequence[Path]:
    """Return the domain disks that do not go with a member's directory."""
    disks: list[Path] = []
    for number, storage in dict.fromkeys(_own_storages(config)):  # a server may name one directory twice
        with suppress(OSError if prefix else FileNotFoundError):  # Every start looks for hidden disks.
            disks += _named(storage, prefix, rf"(?=s{number}\.){pattern}")
    return disks
