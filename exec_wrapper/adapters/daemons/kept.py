"""One life of a daemon on one replica: its processes, its clock and its open calls.

The daemon has a virtual clock, which moves only during a *run*, an ordered request. A *point* is a system call that may
begin a change of a store. A run that has used its *budget* of points is *cut*, preferably at a *poll*: the point at
which a worker asks for its next job. See docs/internals/rules/daemons.md, Z3 and Z4.
"""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.adapters.daemons.group import Group, Spawn
from exec_wrapper.adapters.daemons.signals import signal_first_thread
from exec_wrapper.adapters.errors import JobFailed
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.adapters.outside.calls import OpenCall
from exec_wrapper.adapters.supervisor import BEFORE_POLL, ENDED, IDLE, NEVER, SECOND_NS, Report, Supervisor, path_beside
from exec_wrapper.protocol.outside_messages import NO_ANSWER, Answer
from exec_wrapper.stores.files.mappings import mapped_paths
from exec_wrapper.stores.files.selection import selections
from exec_wrapper.stores.redis import RedisStore
from exec_wrapper.stores.store import SessionStore

_AHEAD_NS = SECOND_NS
"""A daemon that is further beyond the end of its run pauses as soon as it may, until the agreed time has caught up."""
_POINTS_FACTOR = 4
"""A run that has this many times its points is cut even if the daemon has a job in hand."""
_AHEAD_US_MAX = 3600 * 1_000_000
"""A daemon that is further ahead of the agreed time sees its clock set back."""
_DAY_US, _LATE_DAYS_MAX = 86_400 * 1_000_000, 20
"""libuv counts in 31 bits of milliseconds. After a wait that ends 25 days late, it waits for further weeks."""
_DATABASE_PAUSE_S = 0.001
_LOCK = re.compile(r"(?m)^\d+: POSIX +\w+ +(READ|WRITE) (\d+) \S+ (\d+) (\d+)$")
_SQLITE_BYTES, _WAL_BYTES, _WAL_OPEN_BYTE = range(0x40000000, 0x40000200), range(120, 128), 128


class Ending(NamedTuple):
    """How a run has ended."""

    has_exited: bool
    is_cut: bool
    """The daemon has more to do at once."""
    due_us: int
    """The time until its next timer is due."""
    failure: str = ""
    """Why its exit may have cost a job."""


