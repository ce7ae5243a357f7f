"""The time that a gateway writes into its messages, which must be close to the service's (G9). No I/O."""

import re
from email.utils import parsedate_to_datetime

from exec_wrapper.protocol import outside_messages as m

_DATE = re.compile(rb"\r\nDate: ([^\r]+)\r\n")


class CellClock:
    """The host's clock. If the service has a clock of its own, the cell's refusals give the offset to that."""

    def __init__(self, *, is_own: bool) -> None:
        """`is_own` says whether the cell sets `clock_start_us`."""
        self._is_own, self._offset_us = is_own, 0

    def now_us(self, wall_us: int) -> int:
        """Return the time for a message."""
        return wall_us + self._offset_us

    def on_reply(self, reply: bytes, wall_us: int) -> None:
        """Take a voted reply. The adapter has written the agreed time into it."""
        status = m.read_status(reply) if self._is_own else None
        if status is not None and status.state == m.REFUSED and (date := _DATE.search(bytes(reply[:512]))):
            self._offset_us = int(parsedate_to_datetime(date[1].decode()).timestamp()) * 1_000_000 - wall_us
