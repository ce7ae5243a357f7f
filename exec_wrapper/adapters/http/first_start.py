"""Outside a cell: lets an application finish its start before it is stopped, and checks that it can answer.

Many servers listen at once, and migrate their data meanwhile. A stop would leave that half done.
"""

import logging
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

from exec_wrapper.adapters.errors import NEEDS_KEPT_SERVER, RequestFailed, StartFailed, WorkNotFinished
from exec_wrapper.adapters.http import process_table as table
from exec_wrapper.adapters.http.exchange import exchange
from exec_wrapper.adapters.http.late_work import LateWork, await_idle_start, pending_alarms
from exec_wrapper.adapters.http.service import Service, own_request
from exec_wrapper.adapters.http.timeouts import timed_threads
from exec_wrapper.protocol.description import Description, Request
from exec_wrapper.protocol.image_interface import NOTES_LOGGER
from exec_wrapper.stores.files.selection import selections

_notes = logging.getLogger(NOTES_LOGGER)

QUIET_S = 2.0
"""A start has ended if the application is idle, and leaves its stores alone for this long."""
START_S_MAX = 900.0
SECOND_START_EXTRA_S = 60.0
UNAVAILABLE_S_MAX = 10.0
_RETRY_S = 0.2
_UNAVAILABLE = (502, 503, 504)


def await_end_of_start(description: Description, service: Service) -> None:
    """Return when the application is quiet, or its warm-up pages answer.

    Only one that goes on working is asked, because nothing here can undo what a page writes.
    """
    pages, deadline_s = description.warm_up or [Request("/")], time.monotonic() + START_S_MAX
    is_announced = False
    while description.http_address and _is_working(description, service):
        failure = _first_failure(description, pages, range(500, 600))
        if not failure or not service.is_application_running():
            return
        if time.monotonic() > deadline_s:
            raise StartFailed(f"the service still works on its start after {START_S_MAX:g} s: {failure}")
        if not is_announced:
            _notes.warning("note: waiting for the service to finish its start: %s", failure)
            is_announced = True


def for_second_start(description: Description, set_up_s: float) -> Description:
    """Limit the application's start by the time of the whole setup. gunicorn replaces an exiting worker for ever."""
    limit_ms = int((2 * set_up_s + SECOND_START_EXTRA_S) * 1000)
    processes = [
        spec if spec.is_database else replace(spec, ready_timeout_ms=limit_ms) for spec in description.processes
    ]
    return replace(description, processes=processes)


def require_second_start(description: Description, service: Service) -> None:
    """Start the application on the data that its first start has left, as every replica will.

    Status 500 is allowed, because the data may be imported later. A deployment checks that.

    Raises:
        StartFailed: it exits, a warm-up page is unavailable, or it is replaceable and works in the background.
    """
    before = _versions(description)
    try:
        service.start_application()
    except StartFailed as error:
        raise StartFailed(f"the service does not start a second time: {error}") from error
    if not description.keeps_server:
        _refuse_background_work(description, service)
        if touched := sorted(path for path, _ in _versions(description).items() ^ before.items()):
            text = "note: the start touches %s. If it changes that, each request restarts the server; %s"
            _notes.warning(text, touched[0], 'write server = "kept", or list a mere log in `state_exclude`')
    deadline_s = time.monotonic() + UNAVAILABLE_S_MAX
    while failure := _first_failure(description, description.warm_up, _UNAVAILABLE):
        if time.monotonic() > deadline_s:
            raise StartFailed(f"the service cannot answer after its second start: {failure}; see its output above")
        time.sleep(_RETRY_S)
    if not description.keeps_server:
        _refuse_late_work(description, service)


def _refuse_background_work(description: Description, service: Service) -> None:
    """Refuse a synchronous server whose start has left anything that wakes up by itself."""
    with _as_request(description, service):
        workers = service.shim.workers()
    masters = {master for worker in workers if (master := _master_of(worker, service.tag))}
    helpers = {pid for worker in workers for pid in table.descendants(worker)}
    # Other children of a master may be further workers.
    accepting = {*workers, *masters, *(pid for master in masters for pid in table.descendants(master))} - helpers
    everything = [*accepting, *helpers]
    waking = set() if await_idle_start(everything.copy) else set(workers)
    waking |= timed_threads(accepting, helpers) - masters
    waking.update(pending_alarms(service.shim, [*workers, *helpers]))
    if waking:
        names = ", ".join(sorted(set(map(table.thread_name, waking))))
        raise StartFailed(f"the service's start leaves a timer or work behind ({names}); {NEEDS_KEPT_SERVER}")


def _master_of(worker: int, tag: int) -> int:
    """Return the process of which the worker is a fork, or 0. It may have loaded the application."""
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        parent = info.parent if (info := table.inspect(worker)) else 0
        if table.has_tag(parent, tag) and os.path.samefile(f"/proc/{worker}/exe", f"/proc/{parent}/exe"):
            return parent
    return 0


def _refuse_late_work(description: Description, service: Service) -> None:
    """Refuse a server whose warm-up pages leave work. An application may load its modules only for its first page."""

    def database_ids() -> list[int]:
        return [pid for server in service.database_servers() for pid in (server, *table.offspring(server))]

    work = LateWork(service.shim, service.tag, database_ids, lambda: None, has_one_worker=False)
    with _as_request(description, service):
        try:
            work.await_end(time.monotonic() + description.request_timeout_ms / 1000, lambda: None)
        except WorkNotFinished as error:
            raise StartFailed(f"after the service's warm-up pages, {error}") from error


@contextmanager
def _as_request(description: Description, service: Service) -> Iterator[None]:
    """Open a request that has only the barrier probe, so that the shim lists the workers."""
    with service.shim.request(time.time_ns() // 1000, os.urandom(32)):
        try:
            service.await_barrier(time.monotonic() + description.request_timeout_ms / 1000)
        except RequestFailed as error:
            raise StartFailed(f"the service cannot answer after its second start: {error}") from error
        yield


def _first_failure(description: Description, pages: Sequence[Request], failing: Sequence[int]) -> str:
    for page in pages:
        deadline_s = time.monotonic() + description.request_timeout_ms / 1000
        try:
            status = exchange(description.http_address, own_request(page, description), deadline_s, 0).status
        except RequestFailed as error:
            return f"the request for {page.path} failed: {error}"
        if status in failing:
            return f"the request for {page.path} returned status {status}"
    return ""


def _is_working(description: Description, service: Service) -> bool:
    before, end_s = (_versions(description), service.shim.database_messages), time.monotonic() + QUIET_S
    is_idle = service.becomes_idle(QUIET_S)
    time.sleep(max(end_s - time.monotonic(), 0))
    return not is_idle or before != (_versions(description), service.shim.database_messages)


def _versions(description: Description) -> dict[str, tuple[int, int]]:
    """Return the change time and the size of each file in the stores."""
    found = {}
    for store in selections(description):
        paths = (os.path.join(directory, name) for directory, _, names in os.walk(store.directory) for name in names)
        for path in filter(store.holds, paths):
            with suppress(FileNotFoundError):
                status = os.lstat(path)
                found[path] = status.st_ctime_ns, status.st_size
    return found
