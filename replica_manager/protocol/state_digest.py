"""Computes the digests of a domain's snapshot, part by part.

A part's digest covers the snapshot position, the index and the end flag. A vote on the digests therefore also fixes the
number and order of the parts, and a faulty domain cannot truncate a snapshot. The content digest omits the position, so
that states at different positions can be compared.

See docs/internals/rules.md, L11: digests fix the order and the end of a snapshot.
"""

from hashlib import sha256
from struct import Struct

from exec_wrapper.protocol.wire import StatePart

_PART_HEAD = Struct(">QIB")
PARTS_MAX = 400_000
"""Maximum number of parts in a snapshot: their digests must fit into one message between servers (16 MiB)."""


def part_digest(point: int, index: int, is_last: bool, data: bytes) -> bytes:
    """Return SHA-256(point ‖ index ‖ end flag ‖ bytes)."""
    return sha256(_PART_HEAD.pack(point, index, is_last) + data).digest()


class StateOrderError(Exception):
    """Raised when a domain sends snapshot parts out of order, or too many. The domain is at fault."""


class StateReader:
    """Checks the order of the parts of one domain's snapshot, and hashes them."""

    def __init__(self, point: int) -> None:
        """Expect part 0 of the snapshot at position `point`."""
        self.point = point
        self.part_digests: list[bytes] = []
        self.is_complete = False
        self.byte_count = 0
        self._content = sha256()

    @property
    def content_digest(self) -> bytes:
        """The digest of the contents of all parts so far."""
        return self._content.digest()

    def take(self, part: StatePart) -> None:
        """Hash the next part.

        Raises:
            StateOrderError: the part has another position or index, follows the last part, or exceeds `PARTS_MAX`.
        """
        expected = len(self.part_digests)
        if self.is_complete or part.point != self.point or part.index != expected or expected >= PARTS_MAX:
            raise StateOrderError(
                f"got part {part.index} of the snapshot at {part.point}, expected part {expected} of the one at "
                f"{self.point}"
            )
        self.part_digests.append(part_digest(part.point, part.index, part.is_last, part.data))
        self._content.update(len(part.data).to_bytes(8))
        self._content.update(part.data)
        self.byte_count += len(part.data)
        self.is_complete = part.is_last