class KeptDaemon:
    """A daemon that is frozen except in `run`."""

    def __init__(
        self, upkeep: Upkeep, number: int, group: Group, spawn: Spawn, time_us: int, budget: int, skipped_ids: int
    ) -> None:
        """Start the group with which the life ends. Raises `JobFailed`."""
        self._upkeep, self._shim, self._number = upkeep, upkeep.service.shim, number
        stores = upkeep.state.stores.values()
        self._databases = [store for store in stores if isinstance(store, SessionStore)]
        self._redis = next((store for store in stores if isinstance(store, RedisStore)), None)
        if self._redis:
            self._redis.begin_life(number)
        root = upkeep.description.container.root if upkeep.description.container else ""
        paths = [store.path.removeprefix(root) for store in selections(upkeep.description)]
        program = path_beside(upkeep.description.shim_path)
        address = upkeep.description.http_address if upkeep.description.keeps_server else ""
        port = int(address.rpartition(":")[2]) if address.startswith("tcp:") else 0
        self._supervisor = Supervisor(program, self._shim.daemon_clocks, skipped_ids, paths, port)
        self._groups: list[Group] = []
        try:
            self._main = self.add(group, spawn)
        except BaseException:
            self._end_processes()
            raise
        self.time_us, self.budget = time_us, budget
        self.history = ""
        """See `Life.history`."""
        self.sequence = 0
        """The sequence number of its last run."""
        self.cut_us: int | None = None
        """The agreed time of that run, if it was cut."""
        self.calls: list[OpenCall] = []
        """Its calls that wait for an answer. Between runs, the ledger has parked the first."""
        self.has_parked_call = False
        """Whether the first is from an earlier run, so that a gateway may be making it."""
        self._point_count = self._paused_at = self._served_at = 0
        """Its points so far, and that count when it last held no lock and when it last waited for the server."""
        self._calls_server = False
        self._sessions: list[set[int]] = [set() for _ in self._databases]
        self.has_connected = False
        """Whether its last run has left a new connection to a database."""
        self.signals: set[int] = set()
        """The signals that the application has sent it since its last run."""
        self.signal_us: int | None = None
        """Its time when it got the stop signal."""
        self._killed_at_ns = NEVER
        self._redis_due_ns = NEVER
        """When the next of its blocked pops times out."""

    def add(self, group: Group, spawn: Spawn) -> Group:
        """Start processes, which are held before their first instruction. Raises `JobFailed`."""
        self._groups.append(group)
        group.start(spawn, self._supervisor)
        return group

    def remove(self, group: Group) -> str:
        """Kill the processes of a group other than the first. Return why it may have lost a job before that."""
        failed_status = self._supervisor.take_failed_status()
        self._groups.remove(group)
        group.kill()
        self._supervisor.take_failed_status()
        for other in self._groups:
            other.note_failure(failed_status)
        return group.lost_job(failed_status)

    def process_ids(self) -> list[int]:
        """Return the ids of all its processes."""
        return [pid for group in self._groups for pid in process_table.tagged(group.tag)]

    def deleted_paths(self) -> dict[str, str]:
        """Return the files that are gone, but that it has open or mapped for writing, by their links in /proc."""
        found = ({**process_table.open_paths(pid), **mapped_paths(pid)} for pid in self.process_ids())
        gone = ((link, path) for paths in found for link, path in paths.items() if path.endswith(" (deleted)"))
        return {link: path.removesuffix(" (deleted)") for link, path in gone}

    def deleted_files(self) -> set[str]:
        """Return the links of those that were in the stores."""
        stores = selections(self._upkeep.description)
        return {link for link, path in self.deleted_paths().items() if any(store.holds(path) for store in stores)}

    def kill(self) -> None:
        """End all its processes."""
        for database, own in zip(self._databases, self._sessions, strict=True):
            database.kept_sessions = set(database.kept_sessions) - own
        self._end_processes()

    def _end_processes(self) -> None:
        for group in self._groups:
            group.kill_children()
        self._supervisor.close()
        for group in self._groups:
            group.kill()
        self._upkeep.notifications.forget_daemon(self._number)

    def run(
        self, leap_us: int, last_us: int, stops: bool, on_wait: Callable[[], None], await_server: Callable[[], None]
    ) -> Ending:
        """Leap to `leap_us`, and run until it has reached `last_us`, waits for a call, or has used its points.

        The shim must have an open request with `time_us`. A run never ends in a transaction (Z4).

        Raises:
            RequestFailed: the daemon must be killed, and its changes undone.
        """
        supervisor, timeout_ns = self._supervisor, self._upkeep.description.request_timeout_ms * 1_000_000
        supervisor.watch(self._upkeep.service.awaited_processes())
        self._advance_file_time()
        end_ns = supervisor.now_ns + (last_us - self.time_us) * 1000
        # Beyond `limit`, the run is cut at the next poll. Beyond `last_limit`, it is cut at any point.
        limit = self._point_count + (1 if stops and self.signal_us is None else self.budget)
        last_limit = self._point_count + _POINTS_FACTOR * self.budget
        is_cut, walk_end_ns = False, 0
        supervisor.skip_to(supervisor.now_ns + (leap_us - self.time_us) * 1000)
        if self._redis and self.history:  # An answer that is due comes before the timeout of its reader.
            self._shim.name_daemon(self._number, holds_pops=stops and self.signal_us is None)
            supervisor.halt()
            self._redis.wake()
        while self.signals and self._main.first.returncode is None:
            signal_first_thread(self._main.first.pid, self.signals.pop())
        if self.signal_us is not None:  # A busy loop is never idle.
            self._signal()
        while True:
            if self.signal_us is None and supervisor.now_ns > end_ns + _AHEAD_NS:
                limit = last_limit = self._point_count - 1  # It is too far ahead, so cut the run at once.
            self._shim.name_daemon(self._number, holds_pops=is_cut or (stops and self.signal_us is None))
            report, walk_end_ns = self._await_idle(limit, on_wait, await_server, walk_end_ns), 0
            if report.state == IDLE and self.signal_us is not None and self._signal():
                continue
            failure = self._end_of_life(report)
            if failure is not None and (report.state == ENDED or self.may_pause()):
                self.time_us = self._shim.time_us
                return Ending(has_exited=True, is_cut=False, due_us=0, failure=failure)
            if report.state != IDLE:  # It has used its points. Go on, point by point, until it can be cut.
                is_cut, limit = True, report.point_count
                is_ready = report.state == BEFORE_POLL or limit > last_limit
                if not (is_ready and self.may_pause()):
                    continue
            elif self.calls and self.may_pause():
                pass  # It waits for an answer from outside, which only a later run can bring.
            elif self.refuse_calls():
                continue
            elif supervisor.now_ns < (until_ns := end_ns if self.signal_us is None else self._killed_at_ns):
                supervisor.skip_to(min(report.due_ns, until_ns))  # Fire its next timer, or go to the end.
                if self.signal_us is None and not self.calls:  # Some servers have hundreds of timers in a second.
                    walk_end_ns = min(end_ns, self._redis_due_ns - 1)
                continue
            elif not self.may_pause():  # It sleeps in a transaction, so its clock must run ahead.
                if report.due_ns <= end_ns + _AHEAD_NS + timeout_ns:
                    supervisor.skip_to(report.due_ns)
                elif not self.drop_parked_call():
                    raise JobFailed("it keeps a transaction open while it waits")
                continue
            if not stops or self.calls or self.signal_us is not None:
                self.time_us = self._shim.time_us
                return Ending(False, is_cut, max(report.due_ns - supervisor.now_ns, 0) // 1000)
            # Send the stop signal, and continue with a new budget until it exits or its grace period ends.
            self.signal_us = self._shim.time_us
            self._killed_at_ns = supervisor.now_ns + self._main.grace_s * SECOND_NS
            self._signal()
            is_cut = False
            limit, last_limit = self._point_count + self.budget, self._point_count + _POINTS_FACTOR * self.budget

    def step(self, on_wait: Callable[[], None]) -> int | None:
        """Run for one budget of points without moving the clock. If it is then idle, return the time to its next timer.

        Raises:
            RequestFailed: as `run` does.
        """
        report = self._await_idle(self._point_count + self.budget, on_wait, lambda: None)
        self.time_us = self._shim.time_us
        return max(report.due_ns - self._supervisor.now_ns + 999, 0) // 1000 if report.state in (IDLE, ENDED) else None

    @property
    def has_exited(self) -> bool:
        """Whether all processes that were started for it have ended."""
        return None not in self.statuses

    @property
    def statuses(self) -> list[int | None]:
        """The exit status of each of those processes, or None while it runs."""
        return [child.poll() for child in self._main.children]

    def leap(self, time_us: int) -> None:
        """Move its clock forward. The timers that are due by then fire in its next step."""
        self._supervisor.skip_to(self._supervisor.now_ns + (time_us - self.time_us) * 1000)
        self._supervisor.halt()
        self.time_us = self._shim.time_us
        self._advance_file_time()

    def _advance_file_time(self) -> None:
        """Let a kept server's files follow its waits. Its microseconds may differ, since timers may do so (J4)."""
        if self._upkeep.description.keeps_server:
            self._shim.advance_run_time(self.time_us // 1000 * 1000)

    def is_ahead(self, last_us: int) -> bool:
        """Return whether it must wait for the agreed time."""
        return self.time_us > last_us + _AHEAD_NS // 1000

    @contextmanager
    def keeping_sessions(self) -> Iterator[None]:
        """Enclose a run. The connections that are opened in it are the daemon's, so a failed request spares them."""
        earlier = [store.sessions() for store in self._databases]
        yield
        if self._redis:
            self._redis.end_run(self._number)
        self.has_connected = False
        for database, own, before in zip(self._databases, self._sessions, earlier, strict=True):
            others, present = set(database.kept_sessions) - own, database.sessions()
            own.intersection_update(present)
            own.update(present - before)
            self.has_connected |= bool(present - before)
            database.kept_sessions = others | own

    @property
    def programs(self) -> list[str]:
        """The names of its processes."""
        return [name for group in self._groups for name in group.programs]

    @property
    def may_have_master(self) -> bool:
        """Whether one of its processes has a child."""
        found = process_table.inspect_all(pid for group in self._groups for pid in process_table.tagged(group.tag))
        return any(info.parent in found for info in found.values())

    @property
    def running_time_us(self) -> int:
        """Its clock in the midst of a run. Unlike `time_us`, this differs between replicas."""
        return self._shim.time_us

    def follow_clock(self, now_us: int) -> None:
        """Before a run, set only the daemon's wall clock if an operator has set the agreed time far back or ahead."""
        if self.time_us > now_us + _AHEAD_US_MAX:
            self.time_us = now_us
        elif now_us - self.time_us > _LATE_DAYS_MAX * _DAY_US:
            due_us = self.time_us + max(self._supervisor.halt() - self._supervisor.now_ns, 0) // 1000
            self.time_us += max((now_us - due_us) // _DAY_US - _LATE_DAYS_MAX, 0) * _DAY_US

    def _await_idle(
        self, limit: int, on_wait: Callable[[], None], await_server: Callable[[], None], walk_end_ns: int = 0
    ) -> Report:
        """Let the daemon run until it exceeds `limit` points, exits, or can continue only at a later time."""
        exits = self._upkeep.exits
        served = exits.serve()
        while True:
            with exits.silent():
                report, walk_end_ns = self._supervisor.run(on_wait, limit, walk_end_ns), 0
            self._point_count = report.point_count
            on_wait()
            if report.has_watches:
                self._upkeep.notifications.watching[self._number] = self._supervisor
            if self._upkeep.notifications.deliver(self._number) and report.state == IDLE:
                continue
            if report.state != IDLE:
                return report
            self._calls_server |= self._shim.has_local_calls
            if self._calls_server and self._served_at != self._point_count:
                self._served_at = self._point_count
                await_server()
                continue
            earlier, served = served, exits.serve()
            woken, due_us = self._redis.wake() if self._redis else (0, 0)
            if self._shim.has_sleeping_thread(self._upkeep.service.tag):  # A statement such as pg_sleep() looks idle.
                time.sleep(_DATABASE_PAUSE_S)
            elif earlier == served and not woken:
                self._redis_due_ns = report.now_ns + (due_us - self._shim.time_us) * 1000 if due_us else NEVER
                return report._replace(due_ns=min(report.due_ns, self._redis_due_ns))

    def may_pause(self) -> bool:
        """Return whether other requests can use the stores now."""
        if self._paused_at != self._point_count:
            if any(store.has_open_transaction() for store in self._databases):
                return False
            if any(_holds_sqlite_lock(group.tag) for group in self._groups):
                return False
            self._paused_at = self._point_count
        return True

    def refuse_calls(
        self, cause: str = "its daemon had a transaction open; commit before a lookup or an effect"
    ) -> bool:
        """Answer the open calls that are not parked with an error, and return whether there were any."""
        exits, refused = self._upkeep.exits, self.calls[self.has_parked_call :]
        del self.calls[self.has_parked_call :]
        for one in refused:
            exits.answer(one, exits.refuse_call(one.call, cause))
        return bool(refused)

    def drop_parked_call(self) -> bool:
        """Close the connection of the parked call, which may have been made. Return whether there was one."""
        if had_one := self.has_parked_call:
            self.answer_first_call(NO_ANSWER)
        return had_one

    def answer_first_call(self, answer: Answer) -> None:
        """Have the answer delivered in its next step."""
        self._upkeep.exits.answer(self.calls.pop(0), answer)
        self.has_parked_call = False

    def _signal(self) -> bool:
        """Send the stop signal to all groups, and return whether a process was new."""
        return True in [group.signal_stop() for group in self._groups]

    def _end_of_life(self, report: Report) -> str | None:
        """Return None while the life goes on, and otherwise `Ending.failure`."""
        first = self._main.first
        is_stopping = self.signal_us is not None
        if not (is_stopping or report.state == ENDED or self.has_exited):
            return None
        status = first.wait() if report.state == ENDED else first.poll() if report.state == IDLE else None
        awaited = self._groups if is_stopping else [self._main]
        is_working = report.state != ENDED and (status is None or any(group.is_working for group in awaited))
        failure = self._main.failure(status, is_working, is_stopping, self._supervisor.now_ns >= self._killed_at_ns)
        if failure == "" and is_stopping:
            return max(group.lost_job(report.failed_status) for group in self._groups)
        return failure


def _holds_sqlite_lock(tag: int) -> bool:
    """Return whether a process with this tag is in an SQLite transaction, according to /proc/locks.

    Even an idle connection in WAL mode has a shared lock on its file, and one on `_WAL_OPEN_BYTE`. These cancel out.
    Source: SQLite, "File Locking And Concurrency" and "WAL-mode File Format", 2.1.3.
    """
    readers = 0
    for kind, owner, start, end in _LOCK.findall(Path("/proc/locks").read_text(encoding="ascii")):
        first, last = int(start), int(end)
        is_file, is_index = first in _SQLITE_BYTES, _WAL_BYTES.start <= first <= last <= _WAL_OPEN_BYTE
        if (is_file or is_index) and process_table.has_tag(int(owner), tag):
            if kind == "WRITE" or first in _WAL_BYTES:
                return True
            readers += 1 if is_file else -1
    return readers > 0
