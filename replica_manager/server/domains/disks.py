"""Chooses the storage directory for each domain's disk, and finds the files that earlier domains have left.

The domains of a server use different directories, so that one failed disk does not affect several of them.

Source: SPARE §4.6.1.
"""

import contextlib
import glob
import os
import re
import shutil
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ForeignDirectory
from replica_manager.protocol.identifiers import DomainId, domain_id, generation_of
from replica_manager.protocol.roles import RETIRED_KEPT
from replica_manager.server.storage.clean_stop import ASIDE, DAMAGED_LOG, FORMER_CELL
from replica_manager.system.durable_files import replace_file, sync_directory

DISK_SUFFIX = ".qcow2"
_OF_A_DOMAIN = re.compile(r"(s\d+\.g\d+)(?:\.qcow2(?:\.new)?|\.console)?")
"""The names of disks, unfinished disks and consoles. Any other file, such as an operator's copy, is left alone."""
_SET_ASIDE = re.compile(rf".+\.({ASIDE}|{FORMER_CELL}|{DAMAGED_LOG})-\d{{8}}T\d+")
FAILURES_MAX = 2
"""Failed boots after which a directory is avoided. One is not enough: boots also fail for transient reasons, and
avoiding a directory puts two domains on one disk until the next recovery.
"""


def make_directories(config: Config, server_id: int) -> None:
    """Create the directories of a server that do not exist yet."""
    paths = CellPaths.of(config)
    runtime, state = paths.runtime("server", server_id), paths.state("server", server_id)
    own = next(server for server in config.server if server.id == server_id)
    for directory in (runtime, state, paths.state_dir / "log"):
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    for storage in map(Path, own.storage):
        # One of the disks may have failed. The error is reported when a domain is to boot from it.
        with contextlib.suppress(OSError):
            storage.mkdir(parents=True, exist_ok=True, mode=0o700)


def disk_name(config: Config, domain: str) -> str:
    """Return the name of a domain's disk in its storage directory: a file for a VM, otherwise a directory."""
    return f"{domain}{DISK_SUFFIX}" if config.hypervisor.driver == "libvirt" else domain


