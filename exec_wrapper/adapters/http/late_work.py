"""Holds a replaceable server's reply until nothing outlives the request.

The *members* are the processes that existed before the request and have worked for it. The *workers* are those of them
that are known to be synchronous, and their descendants are *helpers*. The *children* are the processes that the request
has started. The *barrier* is a probe that a worker answers only once it has finished the request.

The work has ended when no thread of all these runs, and none of a worker, a helper or a child waits with a timeout.
An event loop or a JVM always has timeouts, so for other members it suffices that they are idle.
"""

import time
from collections.abc import Callable, Iterable

from exec_wrapper.adapters.errors import WorkNotFinished
from exec_wrapper.adapters.http import process_table as table
from exec_wrapper.adapters.http.timeouts import timed_threads
from exec_wrapper.adapters.shim import READ_WRITE, Shim

QUIET_S = 1.0
"""Children must be idle for this long, since they may wait for a process that has yet to become a member."""
DATABASE_WAIT_S = 5.0
"""For this long after a message, any thread of a database may work for the request. Then only those that it asked."""
START_WORK_S = 5.0
"""An application that is still busy this long after it began to listen may never become idle."""
PROCESSES_MAX = 64
_SIGNAL_DELAY_S = 0.02
"""The kernel may deliver an alarm this late."""
_POLL_S_MAX = 0.02
_RESCANS_MAX = 8
"""Outside a domain, other programs may start processes all the time."""


