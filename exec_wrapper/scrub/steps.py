"""Runs a check of the disk in short steps between requests.

A check is a generator. Requests run wherever it yields, so any file may have changed or vanished when it continues. It
holds no descriptor, lock or transaction there, because the manager may never ask for another step.
"""

import errno
import logging
import time
from collections.abc import Callable, Generator, Iterator
from typing import NamedTuple

from exec_wrapper.errors import WrapperError
from exec_wrapper.protocol.wire import SCRUB_CLEAN, SCRUB_DAMAGED, SCRUB_FAILED, SCRUB_RUNNING, ScrubReport

STEP_S = 0.005
"""A step starts no further work after this time."""
PAUSE_PER_WORK = 19
"""A check takes a twentieth of the domain's time."""
PAUSE_MS_MIN, PAUSE_MS_MAX = 20, 2000
BUSY_S_MAX = 10.0
"""How long a `Query` waits for the service to become idle. Under constant reads, that may never happen."""
QUERIED_BYTES_MAX = 4 << 20
"""Requests wait for a `Query`, so a larger table is checked only by the checksums of its pages."""
DISK_ERRORS = (errno.EIO, errno.EBADMSG, errno.EUCLEAN)
"""File systems report a wrong checksum and a broken structure with the last two."""
_REPEATS, _REPEAT_S = 5, 0.1

_logger = logging.getLogger("exec_wrapper")


class Damage(WrapperError):
    """Raised by a check when the disk does not hold what was written. The message names a place, but no content."""


class Wait(NamedTuple):
    """Continue the check no earlier than after this time."""

    seconds: float


class Uncovered(NamedTuple):
    """Tells the operator what the check has left out."""

    text: str
    is_failure: bool = False
    """The operator must act. The check goes on, because it may still find damage, but does not end as clean."""


class Query(NamedTuple):
    """Work on a store's own connection. It runs only while no read executes and no snapshot streams."""

    run: Callable[[], Uncovered | None]


Step = int | Wait | Uncovered | Query
"""A number counts the bytes that were just read."""
Check = Iterator[Step]
BUSY = Uncovered("some indexes were in use, and were not compared with their tables")


class Scrubber:
    """The current check of one adapter."""

    def __init__(self, check_disk: Callable[[], Check], clock: Callable[[], float] = time.monotonic) -> None:
        """`check_disk` is first called by `step`."""
        self._check = _lazily(check_disk)
        self._clock = clock
        self._query: Query | None = None
        self._uncovered: dict[str, None] = {}
        self._failure = ""
        self._checked_bytes = 0
        self._resume_s = self._idle_s = clock()
        self.report = ScrubReport(SCRUB_RUNNING, pause_ms=PAUSE_MS_MIN)

    def step(self, is_idle: bool) -> None:
        """Continue the check, and update `report`. A result is final."""
        if self.report.state != SCRUB_RUNNING:
            return
        start_s = self._clock()
        try:
            while self._advance(is_idle) and self._clock() - start_s < STEP_S:
                pass
        except StopIteration:
            self._end(SCRUB_FAILED if self._failure else SCRUB_CLEAN, self._failure or "; ".join(self._uncovered))
        except Damage as damage:
            _logger.error("the disk is damaged: %s", damage)
            self._end(SCRUB_DAMAGED, str(damage))
        except Exception as error:
            _logger.exception("the check of the disk has failed")
            self._end(SCRUB_FAILED, f"{type(error).__name__}: {error}")
        else:
            pause_ms = int((self._clock() - start_s) * PAUSE_PER_WORK * 1000)
            pause_ms = max(PAUSE_MS_MIN, min(pause_ms, PAUSE_MS_MAX))
            self.report = ScrubReport(SCRUB_RUNNING, self._checked_bytes, pause_ms)

    def _advance(self, is_idle: bool) -> bool:
        """Do one piece of work. Return False if the check has to wait."""
        now_s = self._clock()
        if is_idle:
            self._idle_s = now_s
        if now_s < self._resume_s:
            return False
        step: Step | None = self._query or next(self._check)
        self._query = None
        if isinstance(step, Query):
            if not is_idle and now_s - self._idle_s < BUSY_S_MAX:
                self._query = step
                return False
            step = step.run() if is_idle else BUSY
        if isinstance(step, Wait):
            self._resume_s = self._clock() + step.seconds
        elif isinstance(step, Uncovered) and step.is_failure:
            self._failure = self._failure or step.text
        elif isinstance(step, Uncovered):
            self._uncovered[step.text] = None
        elif step is not None:
            self._checked_bytes += step
        return True

    def _end(self, state: str, text: str) -> None:
        self.report = ScrubReport(state, self._checked_bytes, 0, text)


def confirm(find_fault: Callable[[], object], message: str) -> Check:
    """Raise `Damage` if the evidence of `find_fault` lasts."""
    if (yield from lasting(find_fault)) is not None:
        raise Damage(message)


def lasting(find_fault: Callable[[], object]) -> Generator[Step, None, object]:
    """Return the evidence that `find_fault` keeps returning, or else None.

    Another process may be writing what a check reads. Half of a write looks like damage, but does not last.
    """
    evidence = find_fault()
    if evidence is None:
        return None
    for _ in range(_REPEATS):
        yield Wait(_REPEAT_S)
        if find_fault() != evidence:
            return None
    return evidence


def until_replaced(version: Callable[[], object], check: Check) -> Check:
    """Run `check` until `version` changes. Its files have then been rewritten, and are left to the next check."""
    first = version()
    for step in check:
        yield step
        if version() != first:
            return


def _lazily(check_disk: Callable[[], Check]) -> Check:
    try:
        yield from check_disk()
    except OSError as error:
        if error.errno in DISK_ERRORS:  # A directory or an inode can be damaged too.
            raise Damage(f"the file system is damaged: {error}") from error
        raise
