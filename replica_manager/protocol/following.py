"""What the follower and the servers of a primary tell each other."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from replica_manager.protocol.archiving import Digest, Position

TEXT_LENGTH_MAX = 300
Text = Annotated[str, Meta(max_length=TEXT_LENGTH_MAX)]
Seconds = Annotated[float, Meta(ge=0, le=1e18)]
Refusal = Literal["", "gap", "history", "service"]


class StandbyStatus(Struct, frozen=True):
    """The key `standby` in the status of a primary's server. It is absent or null in a cell without a standby."""

    name: Text
    history: Digest
    copied: Position = 0
    """The position that is on the standby's disks, as last reported."""
    behind: Position = 0
    """How many sequence numbers this server is ahead of that. Reports come once a second."""
    lag_s: Seconds = 0.0
    """For how long the standby has lacked something that this server has; 0 if it lacks nothing."""
    report_age_s: Seconds = 0.0
    """The time since the follower's last report, or else since this server began to keep updates for it."""
    follower: Text = ""
    """Names the follower that has made this report; empty before the first one."""
    refusal: Refusal = ""
    problem: Text = ""
    """Why the follower does not copy. Without a `refusal`, it may pass, as when the standby is unreachable."""
    is_retired: bool = False
    """Whether this server refuses clients, because the standby takes over."""
