"""What the follower and the commands need from a standby, whatever its mode."""

from typing import Protocol

from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.following import Refusal
from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.segment import Segment
from replica_manager.records.state_files.fitting import ImportedState


class Refused(ControlError):
    """Raised when the standby must not get the primary's next updates. It needs the operator."""

    def __init__(self, kind: Refusal, message: str, hint: str = "") -> None:
        super().__init__(message, hint or "run `spare standby detach`, and create the standby again")
        self.kind: Refusal = kind


class Promoted(ControlError):
    """Raised when the standby has been promoted, and takes no more updates."""


class Target(Protocol):
    """A standby. All positions are sequence numbers of the primary.

    Every method blocks, and may raise `ControlError` or `OSError`. The follower then calls `close`, and begins again
    with `position`. Constructing a target does no I/O.
    """

    def create(self, state: ImportedState) -> None:
        """Make the standby from the backup at `Pair.base`. Its former state has been saved, or may be deleted."""

    def position(self) -> Link:
        """Return how far the standby has copied, once no crash can take that back. Raises `Promoted`.

        The follower calls this first, and then about once a second. The primary deletes the updates up to there.
        """

    def apply(self, segment: Segment, start: Link) -> None:
        """Apply a range, which may have no records, if the standby is at `start`. Raises `Refused` and `Promoted`.

        The standby is then at `start.extended(segment.records, segment.through)`.
        """

    def look(self) -> Link:
        """Like `position`, while a follower may run. Raises `Promoted` only on evidence, and otherwise `Refused`."""

    def rehearse(self, *, needs_majority: bool = True) -> int:
        """Check that the standby could be promoted, and return its position. Raises `Promoted`. A follower may run."""

    def promote(self) -> int:
        """Make the standby serve, and return its last copied position. It can be repeated, and a follower may run."""

    def close(self) -> None:
        """Release what `position` and `apply` have opened."""