class LateWork:
    """The work of one request. Create it before the request is sent."""

    def __init__(
        self,
        shim: Shim,
        tag: int,
        database_ids: Callable[[], list[int]],
        serve: Callable[[], object],
        has_one_worker: bool = True,
    ) -> None:
        """`serve` answers the mail and the calls that have arrived. A thread that waits for a reply looks idle.

        Without `has_one_worker`, another worker than the request's may have answered the barrier.
        """
        self._has_one_worker = has_one_worker
        self._serve = serve
        self._shim = shim
        self._tag = tag
        self._database_ids = database_ids
        self._first_id, self._began_s = table.last_id(), time.monotonic()
        self._databases: list[int] = []
        self._databases_at_id = -1

    def await_end(self, deadline_s: float, on_wait: Callable[[], None]) -> None:
        """Return when the work has ended.

        Raises:
            WorkNotFinished: the work cannot end before the deadline, or a child has detached itself.
        """
        started_s = changed_s = message_s = time.monotonic()
        messages = None
        earlier: dict[int, table.ThreadInfo] = {}
        earlier_child_threads: dict[int, table.ThreadInfo] = {}
        while True:
            children, workers = self.children(), self._shim.workers()
            others = {*children, *(pid for worker in workers for pid in table.offspring(worker))}.difference(workers)
            if not (others or earlier) and self._is_synchronous():
                return  # The barrier has already waited for these.
            self._serve()
            members = table.inspect_all(self._shim.members())
            now_s = time.monotonic()
            sleeps = self._shim.sleeps()
            timed = timed_threads(workers, others, sleeps)
            if sleeps or messages != self._shim.database_messages:  # A thread may connect after a long sleep.
                messages, message_s = self._shim.database_messages, now_s
            # A read waits too, because its work may try to write once the database has answered it.
            database_threads = self._database_threads(bool(children) or now_s < message_s + DATABASE_WAIT_S)
            child_threads = _threads(children)
            threads = {**_threads({*members, *others}.difference(children)), **database_threads, **child_threads}
            timed.update(thread for thread in sleeps if thread in database_threads)
            wake_ups = list(pending_alarms(self._shim, [*workers, *others]).values())
            wake_ups += [sleeps.get(thread, now_s) for thread in timed]
            is_busy = any(info.is_running for info in threads.values())
            is_busy |= any(due_s <= deadline_s for due_s in wake_ups)
            changed_s = changed_s if child_threads == earlier_child_threads else now_s
            names = sorted({info.name for info in (children or members).values()})
            # One pass can miss a thread that wakes another one, so two passes must agree.
            # The waits were read between them.
            if not is_busy and threads == earlier and (not children or now_s > changed_s + QUIET_S):
                if wake_ups:
                    raise WorkNotFinished(f"work in {', '.join(names)} waits and would not end in time")
                self._refuse_daemons(children)
                return
            if now_s > deadline_s:
                raise WorkNotFinished(f"work in {', '.join(names)} has not ended in time")
            if is_busy or threads == earlier:
                on_wait()
                time.sleep(min(0.0002 + (now_s - started_s) / 10, _POLL_S_MAX))
            earlier, earlier_child_threads = threads, child_threads

    def _database_threads(self, is_answering: bool) -> dict[int, table.ThreadInfo]:
        """Return the database threads that the request has asked; while `is_answering`, all but other lanes'."""
        if self._databases_at_id != (last_id := table.last_id()):  # PostgreSQL starts a process for each connection.
            self._databases_at_id, self._databases = last_id, self._database_ids()
        found = _threads(self._databases)
        if not is_answering:
            return {thread: found[thread] for thread in self._shim.asked_threads() if thread in found}
        for thread in self._shim.threads_of_other_lanes() if found and self._shim.access != READ_WRITE else ():
            found.pop(thread, None)
        return found

    def _is_synchronous(self) -> bool:
        """Whether the answer to the barrier proves the members idle. With a thread, alarm or loop, it does not."""
        members = self._shim.members()
        has_answered = self._has_one_worker or len(members) == 1
        if not has_answered or self._shim.may_have_loop:
            return False
        alarms = self._shim.alarms()
        return not any(table.has_threads(pid) or alarms.get(pid, 0) > self._began_s for pid in members)

    def _refuse_daemons(self, children: dict[int, table.ProcessInfo]) -> None:
        """A detached child may wait for a lock or a signal, and then write. A member may use its own children again."""
        owners = self._shim.members()
        for owner in owners if children else ():
            owners += [pid for pid, info in children.items() if info.parent == owner and pid not in owners]
        if daemons := sorted({info.name for pid, info in children.items() if pid not in owners}):
            raise WorkNotFinished(f"{', '.join(daemons)} has detached itself, and waits")
        if children and len(table.tagged(self._tag)) > PROCESSES_MAX:
            raise WorkNotFinished(f"the service has more than {PROCESSES_MAX} processes")

    def children(self) -> dict[int, table.ProcessInfo]:
        """Return the live processes that the request has started."""
        last_id = self._first_id
        found: dict[int, table.ProcessInfo] = {}
        # A process may start another one and exit during a scan.
        for _ in range(_RESCANS_MAX):
            known_id, last_id = last_id, table.last_id()
            if found or known_id == last_id:
                break
            fresh = {pid: table.inspect(pid) for pid in table.ids_between(self._first_id, last_id)}
            found = {
                pid: info
                for pid, info in fresh.items()
                if info and table.has_tag(pid, self._tag) and (info.parent in fresh or not self._is_master(info.parent))
            }
        return found

    def _is_master(self, process_id: int) -> bool:
        """Whether a process of the service starts workers on its own, and not for the request."""
        return process_id not in self._shim.members() and table.has_tag(process_id, self._tag)


def pending_alarms(shim: Shim, process_ids: Iterable[int]) -> dict[int, float]:
    """Return the processes that have set an alarm or a POSIX timer, each with the `time.monotonic` of its last."""
    alarms, past_s = shim.alarms(), time.monotonic() - _SIGNAL_DELAY_S
    return {pid: alarms[pid] for pid in process_ids if alarms.get(pid, 0) > past_s}


def await_idle_start(
    process_ids: Callable[[], list[int]], poll_s: float = _POLL_S_MAX, timeout_s: float | None = None
) -> bool:
    """Wait until none of the processes runs; False after the timeout. Many servers listen before they load data."""
    deadline_s = time.monotonic() + (START_WORK_S if timeout_s is None else timeout_s)
    earlier: dict[int, table.ThreadInfo] = {}
    while time.monotonic() < deadline_s:
        threads = _threads(process_ids())
        # A thread in the state "t" waits for its supervisor.
        if any(info.is_running or info.state == b"t" for info in threads.values()):
            time.sleep(poll_s)
        elif threads == earlier:
            return True
        earlier = threads
    return False


def _threads(process_ids: Iterable[int]) -> dict[int, table.ThreadInfo]:
    return {thread: info for process_id in process_ids for thread, info in table.threads(process_id).items()}
