"""The chain of digests that binds archived updates to their history. No I/O.

Two histories of a cell can use the same sequence numbers, for example after its files were put back from a copy. Their
chains differ from the first different update on. A chain does not depend on how the updates are cut into segments.
"""

from collections.abc import Iterable
from hashlib import sha256
from struct import Struct
from typing import Final, NamedTuple

from replica_manager.records.archive.segment import Record

_FIELDS: Final = Struct(">BQQ")


class Link(NamedTuple):
    """A place in one history."""

    through: int
    digest: str
    """Of all records up to that sequence number, in hexadecimal. Empty if release 0.3.0 has archived the last ones."""

    def extended(self, records: Iterable[Record], through: int) -> Link:
        """Return the link at `through`. Records outside the range between the two are ignored."""
        digest = bytes.fromhex(self.digest)
        for kind, sequence, time_us, _, data in records:
            if self.through < sequence <= through:
                hasher = sha256(digest + _FIELDS.pack(kind, sequence, time_us))
                hasher.update(data)
                digest = hasher.digest()
        return Link(through, digest.hex())

    def contradicts(self, other: Link) -> bool:
        """Return whether the two are known to be at the same place in different histories."""
        return self.through == other.through and bool(self.digest and other.digest) and self.digest != other.digest


def first_link(timeline: int, through: int) -> Link:
    """Return the link with which a chain begins: at the start of an archive, and after a gap."""
    return Link(through, sha256(_FIELDS.pack(0, through, timeline)).hexdigest())
