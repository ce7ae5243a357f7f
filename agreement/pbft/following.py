"""How updates of a primary cell travel through the order of its standby.

The *follower* is the process that submits them to the standby, in `Follow` commands. It encodes a *range* of
consecutive updates as a whole, and cuts that into *pieces* that fit a request. The last piece applies the range.

The pieces of an unfinished range are forgotten at each checkpoint, so they are no part of the certified state. Every
log begins at a checkpoint, and therefore has either all pieces of a range that took effect, or none.

Rules: `docs/internals/rules.md`, Y2 and Y7.
"""

from collections.abc import Sequence
from hashlib import sha256
from itertools import pairwise
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agreement.pbft.membership import Copied, Membership, Number, Role
from agreement.pbft.messages import Follow, Request

UPDATE_OVERHEAD_BYTES = 32
"""The encoding of a range needs at most this much per update, besides its data."""

NOT_A_STANDBY = "the cell is not a standby"
OTHER_HISTORY = "the updates belong to another history"
REPEATED = "the range begins before the copied position"
GAP = "the range begins after the copied position"
PIECE_MISSING = "an earlier piece of the range is missing"
"""Expected if a checkpoint has come between two pieces. The follower then begins again with the first."""
MALFORMED = "the updates do not fit their range"


class CopiedUpdate(NamedTuple):
    """A non-empty update, and the service's time of its operation."""

    sequence: Number
    time_us: Number
    data: bytes


_decode = msgspec.msgpack.Decoder(list[CopiedUpdate]).decode


def range_bytes_max(standby: Membership) -> int:
    """Return the size of the largest encoded range. Its pieces take at most half the slots between two checkpoints."""
    return standby.rules.request_bytes_max * (standby.rules.checkpoint_slots // 2)


def pieces_of(standby: Membership, follow: Follow, updates: Sequence[CopiedUpdate]) -> list[tuple[Follow, bytes]]:
    """Return the commands for a range, each with its one attachment. They must be ordered one after the other.

    Raises:
        ValueError: the updates are too large for the standby's rules.
    """
    data, step, limit = msgspec.msgpack.encode(list(updates)), standby.rules.request_bytes_max, range_bytes_max(standby)
    if len(data) > limit:
        raise ValueError(
            f"the updates after position {follow.after} have {len(data)} bytes, but the standby takes {limit} at once; "
            "raise its [limits] request_bytes_max or [byzantine] checkpoint_slots"
        )
    whole = replace(follow, digest=sha256(data).digest(), size_bytes=len(data))
    return [(replace(whole, offset=start), data[start : start + step]) for start in range(0, len(data), step)]


class Following:
    """How far a cell has copied its primary, and the pieces of the next range."""

    def __init__(self, copied: Copied | None) -> None:
        self.copied = copied
        """None unless the cell is or was a standby. A promotion freezes it."""
        self._pieces = bytearray()
        self._digest = b""
        self._updates: list[CopiedUpdate] = []

    def accept(self, membership: Membership, follow: Follow, request: Request | None) -> str:
        """Take a piece, and advance if it is the last one. Return why it has no effect, or an empty string."""
        source, copied = membership.pairing.source, self.copied
        if membership.pairing.role is not Role.STANDBY or source is None or copied is None:
            return NOT_A_STANDBY
        assert request is not None, "Y2: a standby has no passive servers, so every slot comes with its batch"
        if follow.history != source.history:
            return OTHER_HISTORY
        if follow.after != copied.position:
            return REPEATED if follow.after < copied.position else GAP
        if copied.chain and follow.chain_after != copied.chain:
            return OTHER_HISTORY
        if follow.offset == 0:
            self._pieces, self._digest = bytearray(), follow.digest
        if (follow.digest, follow.offset) != (self._digest, len(self._pieces)):
            return PIECE_MISSING
        self._pieces += b"".join(request.operations)
        return "" if len(self._pieces) < follow.size_bytes else self._apply(follow, copied, source.start.position)

    def _apply(self, follow: Follow, copied: Copied, start: int) -> str:
        """Check the complete range and queue its updates for `end_slot`. Return `MALFORMED` or an empty string.

        `start` is the primary's position from which the standby's own sequence numbers count.
        """
        data, self._pieces = self._pieces, bytearray()
        try:
            updates = _decode(data)
        except msgspec.DecodeError, UnicodeDecodeError:
            return MALFORMED
        positions = [follow.after, *(update.sequence for update in updates), follow.through + 1]
        is_ascending = all(earlier < later for earlier, later in pairwise(positions))
        if sha256(data).digest() != follow.digest or not is_ascending or not all(update.data for update in updates):
            return MALFORMED
        self.copied = Copied(
            follow.through, max([copied.time_us, *(update.time_us for update in updates)]), follow.chain
        )
        self._updates += [update._replace(sequence=update.sequence - start) for update in updates]
        return ""

    def end_slot(self, *, is_checkpoint: bool) -> tuple[CopiedUpdate, ...]:
        """Return the updates that took effect in this slot, with the standby's own sequence numbers."""
        if is_checkpoint:
            self._pieces = bytearray()
        updates, self._updates = tuple(self._updates), []
        return updates
