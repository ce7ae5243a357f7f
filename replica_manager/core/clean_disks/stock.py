"""The clean disks that a server has: which one a fresh domain gets, and which are no longer trusted."""

from collections import Counter
from collections.abc import Callable, Collection

from replica_manager.core.cell.state import CellState
from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.image_sets import images_in

FAULTS_MAX = 2
"""After this many of its clones have lied or crashed, a clean disk is rebuilt."""


class Stock:
    """At most one clean disk for each storage directory."""

    def __init__(self, server: int, cell: CellState, emit: Callable[..., None]) -> None:
        self._server, self._cell, self._emit = server, cell, emit
        self.disks: dict[int, CleanDisk] = {}
        """By directory."""
        self.directories: dict[DomainId, int] = {}
        """The storage directory of each local domain. Empty if the server has only one."""
        self._faults: Counter[str] = Counter()
        """By origin."""

    def put(self, disk: CleanDisk) -> None:
        """Add a disk, in place of the former one in its directory."""
        former = self.disks.get(disk.directory)
        if former is not None and former.origin != disk.origin:
            del self._faults[former.origin]
        self.disks[disk.directory] = disk

    def find(self, origin: str) -> CleanDisk | None:
        """Return the disk with this origin, unless it has been replaced or discarded."""
        return next((disk for disk in self.disks.values() if disk.origin == origin), None)

    def origin_of(self, domain: DomainId) -> str:
        """Return the origin of a local clone; empty for any other domain."""
        return self._cell.table.origins.get(domain, "") if server_of(domain) == self._server else ""

    def choose(self, image: str, staying: Collection[DomainId], cursor: int) -> CleanDisk | None:
        """Return the disk for a fresh domain that shares neither an origin nor a directory with those that stay (D6).

        Its updates must end before `cursor`. With two images, the image alone determines the directory.
        """
        origins = {self.origin_of(domain) for domain in staying}
        has_two_images = len(images_in(self._cell.roll_outs.settled.get(self._server, ""))) > 1
        taken = set() if has_two_images else {self.directories.get(domain) for domain in staying}
        for disk in self.disks.values():
            is_independent = disk.origin not in origins and disk.directory not in taken
            if is_independent and disk.image == image and disk.limit <= cursor:
                return disk
        return None

    def discard(self, origin: str, reason: str) -> None:
        """Stop using a disk. The shell deletes it."""
        disk = self.find(origin)
        if disk is not None:
            del self.disks[disk.directory]
            del self._faults[origin]
            self._emit("clean_disk_discarded", directory=disk.directory, reason=reason)

    def discard_all(self, reason: str) -> None:
        """Stop using both disks."""
        for disk in list(self.disks.values()):
            self.discard(disk.origin, reason)

    def note_fault(self, domain: DomainId) -> None:
        """Count a lie or a crash against the domain's clean disk, which may or may not be the cause (D11)."""
        origin = self.origin_of(domain)
        if self.find(origin) is not None:
            self._faults[origin] += 1

    def has_had_fault(self, origin: str) -> bool:
        """Whether a clone of this disk has lied or crashed."""
        return self._faults[origin] > 0

    def is_doubtful(self, disk: CleanDisk) -> bool:
        """Whether so many of its clones were faulty that the disk must be rebuilt."""
        return self._faults[disk.origin] >= FAULTS_MAX