class DomainStorage:
    """One server's storage directories, and the consoles of its domains."""

    def __init__(self, config: Config, server_id: int) -> None:
        """Read the server's directories from the configuration. Nothing on disk is touched."""
        self._config = config
        self._server_id = server_id
        own = next(server for server in config.server if server.id == server_id)
        self.directories = [Path(directory) for directory in own.storage]
        self.console_directory = CellPaths.of(config).console(domain_id(server_id, 1)).parent
        self._failures: Counter[int] = Counter()
        """Failed boots since the last successful one, by directory index."""

    def claim(self) -> None:
        """Mark the storage directories as this cell's.

        Raises:
            ForeignDirectory: a directory belongs to another cell; it was not changed.
        """
        for directory in self.directories:
            with contextlib.suppress(OSError):  # a failed disk is reported when a domain is to boot from it
                claim(self._config, directory, self._server_id)

    # -- choosing ----------------------------------------------------------------------------------------------

    def disk_of(self, domain: DomainId) -> int | None:
        """Return the index of the storage directory that holds the domain's disk; None if there is no such disk."""
        name = disk_name(self._config, domain)
        # Not `Path.exists`, which raises an I/O error on a failed disk.
        found = [index for index, directory in enumerate(self.directories) if os.path.exists(directory / name)]
        return found[0] if found else None

    def hand_over(self, former: DomainId, domain: DomainId) -> None:
        """Give the disk of `former`, if there is one, to `domain`, which must have none. Blocks.

        Raises:
            OSError: the disk cannot be renamed.
        """
        if (index := self.disk_of(former)) is not None:
            directory = self.directories[index]
            (directory / disk_name(self._config, former)).rename(directory / disk_name(self._config, domain))
            sync_directory(directory)

    def choose(self, disks: Mapping[DomainId, Path], staying: Container[DomainId]) -> int:
        """Return the index of the directory for a fresh domain's disk.

        It avoids directories with repeated boot failures first, and then those with the most domains that stay.

        `staying` are the domains that will still exist when the fresh domain has its role.
        """

        def cost(index: int) -> tuple[bool, int, int]:
            here = [domain for domain, disk in disks.items() if disk.parent == self.directories[index]]
            return self._failures[index] >= FAILURES_MAX, sum(domain in staying for domain in here), len(here)

        return min(range(len(self.directories)), key=cost)

    def note_boot(self, index: int, *, has_failed: bool) -> None:
        """Record the result of a boot. `choose` avoids a directory with repeated failures, which the disk may cause.

        A successful boot clears the counts of all directories, because an operator may have fixed the disk.
        """
        if has_failed:
            self._failures[index] += 1
        else:
            self._failures.clear()

    # -- cleanup -----------------------------------------------------------------------------------------------

    def disks_but_of(self, known: Container[DomainId]) -> list[Path]:
        """Return the disks of this server's domains that are not in `known`."""
        return [disk for disk, domain in self.disks() if domain not in known]

    def disks(self) -> list[tuple[Path, DomainId]]:
        """Return every disk of this server that is still named after its domain, together with that domain."""
        return disks_in(self.directories, self._server_id)

    def former_directories(self) -> list[tuple[Path, Path]]:
        """Return each directory that `--fresh` has renamed with disks in it, and the storage directory in that."""
        return [
            (kept, kept / directory.relative_to(place))
            for directory in self.directories
            for place in (directory, *directory.parents)
            if place.parent.is_relative_to(self._config.cell.state_dir)
            for kept in place.parent.glob(f"{glob.escape(place.name)}.{FORMER_CELL}-*")
            if _SET_ASIDE.fullmatch(kept.name)
        ]

    def delete_old_consoles(self, present: Container[DomainId]) -> None:
        """Delete the consoles and libvirt's logs of former domains, except those of the last `RETIRED_KEPT`."""
        first = int(self._config.cell.mode == "spare")  # There, generation 0 is the updater, whose console stays.
        found = self.console_directory.glob(f"s{self._server_id}.g[{first}-9]*.console")
        consoles = {domain: console for console, domain in _of_domains(found)}
        ended = sorted((domain for domain in consoles if domain not in present), key=generation_of)
        for domain in ended[:-RETIRED_KEPT]:
            consoles[domain].unlink(missing_ok=True)
        for log in CellPaths.of(self._config).hypervisor_root(self._server_id).glob(f"log/*/s*.g[{first}-9]*.log"):
            if log.stem not in present and log.stem not in ended[-RETIRED_KEPT:]:
                log.unlink(missing_ok=True)


def disks_in(directories: Iterable[Path], server: int) -> list[tuple[Path, DomainId]]:
    """Like `DomainStorage.disks`, for any directories."""
    disks: list[Path] = []
    for directory in directories:
        # Skip a failed disk: nothing on it can be deleted anyway.
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            disks += (Path(entry.path) for entry in entries if entry.name.startswith(f"s{server}.g"))
    return _of_domains(disks)


def _of_domains(paths: Iterable[Path]) -> list[tuple[Path, DomainId]]:
    """Return the paths that belong to a domain, each with that domain."""
    matches = [(path, _OF_A_DOMAIN.fullmatch(path.name)) for path in paths]
    return [(path, DomainId(match[1])) for path, match in matches if match is not None]


def delete_disks(disks: Iterable[Path]) -> list[str]:
    """Delete disks, and return the errors. A failed disk must not stop the server. Blocks.

    Only `set_aside` calls this, after it has checked that the disks may be deleted.
    """
    objections = []
    for disk in disks:
        try:
            if mount := next((top for top, _, _ in os.walk(disk) if os.path.ismount(top)), None):
                objections.append(f"The disk {disk} cannot be deleted: {mount} is a mount point.")
            elif disk.is_symlink() and disk.is_dir():
                objections.append(f"The disk {disk} cannot be deleted: it is a symbolic link.")
            elif disk.is_dir():
                shutil.rmtree(disk)
            else:
                disk.unlink(missing_ok=True)
        except FileNotFoundError:
            pass  # it was deleted when its domain was destroyed
        except OSError as error:
            objections.append(f"The disk {disk} cannot be deleted: {error.strerror}.")
    return objections


