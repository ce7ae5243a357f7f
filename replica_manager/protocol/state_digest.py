"""TODO."""

from hashlib import sha256
from struct import Struct

from exec_wrapper.protocol.wire import StatePart

_PART_HEAD = Struct(">QIB")
PARTS_MAX = 400_000
"""Parts of one state: their digests must fit into one message between servers (16 MiB)."""


def part_digest(point: int, index: int, is_last: bool, data: bytes) -> bytes:
    """Return SHA-256(point ‖ index ‖ end flag ‖ bytes)."""
    return sha256(_PART_HEAD.pack(point, index, is_last) + data).digest()


class StateOrderError(Exception):
    """Raised when a domain's parts do not come in order: the domain's fault."""


class StateReader:
    """Takes the parts of one domain's state at one point."""

    def __init__(self, point: int) -> None:
        """Expect part 0 of the state at `point`."""
        self.point = point
        self.part_digests: list[bytes] = []
        self.is_complete = False
        self._content = sha256()

    @property
    def content_digest(self) -> bytes:
        """Digest over the parts so far."""
        return self._content.digest()

    def take(self, part: StatePart) -> None:
        """Hash the next part.

        Raises:
            StateOrderError: another point, a part out of order, one after the last, or too many.
        """
        expected = len(self.part_digests)
        if self.is_complete or part.point != self.point or part.index != expected or expected >= PARTS_MAX:
            raise StateOrderError(f"part {part.index} of point {part.point}, expected {expected} of {self.point}")
        self.part_digests.append(part_digest(part.point, part.index, part.is_last, part.data))
        self._content.update(len(part.data).to_bytes(8))
        self._content.update(part.data)
        self.is_complete = part.is_last
