"""State parts on this server's own disk, from the domain's giving to the end of the point.

The state of a domain is given once, at one position; who needs it, and from which copy, is known only when the states
have been voted on.  Keeping the parts on disk bounds the manager's memory, whatever the size of the state.

Source: design "Repair", "Proactive recovery" ("Memory of the managers stays bounded").
"""

import errno
import os
import tempfile
from pathlib import Path
from typing import NamedTuple, Protocol

from replica_manager.protocol.identifiers import DomainId
from replica_manager.system.durable_files import PRIVATE

RESERVE_SHARE, RESERVE_BYTES_MAX = 0.05, 1 << 30
"""Of the file system so much stays free.  The agreement log is on the same disk, and a faulty domain may give parts
without end; what is not kept of its state is missed by nobody, and of a correct one's there are other copies."""


class PartSpool(Protocol):
    """Keeps parts by point, domain and index."""

    def keep(self, point: int, domain: DomainId, part_index: int, data: bytes) -> None:
        """Keep the part at `part_index`, each one once.

        Raises:
            OSError: the disk does not take it; this part is missing from then on, and no other one.
        """
        ...

    def read(self, point: int, domain: DomainId, part_index: int) -> bytes | None:
        """Return a part; None: it is not there or cannot be read."""
        ...

    def drop(self, point: int) -> None:
        """Forget all parts of a point."""
        ...

    def close(self) -> None:
        """Forget everything."""
        ...


class _Spooled(NamedTuple):
    descriptor: int
    places: dict[int, tuple[int, int]]
    """Begin and end of each part, by index, in the order in which they came."""


class DirectorySpool:
    """Parts in one file per point and domain, unlinked at once: no crash leaves one behind."""

    def __init__(self, directory: Path) -> None:
        """Keep parts on the disk of `directory`."""
        self._directory = directory
        self._files: dict[tuple[int, DomainId], _Spooled] = {}

    def keep(self, point: int, domain: DomainId, part_index: int, data: bytes) -> None:
        """See `PartSpool`."""
        self._require_space(len(data))
        spooled = self._files.get((point, domain))
        if spooled is None:
            spooled = self._files[point, domain] = _Spooled(self._open(), {})
        begin = next(reversed(spooled.places.values()), (0, 0))[1]
        written = 0
        while written < len(data):
            written += os.pwrite(spooled.descriptor, data[written:], begin + written)
        spooled.places[part_index] = (begin, begin + len(data))

    def _require_space(self, byte_count: int) -> None:
        space = os.statvfs(self._directory)
        reserve = min(RESERVE_BYTES_MAX, RESERVE_SHARE * space.f_blocks * space.f_frsize)
        if space.f_bavail * space.f_frsize - byte_count < reserve:
            raise OSError(errno.ENOSPC, "what is left of the disk is for the agreement log", str(self._directory))

    def _open(self) -> int:
        try:
            return os.open(self._directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, PRIVATE)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR):
                raise
        # Some file systems have no files without a name (overlayfs of older kernels, NFS): open(2).
        descriptor, name = tempfile.mkstemp(prefix="part-", dir=self._directory)
        os.unlink(name)
        return descriptor

    def read(self, point: int, domain: DomainId, part_index: int) -> bytes | None:
        """See `PartSpool`."""
        spooled = self._files.get((point, domain))
        if spooled is None or part_index not in spooled.places:
            return None
        begin, end = spooled.places[part_index]
        try:
            data = os.pread(spooled.descriptor, end - begin, begin)
        except OSError:
            return None  # the reader has other copies, and says so
        return data if len(data) == end - begin else None

    def drop(self, point: int) -> None:
        """See `PartSpool`."""
        for key in [key for key in self._files if key[0] == point]:
            os.close(self._files.pop(key).descriptor)

    def close(self) -> None:
        """See `PartSpool`."""
        for point in {key[0] for key in self._files}:
            self.drop(point)
