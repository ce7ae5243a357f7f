"""Decides when a kept server runs without a request during a rehearsal, as the managers do in a cell. No I/O."""

from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Final

from exec_wrapper.protocol.operator_requests import JOB, RESTART, RESUME, RUN, SERVER, OperatorRequest

START, TIMERS, STOP = "the server's start", "the server's timers", "the server's stop"
START_S: Final = 10
"""The server starts this long before its first request, since a start may wait for timers."""
DAY_OF_PAUSES_S: Final = (1, 5, 60, 1, 7200, 1, 86_400, 1)
"""In the second after a leap of the clock, the timers fire that a late timer has set.

A leap of up to an hour may be made in steps (J4), in which a frequent job would run hundreds of times.
"""
_ROUNDS_MAX: Final = 600
"""Of a start or a stop."""
_TIMER_ROUNDS_MAX: Final = 20
"""After one pause. A server may have work without end."""


class ServerRuns:
    """`order` takes `START`, `TIMERS` or `STOP` and a payload, and returns the status. `pass_time` takes seconds."""

    def __init__(self, order: Callable[[str, bytes], int], pass_time: Callable[[float], object]) -> None:
        self._order, self._pass_time = order, pass_time

    def start(self) -> None:
        """Start the server, and let `START_S` pass."""
        self._finish(START, RESUME, _ROUNDS_MAX)
        for _ in range(2):
            self._pass_time(START_S / 2)
            self._finish(START, RUN, _ROUNDS_MAX)

    def run(self, pauses_s: Iterable[float] = (0,)) -> None:
        """Let the server's timers fire after each pause."""
        for pause_s in pauses_s:
            self._pass_time(pause_s)
            self._finish(TIMERS, RUN, _TIMER_ROUNDS_MAX)

    def stop(self) -> None:
        """Stop the server gracefully, as a recovery does."""
        self._finish(STOP, RESTART, _ROUNDS_MAX, pause_s=1)

    def _finish(self, occasion: str, action: str, rounds_max: int, pause_s: float = 0) -> None:
        for _ in range(rounds_max):
            if self._order(occasion, OperatorRequest(JOB, SERVER, [action]).encode()) != HTTPStatus.ACCEPTED:
                return
            self._pass_time(pause_s)
