"""Where the disks of one server's domains lie, and what earlier domains have left on this host.

The domains of a server use different storage directories, so that one disk is not one fault.
Source: design "Servers, domains, networks"; SPARE §4.6.1.
"""

import contextlib
import os
import re
import shutil
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from pathlib import Path

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.cell.domain_table import RETIRED_KEPT
from replica_manager.protocol.identifiers import DomainId, domain_id, generation_of
from replica_manager.server.storage import storage_marks

DISK_SUFFIX = ".qcow2"
_OF_A_DOMAIN = re.compile(r"(s\d+\.g\d+)(?:\.qcow2(?:\.new)?|\.console)?")
"""Names of disks, finished or not, and of consoles; what is named otherwise is an operator's, as a copy."""
FAILURES_MAX = 2
"""Boots may fail for passing reasons too, and two domains on one disk are one fault until the next recovery."""


def disk_name(config: Config, domain: str) -> str:
    """Return the name of a domain's disk in its storage directory: a file of machines, a directory of the others."""
    return f"{domain}{DISK_SUFFIX}" if config.hypervisor.driver == "libvirt" else domain


class DomainStorage:
    """One server's storage directories, and the consoles of its domains."""

    def __init__(self, config: Config, server_id: int) -> None:
        """Read what the configuration says of the server; nothing is touched."""
        self._config = config
        self._server_id = server_id
        own = next(server for server in config.server if server.id == server_id)
        self.directories = [Path(directory) for directory in own.storage]
        self.console_directory = CellPaths.of(config).console(domain_id(server_id, 1)).parent
        self._failures: Counter[int] = Counter()
        """Directory → boots that have failed there since the last one that succeeded."""

    def claim(self) -> None:
        """Mark the storage directories as this cell's.

        Raises:
            ForeignDirectory: one is another cell's; nothing was touched.
        """
        for directory in self.directories:
            with contextlib.suppress(OSError):  # whoever is to boot from a failed disk says so
                storage_marks.claim(self._config, directory, self._server_id)

    # -- choosing ----------------------------------------------------------------------------------------------

    def disk_of(self, domain: DomainId) -> int | None:
        """Return the index of the storage directory that holds the domain's disk; None: it is in none."""
        name = disk_name(self._config, domain)
        # Not `Path.exists`, which raises where a failed disk answers nothing but errors.
        found = [index for index, directory in enumerate(self.directories) if os.path.exists(directory / name)]
        return found[0] if found else None

    def choose(self, disks: Mapping[DomainId, Path], staying: Container[DomainId]) -> int:
        """Return the index of the directory in which a fresh domain gets its disk: where nobody has one who stays.

        Args:
            disks: those of the present domains.
            staying: who is still there when the fresh domain has its role.
        """

        def cost(index: int) -> tuple[bool, int, int]:
            here = [domain for domain, disk in disks.items() if disk.parent == self.directories[index]]
            return self._failures[index] >= FAILURES_MAX, sum(domain in staying for domain in here), len(here)

        return min(range(len(self.directories)), key=cost)

    def note_boot(self, index: int, *, has_failed: bool) -> None:
        """Fresh domains go elsewhere when some have failed to begin here in a row, for the disk may be why.

        Once one has begun all directories count again: an operator may have mended the disk.
        """
        if has_failed:
            self._failures[index] += 1
        else:
            self._failures.clear()

    # -- tidying -----------------------------------------------------------------------------------------------

    def disks_but_of(self, known: Container[DomainId]) -> list[Path]:
        """Return the disks of all other domains of this server."""
        return [disk for disk, domain in self.disks() if domain not in known]

    def disks(self) -> list[tuple[Path, DomainId]]:
        """Return every disk of this server that has the name of its domain, with that domain."""
        disks: list[Path] = []
        for directory in self.directories:
            # A failed disk gives errors, and nothing can be deleted there.
            with contextlib.suppress(OSError), os.scandir(directory) as entries:
                disks += (Path(entry.path) for entry in entries if entry.name.startswith(f"s{self._server_id}.g"))
        return _of_domains(disks)

    def delete_old_consoles(self, present: Container[DomainId]) -> None:
        """Delete what domains printed that ended long ago; the cell knows as many of the last ones."""
        found = self.console_directory.glob(f"s{self._server_id}.g[0-9]*.console")
        consoles = {domain: console for console, domain in _of_domains(found)}
        ended = sorted((domain for domain in consoles if domain not in present), key=generation_of)
        for domain in ended[:-RETIRED_KEPT]:
            consoles[domain].unlink(missing_ok=True)


def _of_domains(paths: Iterable[Path]) -> list[tuple[Path, DomainId]]:
    """Return those of `paths` that belong to a domain, with it."""
    matches = [(path, _OF_A_DOMAIN.fullmatch(path.name)) for path in paths]
    return [(path, DomainId(match[1])) for path, match in matches if match is not None]


def delete_disks(disks: Iterable[Path]) -> list[str]:
    """Delete disks; return why some could not be: a failed storage is no reason to end a server.  Blocks.

    Only `set_aside` calls this, after it has asked whether they may go.
    """
    objections = []
    for disk in disks:
        try:
            if disk.is_dir():
                shutil.rmtree(disk)
            else:
                disk.unlink(missing_ok=True)
        except FileNotFoundError:
            pass  # its domain's end has deleted it meanwhile
        except OSError as error:
            objections.append(f"The disk {disk} cannot be deleted: {error.strerror}.")
    return objections
