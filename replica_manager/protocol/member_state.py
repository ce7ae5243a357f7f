"""The membership state of a server."""

import enum

MODE_FILE = "mode"
"""In a member's state directory: the mode that the state was created with."""
NOT_SYNCED = "the log is not synced"
"""A value of `LogReport.loss`: the log exists, but its end may be missing. Do not reword: it is stored and compared."""


class MemberState(enum.Enum):
    """How a server currently takes part in the cell.

    Servers exchange it in a `StatusMessage` on every new link, after every change, and repeatedly while not serving.
    """

    SERVING = "serving"
    """It orders and executes requests, and answers clients."""
    RETURNING = "returning"
    """It has restarted with its persistent state, and is finding out whether the cell continued or restarts too."""
    RESTARTING = "restarting"
    """All live servers have restarted; it is booting its domains from their disks."""
    LEARNING = "learning"
    """It is in no quorum. It follows the agreed log and loads fresh domains until `ServerJoined` adds it."""
