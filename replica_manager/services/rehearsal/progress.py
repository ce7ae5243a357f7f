"""Tells the operator where a rehearsal is, often enough to show that it works."""

import time
from collections.abc import Callable
from typing import Final

QUIET_S_MAX: Final = 10.0


class Progress:
    """`report` gets every stage and finding. `remind` gets the present step if there was no line for a while."""

    def __init__(
        self, report: Callable[[str], None], remind: Callable[[str], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._report, self._remind, self._clock = report, remind, clock
        self._told_s = clock()

    def tell(self, line: str) -> None:
        """Report a line. In a trial, the operator sees only the reminders."""
        self._report(line)
        if self._report is self._remind:
            self._told_s = self._clock()

    def begin(self, stage: str) -> None:
        """Report a stage, which also serves as a reminder."""
        self.tell(stage)
        self.note(stage)

    def note(self, step: str) -> None:
        """Name the present step if a reminder is due."""
        if self._clock() - self._told_s >= QUIET_S_MAX:
            self._told_s = self._clock()
            self._remind(step)