class Unused(NamedTuple):
    """A disk or a log that is not in use."""

    path: Path
    domain: DomainId | None = None
    """The domain that owns the disk; None for a log, or a disk that has been renamed."""
    is_of_former_cell: bool = False


def find_unused(config: Config, server: int) -> list[Unused]:
    """Return all disks of a server, including those in use, and its former logs. Blocks."""
    storage = DomainStorage(config, server)
    found = [Unused(disk, domain) for disk, domain in storage.disks()]
    found += [Unused(kept, None, True) for kept, _ in storage.former_directories()]
    places = [(directory, f"s{server}.g*") for directory in storage.directories]
    places.append((Path(config.cell.state_dir), f"s{server}.*"))  # the server's whole directory, of a former cell
    for directory, pattern in (*places, (CellPaths.of(config).state("server", server), "*log.*")):
        with contextlib.suppress(OSError):  # the disk may have failed
            matches = [(path, _SET_ASIDE.fullmatch(path.name)) for path in directory.glob(pattern)]
            found += [Unused(path, None, match[1] == FORMER_CELL) for path, match in matches if match]
    return sorted(set(found), key=lambda disk: disk.path)


def bytes_of(path: Path) -> int:
    """Return the disk space used by a file or a directory. Unreadable files count as zero. Blocks."""
    total = 0
    for file in (path, *(Path(top, name) for top, _, names in os.walk(path) for name in names)):
        with contextlib.suppress(OSError):
            total += 512 * file.lstat().st_blocks
    return total


# -- which cell owns a storage directory outside `state_dir`, since a server deletes unknown disks there -------
# The marker contains the cell's name and a random token that is kept in its `state_dir`. This protects the disks from a
# copied configuration with another name, and from a `state_dir` that is mistyped or not mounted. A cell that was
# bootstrapped in such a case would treat the disks as leftovers.

MARK = ".spare-cell-s"
"""The server's number is appended. Hosts may share a directory, and each deletes only its own domains' disks."""
CELL_ID_FILE = ".spare-storage"
"""The file in `state_dir` that holds the random token."""


def mark_of(directory: Path, server: int) -> Path:
    """Return the marker file that names the owner of this server number's disks."""
    return directory / f"{MARK}{server}"


def foreign_owner(config: Config, directory: Path, server: int) -> str:
    """Return the name of another cell that owns the disks of `server` in `directory`; empty if there is none.

    Raises:
        OSError: the marker cannot be read.
    """
    mark = mark_of(directory, server)
    found = mark.read_text() if _is_outside(config, directory) and mark.exists() else ""
    return "" if found in ("", _own_mark(config)) else found.partition(" ")[0]


def claim(config: Config, directory: Path, server: int) -> None:
    """Mark a storage directory as used by this cell's `server`.

    Raises:
        ForeignDirectory: another cell owns it; nothing was changed.
        OSError: the disk has failed.
    """
    owner = foreign_owner(config, directory, server)
    if owner:
        mine = f"give the cell {config.cell.name} a directory of its own"
        mark = mark_of(directory, server)
        hint = f"{mine}; if the other cell's disks are no longer needed, or state_dir has moved, delete {mark}"
        raise ForeignDirectory(f"the storage directory {directory} contains the disks of the cell {owner}", hint)
    if _is_outside(config, directory) and not mark_of(directory, server).exists():
        _create_token(Path(config.cell.state_dir))
        replace_file(mark_of(directory, server), _own_mark(config).encode())


def _is_outside(config: Config, directory: Path) -> bool:
    return not directory.is_relative_to(config.cell.state_dir)


def _own_mark(config: Config) -> str:
    token = Path(config.cell.state_dir) / CELL_ID_FILE
    return f"{config.cell.name} {token.read_text() if token.exists() else ''}"


def _create_token(state_dir: Path) -> None:
    """Create the random token. If several servers on one machine race, the first token wins."""
    candidate = state_dir / f"{CELL_ID_FILE}.{os.getpid()}"
    replace_file(candidate, os.urandom(16).hex().encode())
    with contextlib.suppress(FileExistsError):
        os.link(candidate, state_dir / CELL_ID_FILE)
    candidate.unlink()
    sync_directory(state_dir)
