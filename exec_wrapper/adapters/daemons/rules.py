"""Decides when a daemon starts, continues and stops. No I/O.

The replicated record `daemon.NAME` describes its present *life*, the time from a start to the end of its processes.
The daemon is frozen except in a *run*, an ordered request. A run is *cut* once it has used its *budget* of *points*,
the system calls that may begin a change of a store. The rules Z1 to Z10 are in docs/internals/rules/daemons.md.
"""

from collections.abc import Mapping
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple

from exec_wrapper.protocol import outside_messages as m

SECOND_US = 1_000_000
HEALTHY_US = 60 * SECOND_US
"""A life that has lasted this long clears the count of failures, unless `Life.healthy_us` is longer."""
HEALTHY_US_MAX = 3600 * SECOND_US
PAUSE_US_MAX = 60 * SECOND_US
FAILURES_ALARMING = 3
PLANNED_PAUSE_US = 3 * SECOND_US
"""After a planned stop, the cell has this long to replace a domain."""
HELD_US = 60 * SECOND_US
"""A kept server that was stopped for a stop of the cell takes no request for this long."""
WALK_US_MAX = 10 * SECOND_US
LAG_US = SECOND_US // 2
"""A leap ends this far before the agreed time, so it passes no deadline unless its run is later than that (Z3)."""
CATCH_UP_US_MAX = 120 * SECOND_US
"""How far back the clock of a new cron begins, and how far that of a kept server walks, at most."""
WAIT_MS_MIN, WAIT_MS_MAX = 250, 1000
POINTS_FIRST, POINTS_MAX = 256, 4096
_CRON_DELAY_US = 5 * SECOND_US // 2
"""Debian's cron wakes between 1 and 2 seconds after the full minute."""
_CRON_STOP_US_MAX = 40 * SECOND_US
_IDS_APART, _ID_RANGES, _ID_SHIFTS = 100, 12, 31
_QUICK_US, _SLOW_US = SECOND_US // 2, 2 * SECOND_US


class Life(NamedTuple):
    """What all replicas know about a daemon."""

    number: int = 0
    """Grows at each start and at each end, so that a message about an earlier life does nothing."""
    history: str = ""
    """Names the last run that had an update. It is empty while the daemon is not running."""
    started_us: int = 0
    reached_us: int = 0
    """The daemon's time at the end of that run, or at its stop signal."""
    is_stopping: bool = False
    not_before_us: int = 0
    failures: int = 0
    failure: str = ""
    """Why the last life has ended, unless that was planned or it has exited with status 0."""
    is_cron: bool = False
    """Whether the last life has started a program that runs crontabs."""
    paused_us: int = 0
    """When `not_before_us` was set. An earlier agreed time shows that an operator has set the clock back."""
    healthy_us: int = 0
    """Twice the length of the last life, if that has failed. A job may take long to fail."""

    @property
    def token(self) -> str:
        """The name of its next step, which the gateway repeats in its `work` message."""
        return f"{m.RUN if self.history else m.START}.{self.number}"


class Step(Enum):
    """What a replica does with a `work` message for a daemon."""

    NOTHING = auto()
    """The message is about another life, or has come too early."""
    FAIL = auto()
    START = auto()
    CONTINUE = auto()
    LOST = auto()
    """The replica does not have the daemon that has made the present state."""


def key_of(name: str) -> str:
    """Return the key of a daemon's record."""
    return "daemon." + name


def read_life(records: Mapping[str, bytes], name: str) -> Life:
    """Return a daemon's record."""
    return _decode_life(records[key_of(name)]) if key_of(name) in records else Life()


@lru_cache(maxsize=32)
def _decode_life(record: bytes) -> Life:
    return m.unpack(Life, record)


def is_due(life: Life, now_us: int) -> bool:
    """Return whether the daemon is running, or its pause before the next start has ended."""
    return bool(life.history) or not life.paused_us <= now_us < life.not_before_us


def choose_step(life: Life, token: str, failure: str, now_us: int, own_history: str | None) -> Step:
    """Decide on a `work` message. `own_history` is that of this replica's daemon, or None if it has none (Z2)."""
    kind, _, number = token.partition(".")
    # The token is for another life, would start a daemon that runs, or would continue one that does not.
    if number != str(life.number) or (kind == m.START) == bool(life.history):
        return Step.NOTHING
    if failure:
        return Step.FAIL
    if not life.history:
        return Step.START if is_due(life, now_us) else Step.NOTHING
    return Step.CONTINUE if own_history == life.history else Step.LOST


def begun(life: Life, now_us: int) -> Life:
    """Return the record of a new life. Its first run gives it a history."""
    return life._replace(number=life.number + 1, started_us=now_us, is_stopping=False)


