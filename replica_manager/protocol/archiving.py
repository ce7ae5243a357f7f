"""What a core tells the archive of its server, and what a server tells the archiver."""

from typing import Annotated, Protocol

from msgspec import Meta, Struct

RANGES_MAX = 64
Position = Annotated[int, Meta(ge=0, lt=2**62)]
Timeline = Annotated[int, Meta(ge=0, lt=2**35)]
"""Names one history of a cell, in which a sequence number has one meaning: the Unix time at which the history was first
archived. 0 is none."""
Digest = Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{64})?\Z")]


class UpdateSink(Protocol):
    """Receives the stable prefix in order. It ignores what it has already, so a restarted server may repeat itself."""

    def add_update(self, sequence: int, time_us: int, update: bytes, label: str = "") -> None:
        """Take the next update. The sequence numbers since the previous call have changed nothing."""

    def advance(self, sequence: int) -> None:
        """Note that nothing more has changed up to and including `sequence`."""

    def skip_to(self, sequence: int) -> None:
        """Note that the changes since the previous call, up to and including `sequence`, are unknown here."""


class Holdings(Struct, frozen=True):
    """The answer to `archive`: the updates that one server has for the archiver."""

    timeline: Timeline
    is_serving: bool
    ranges: Annotated[tuple[tuple[Position, Position], ...], Meta(min_length=1, max_length=RANGES_MAX)]
    """Ascending pairs `(after, through)`. The last one ends at the server's position, and may be empty."""
    pushed_through: Position = 0
    pushed_age_s: Annotated[float, Meta(ge=0, le=1e18)] = 1e18
    """Up to where an archiver has last reported an upload, and how long ago. The age 1e18 stands for never."""
    pushed_chain: Digest = ""
    """The digest of the chain at `pushed_through`; empty if the archive has none."""
    run: Digest = ""
    """Differs after each start of the server, whose files may have been replaced meanwhile."""
