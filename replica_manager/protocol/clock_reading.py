"""The peer message that compares clocks. It is apart from the others, which `pbft` and `rebft` do not load."""

import msgspec


class ClockReading(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=76):
    """The sender's wall clock; used only for health. A server sends it every second from version 4 on; a witness
    replies.
    """

    wall_us: int
    lead_us: int
    """The receiver's clock is at least this far ahead of the sender's, according to its last reading."""
    is_steady: bool
    """Whether the sender knows that its clock has not stepped since it was last trusted."""

    def answered_at(self, wall_us: int) -> "ClockReading":
        """Return a witness's reply. A witness does not watch its clock for steps, so it vouches for none."""
        return ClockReading(wall_us, self.wall_us - wall_us, is_steady=False)