def recovered(life: Life, now_us: int) -> Life:
    """Return the record without its failures, if the life has lasted long enough."""
    is_healthy = life.history and now_us >= life.started_us + max(HEALTHY_US, life.healthy_us)
    return life._replace(failures=0, failure="") if is_healthy else life


def ended(life: Life, now_us: int, failure: str, own_us: int = 0) -> Life:
    """Return the record after a failure, or with an empty `failure` after an exit (Z7).

    The next life does not begin before `own_us`, the daemon's time at its end, if that is known (Z5).
    """
    life = recovered(life, now_us)
    pause_us = PLANNED_PAUSE_US if life.is_stopping else 0
    if life.is_stopping and not failure:
        life = life._replace(failures=0, failure="")
    else:
        # No pause after the first failure. Then 1 s, which doubles each time.
        delay_us = min((SECOND_US << min(life.failures, 16)) // 2, PAUSE_US_MAX) if life.failures else 0
        life, pause_us = life._replace(failures=life.failures + 1, failure=failure), max(pause_us, delay_us)
    healthy_us = min(2 * (now_us - life.started_us), HEALTHY_US_MAX) if failure and life.history else 0
    life = life._replace(number=life.number + 1, history="", is_stopping=False, healthy_us=healthy_us)
    return life._replace(paused_us=now_us, not_before_us=max(now_us + pause_us, own_us))


def before_restart(life: Life, now_us: int) -> Life:
    """Return the record when a domain is about to be replaced (Z5)."""
    if life.history:
        return life._replace(is_stopping=True)
    earlier_us = 0 if is_due(life, now_us) else life.not_before_us
    return life._replace(paused_us=now_us, not_before_us=max(earlier_us, now_us + PLANNED_PAUSE_US))


def held(life: Life, now_us: int) -> Life:
    """Return the record of a kept server that has stopped because the cell is about to stop (J5)."""
    return life._replace(paused_us=now_us, not_before_us=now_us + HELD_US)


def alarm_of(name: str, life: Life) -> str:
    """Return the text of the condition `daemon_failing`, or an empty string."""
    is_alarming = life.failure and life.failures >= FAILURES_ALARMING
    return f"daemon {name}: {life.failure}" if is_alarming else ""


def first_time_us(life: Life, now_us: int, catches_up: bool) -> int:
    """Return where the clock of a new life begins. cron only notes the time at its start, and then catches up (Z9)."""
    return min(max(life.reached_us, now_us - CATCH_UP_US_MAX), now_us) if catches_up and life.reached_us else now_us


def last_time_us(life: Life, now_us: int) -> int:
    """Return the time that a run must reach. cron stops only after it has begun the jobs of its minute (Z9)."""
    begun_us = now_us - now_us % (60 * SECOND_US) + _CRON_DELAY_US
    return max(now_us, begun_us) if life.is_cron and life.is_stopping else now_us


def may_stop_cron(now_us: int) -> bool:
    """Return whether cron has begun the jobs of its minute, and a kept server can stop before the next one (J8)."""
    return _CRON_DELAY_US <= now_us % (60 * SECOND_US) < _CRON_STOP_US_MAX


def may_walk(own_us: int, now_us: int, has_state_changed: bool) -> bool:
    """Return whether a daemon's timers fire at their exact times. Otherwise its clock leaps, and they are late (Z3)."""
    return not has_state_changed and now_us - own_us <= WALK_US_MAX


def skipped_ids(life: Life, place: int, daemon_count: int) -> int:
    """Return how many process ids a life leaves unused. `place` tells the daemons apart, and counts from 0.

    Each life gets other ids than the last. A program would take its own stale pid file for that of a running copy.
    """
    rounds, turn = divmod(life.number // 2, max(_ID_RANGES // daemon_count, 2))
    return _IDS_APART * (turn * daemon_count + place) + rounds % _ID_SHIFTS


def first_budget(life: Life) -> int:
    """Return the budget of a life's first run. Each failure quarters it, since that may have been a timeout (Z4)."""
    return max(POINTS_FIRST >> 2 * min(life.failures, 8), 1)


def next_budget(budget: int, cut_us: int | None, now_us: int) -> int:
    """Return the budget of the next run: more after a quick cut run, and less after a slow one (Z4).

    `cut_us` is the agreed time of the last run, if that was cut. The next follows at once, so `now_us` shows its
    length.
    """
    if cut_us is None:
        return min(budget, POINTS_FIRST)
    if now_us - cut_us < _QUICK_US:
        return min(4 * budget, POINTS_MAX)
    return max(budget // 2, 1) if now_us - cut_us > _SLOW_US else budget


def wait_ms(due_us: int, is_active: bool) -> int:
    """Return the pause before the next run, given the time to the next timer. Frequent timers share one run."""
    if due_us < WAIT_MS_MIN * 1000:
        return WAIT_MS_MIN if is_active else WAIT_MS_MAX
    return min(-(-due_us // 1000), WAIT_MS_MAX)
