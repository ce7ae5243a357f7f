"""Moves a kept server through one run: lets it work, and moves its clock when it waits (J4)."""

import time
from collections.abc import Callable

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.adapters.daemons.kept import Ending, KeptDaemon
from exec_wrapper.adapters.errors import RequestTimeout
from exec_wrapper.adapters.http.disk_guard import DiskGuard

_DRAIN_US, _DRAIN_STEP_US = 5_000_000, 250_000
_REPLY_DRAIN_US = 10_000_000
"""The usual grace period. A long poll may use it up, so it comes before the stop signal."""
_LEAP_US_MAX = 5_000_000
_APPROACH_US_MAX = 3_600_000_000
"""A longer leap is made at once, since its steps would take longer than a run may."""
STRETCH_US = 5_000_000
"""The timers of this much of a walk may work for as long as one request. A longer walk is reported like a start."""
_BUDGETS_MAX = 8
"""How many budgets of points the timers may use in one walk."""


class Suspended(Exception):
    """Raised when the server is idle and waits for the answer to a call, which only a later run can bring."""


def _sleep(length_s: float) -> bool:
    time.sleep(length_s)
    return False


class Steps:
    """The steps of one run. Each raises `RequestFailed` if the server must be killed."""

    def __init__(self, server: KeptDaemon, disk: DiskGuard) -> None:
        self._server, self._disk = server, disk
        self._deadline_s, self._waits_us = 0.0, 0
        self._allowed_s, self._stretch_end_us, self._walk_end_us = 0.0, 0, 0
        self.due_us = 0
        """The time to its next timer, when `work` last found it idle."""

    def allow(self, time_ms: int) -> None:
        """From now on, the server may work for this long, and also wait for this long."""
        self._deadline_s, self._waits_us = time.monotonic() + time_ms / 1000, time_ms * 1000
        self._allowed_s, self._stretch_end_us = time_ms / 1000, self._server.time_us + STRETCH_US

    def _check(self) -> None:
        self._disk.check()
        if self._stretch_end_us <= (clock_us := self._server.running_time_us) <= self._walk_end_us:
            self._stretch_end_us = clock_us + STRETCH_US
            self._deadline_s = max(self._deadline_s, time.monotonic() + self._allowed_s)
        if time.monotonic() > self._deadline_s:
            raise RequestTimeout("the server has not become idle in time")

    def _run(self, leap_us: int, last_us: int, stops: bool = False) -> Ending:
        """A wait in a transaction, or after the stop signal, moves the clock beyond `last_us`. Really wait as long."""
        planned_us = max(last_us, self._server.time_us)
        ending = self._server.run(leap_us, last_us, stops, self._check, lambda: None)
        self._spend(max(self._server.time_us - planned_us, 0))
        return ending

    def _spend(self, length_us: int) -> None:
        time.sleep(length_us / 1e6)
        self._deadline_s += length_us / 1e6

    def _approach(self, leap_us: int) -> None:
        """Shorten a long leap. After it, a master would find its worker's heartbeat too old, and kill it."""
        server = self._server
        if _LEAP_US_MAX < leap_us - server.time_us <= _APPROACH_US_MAX and server.may_have_master:
            while (step_us := server.time_us + _LEAP_US_MAX) < leap_us and not self._run(step_us, step_us).has_exited:
                pass

    def catch_up(self, leap_us: int, now_us: int, stops_at_call: bool = False) -> Ending:
        """Walk from `leap_us` to `now_us`, and fire each timer at its time. Only a server that stays busy leaps."""
        server, budgets = self._server, _BUDGETS_MAX
        stops_at_call &= not server.calls
        self._walk_end_us = now_us
        self._approach(leap_us)
        while True:
            began_us = max(leap_us, server.time_us)
            ending = self._run(leap_us, now_us)
            if ending.has_exited or server.time_us >= now_us or (stops_at_call and server.calls):
                return ending
            if not ending.is_cut:  # It has an open call.
                leap_us = min(server.time_us + max(ending.due_us, 1), now_us)
            elif not (budgets := budgets - 1) or server.time_us - began_us < rules.LAG_US:
                self._approach(now_us)
                server.leap(now_us)
                return self.finish() if server.has_exited else ending

    def work(self) -> bool:
        """Let it run for a while without moving its clock, and return whether it is then idle."""
        due_us = self._server.step(self._check)
        if due_us is not None:
            self.due_us = due_us
        return due_us is not None

    def wait(self, sleep: Callable[[float], bool] = _sleep) -> bool:
        """Move an idle server's clock to its next timer, unless `sleep` returns True. Return False if its time is up.

        The wait takes its real length, so that the server's clock never gets ahead of the cell's.

        Raises:
            Suspended: it has an open call.
        """
        if self._server.has_exited:
            return False
        if self._server.calls and self._server.may_pause():
            raise Suspended
        if self._server.refuse_calls():
            return True
        length_us = min(self.due_us, self._waits_us)
        self._deadline_s += length_us / 1e6
        if sleep(length_us / 1e6):
            return True
        self._waits_us -= length_us
        self._server.leap(self._server.time_us + length_us)
        return length_us == self.due_us

    def pause(self, length_us: int) -> Ending:
        """Let this much time pass."""
        self._spend(length_us)
        return self.catch_up(0, self._server.time_us + length_us)

    def finish(self) -> Ending:
        """Let the server see that a connection is closed, and end any transaction."""
        return self._run(0, self._server.time_us)

    def drain(self, ending: Ending, settle: Callable[[Ending], Ending], owes_reply: Callable[[], bool]) -> Ending:
        """Let its next timers fire, since many servers save from those and not at a signal (J3).

        `settle` follows each of them. It goes on for longer while a client waits for its reply (H6).
        """
        server, began_us = self._server, self._server.time_us
        server.drop_parked_call()
        while not (ending := settle(ending)).has_exited:
            if server.time_us + ending.due_us - began_us >= (_REPLY_DRAIN_US if owes_reply() else _DRAIN_US):
                break
            server.refuse_calls("the server was stopping")
            ending = self.pause(max(ending.due_us, _DRAIN_STEP_US))
        return ending

    def stop(self, ending: Ending) -> Ending:
        """Send its stop signal, and let it run until it has exited."""
        while not ending.has_exited:
            self._server.refuse_calls("the server was stopping")
            ending = self._run(0, self._server.time_us, stops=True)
        return ending
