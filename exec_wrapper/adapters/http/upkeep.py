"""Keeps a service ready for its next request: starts and warms it, and undoes what no vote covers."""

import logging
import os
import time
from collections import deque
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Callable, Deque, Dict, Iterator, List, Optional, Tuple, TypeVar

from exec_wrapper.adapters.container.unreplicated import UnreplicatedFiles
from exec_wrapper.adapters.errors import (
    DiskFull,
    JobFailed,
    RequestFailed,
    RequestTimeout,
    StartFailed,
    WorkerCrashed,
    WorkNotFinished,
)
from exec_wrapper.adapters.http.lanes import Lanes
from exec_wrapper.adapters.http.service import Service, own_request
from exec_wrapper.adapters.outside.exits import ServiceExits
from exec_wrapper.adapters.shim import LANES_MAX
from exec_wrapper.adapters.state import make_stores
from exec_wrapper.adapters.strays import Strays
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import (
    Description,
    live_directories,
)
from exec_wrapper.protocol.wire import WARM_UP_FAILED, Notice
from exec_wrapper.service_adapter import RequestContext, configured_lanes
from exec_wrapper.stores.files.store import FileStore
from exec_wrapper.stores.migration_mark import MigrationMark
from exec_wrapper.stores.service_state import RestartNeeded, ServiceState
from exec_wrapper.stores.store import DatabaseStore, StoreError, StrayChange, UnsupportedChange

_logger = logging.getLogger(__name__)

Result = TypeVar("Result")
_NOTICES_MAX = 64
"""A manager of an earlier release never asks for them."""
_ERROR_REPLIES = {
    UnsupportedChange: http.UNSUPPORTED,
    DiskFull: http.DISK_FULL,
    WorkNotFinished: http.WORK_NOT_FINISHED,
    RequestTimeout: http.TIMED_OUT,
    RequestFailed: http.CRASHED,
}


class Upkeep:
    """Owns a service's processes and stores, and keeps them consistent. `GenericAdapter` adds the requests."""

    def __init__(self, description: Description) -> None:
        """Start nothing yet."""
        self._description = description
        self._are_caches_stale = self._is_restart_due = False
        self._is_cold = self._repeats_warm_up = False
        """Whether a process has started since the last warm-up, and whether that calls for another."""
        self._undone_files: Dict[str, Optional[Tuple[int, int, int]]] = {}
        """The `_version` of each open file that the application created while it started, by its link in /proc;
        None if the application has deleted the file itself."""
        self._captured_messages = 0
        """`Shim.database_messages` just before the last capture; 0 if unknown."""
        directory, live = Path(description.state_directory), live_directories(description)
        self._state = ServiceState(directory, make_stores(description), self._paused, live_directories=live)
        self._service = Service(description)
        self._notices: Deque[Notice] = deque(maxlen=_NOTICES_MAX)
        self._strays = Strays(self._service.shim, self._notices.append)
        self.lanes = min(configured_lanes(), LANES_MAX)
        self._lanes = Lanes(description, self._service, self._state.stores.values(), self.lanes)
        self._exits = ServiceExits(description, self._service.shim, self._lanes.refuse)
        self._service.exits = self._exits
        self._send_notice: Callable[[Notice], bool] = lambda _notice: False
        self._unreplicated = UnreplicatedFiles(description, self._service.container, self._notify_now)

    def close(self) -> None:
        """Stop the service. Changes that were not synced are lost."""
        with closing(self._service), closing(self._state), closing(self._exits), closing(self._unreplicated):
            self._lanes.close()
            self._service.stop_application()

    def use_notice_sender(self, send: Callable[[Notice], bool]) -> None:
        """Keep `send` for what is found between requests, since `take_notices` is called only after one."""
        self._send_notice = send

    def _notify_now(self, notice: Notice) -> None:
        if not self._send_notice(notice):
            self._notices.append(notice)

    def _begin_request(self, context: RequestContext) -> None:
        """Let each database store restore the canonical order of its rows."""
        for store in self._state.stores.values():
            begin_request = getattr(store, "begin_request", None)
            if begin_request is not None:
                begin_request(context.seed)

    def _prepare_service(self) -> None:
        """Afterwards the application runs, and neither its caches nor the stores hold a change without a request."""
        self._refresh_service()
        if self._is_cold and self._repeats_warm_up:
            self._request_warm_up()
            self._refresh_service()
            self._repeats_warm_up &= not self._is_cold  # Its own undo has caused a restart, and would do so again.

    def _refresh_service(self) -> None:
        if self._exits.has_used_workers:
            self._exits.has_used_workers = False
            self._service.kill_callers()
        self._service.resume_application()  # Also in case a snapshot was abandoned.
        self._prepare_stores()
        if self._service.lacks_workers:
            self._lanes.expire_caches()  # Undoing a parked request may have replaced files.
            self._start_application()
        are_databases_quiet = 0 != self._captured_messages == self._service.shim.database_messages
        self._undo_strays(are_databases_quiet and not self._are_caches_stale)
        if not self._service.is_application_running():
            _logger.warning("a process of the service is not running; restarting the application")
            self._service.kill_application()
            self._start_application()
        elif self._are_caches_stale and self._service.deleted_files().keys() - self._undone_files.keys():
            self._service.kill_application()  # An update or an undo has replaced a file that it has open.
            self._start_application()
        elif self._are_caches_stale and self._service.drop_caches(stale_files=self._take_undone_databases()):
            self._undo_start()
        if self._are_caches_stale:
            self._lanes.expire_caches()
        self._are_caches_stale = self._is_restart_due = False

    def _take_undone_databases(self) -> List[str]:
        stores = (store for store in self._state.stores.values() if isinstance(store, FileStore))
        return [path for store in stores for path in store.take_undone_databases()]

    def _start_application(self) -> None:
        if self._service.start_application():
            self._undo_start()

    def _try_migration(self) -> Optional[str]:
        """If the state is from another container image, do what an upgrade would do, and undo it.

        Returns why the state needs that upgrade, or an empty string; None if the application was not restarted.
        """
        mark = self._state.stores.get(MigrationMark.name)
        if not (isinstance(mark, MigrationMark) and mark.is_foreign):
            return None
        self._service.kill_application()
        cause = ""
        try:
            self._service.migrate()
        except StartFailed as error:
            cause = str(error)
        self._service.start_application()
        if places := self._undo_start():
            cause = cause or "its start changes %s" % places
        return cause and "the data needs `spare service upgrade` for this container image: %s" % cause

    def _undo_start(self) -> str:
        """What an application writes while it starts belongs to no request either. Return where it has written."""
        self._is_cold, places = True, ""
        self._unreplicated.note_start()
        self._service.shim.take_stray_writer()
        temporary = self._service.deleted_files()
        try:
            self._state.check_unchanged()
        except StrayChange as error:
            places = error.places
            _logger.warning("undoing what the service wrote while it started: %s", places)
            with self._paused():
                self._discard()
                self._service.shim.take_stray_writer()
            self._service.start_application()  # A rebuild of a database stops it.
        self._undone_files = {
            link: None if link in temporary else _version(link) for link in self._service.deleted_files()
        }
        return places

    def _require_no_lost_write(self) -> None:
        for link, known in self._undone_files.items():
            path = self._service.deleted_files().get(link) if known and _version(link) != known else None
            if path:
                raise RequestFailed(
                    "it has written to %s, which the service created while it started; create it in a step" % path
                )

    def _undo_strays(self, skips_databases: bool = False) -> None:
        self._despite_strays(lambda: self._state.check_unchanged(skips_databases))

    def _despite_strays(self, operation: Callable[[], Result]) -> Result:
        """Run an operation of the state. If it finds a stray change, undo that and run it again."""
        self._strays.remember_writer()
        try:
            return operation()
        except StrayChange as error:
            places = error.places
        self._are_caches_stale = True
        with self._paused():
            self._strays.report(places)
            try:
                self._discard()
                return operation()
            except StrayChange:  # A statement was already on its way to a database.
                self._service.kill_application()
                self._end_statements()
                if not self._revive_databases():
                    self._discard()
                return operation()

    @contextmanager
    def _paused(self, is_needed: bool = True) -> Iterator[None]:
        """Keep the application from writing while the stores are read or changed."""
        is_outermost = is_needed and not self._service.is_paused
        if is_outermost:
            self._service.pause_application()
        try:
            yield
        finally:
            if is_outermost:
                self._service.resume_application()

    def _undo(self, error: Exception) -> http.HttpReply:
        """Stop whatever may still be working on a failed request, and undo its changes."""
        self._are_caches_stale = True
        self._is_cold |= isinstance(error, WorkerCrashed)
        if not isinstance(error, (WorkerCrashed, UnsupportedChange)):
            self._service.kill_application()
            self._end_statements()
        if not self._revive_databases():
            if isinstance(error, DiskFull):
                self._state.revert_files()
            self._discard()
        self._service.resume_application()
        self._start_application()
        self._strays.remember_writer()  # Nothing is left of what it has written.
        if isinstance(error, JobFailed):
            return http.error_reply(500, "job-failed", str(error))
        return next(reply for kind, reply in _ERROR_REPLIES.items() if isinstance(error, kind))

    def _end_statements(self) -> None:
        """A statement keeps running after its client dies, and could commit later."""
        try:
            for store in self._state.stores.values():
                if isinstance(store, DatabaseStore):
                    store.allow_writes(disconnect=True)
        except StoreError as error:
            _logger.warning("%s", error)
            self._service.kill_databases()

    def _prepare_stores(self) -> None:
        self._lanes.allow_writes()
        self._revive_databases()

    @contextmanager
    def _working_on_stores(self) -> Iterator[None]:
        self._prepare_stores()
        with self._paused(self._strays.are_expected):
            yield

    def _revive_databases(self) -> bool:
        """If a database has exited, stop the application and rebuild the state; return whether that was necessary."""
        if self._service.are_databases_running():
            return False
        self._restart_databases()
        return True

    def _discard(self) -> bool:
        try:
            return self._state.discard()
        except RestartNeeded:
            self._restart_databases()
            return True

    def _restart_databases(self) -> None:
        _logger.warning("restarting the database and rebuilding its content")
        self._lanes.stop_additional()
        self._service.kill_application()
        self._service.kill_databases()
        self._state.start_databases(self._service.start_databases)
        self._state.reopen()

    def _warm_up(self, failure: Optional[str]) -> None:
        """Warm up for a new state. Even if processes are replaced afterwards, the page cache stays warm."""
        description = self._description
        replaces_workers = description.restart_after_warm_up and any(
            one.replace_workers for one in description.processes
        )
        self._repeats_warm_up = (
            bool(description.warm_up) and description.restart_after == "never" and not replaces_workers
        )
        # After a failure, the domain still serves: the cause may be in the state, which only a running cell can repair.
        self._notices.append(Notice(WARM_UP_FAILED, failure or self._request_warm_up()))

    def _request_warm_up(self) -> str:
        """Execute the warm-up requests and undo them. Return the last failure, if there is one."""
        failure, has_written = "", False
        for request in self._description.warm_up:
            context = RequestContext(self._state.cursor(), time.time_ns() // 1000, os.urandom(32))
            self._start_application()
            self._begin_request(context)
            try:
                status = self._service.request(own_request(request, self._description), context, 0).status
            except RequestFailed as error:
                failure = "the warm-up request for %s failed: %s" % (request.path, error)
                _logger.warning("%s", failure)
                self._undo(error)
                self._repeats_warm_up = False  # Each restart could cost a timeout.
                continue
            if status >= 500:
                failure = "the warm-up request for %s returned status %d" % (request.path, status)
                _logger.warning("%s", failure)
            has_written |= self._discard()
            self._are_caches_stale |= not self._repeats_warm_up
        self._is_cold = False
        if has_written and self._description.restart_after_warm_up:
            self._are_caches_stale = True
            self._repeats_warm_up &= not any(one.restart_on_rewind for one in self._description.processes)
        elif has_written and self._has_undone_file_open():
            self._service.kill_application()
            self._start_application()
            self._repeats_warm_up = False
        return failure

    def _has_undone_file_open(self) -> bool:
        has_deleted = bool(self._service.deleted_files().keys() - self._undone_files.keys())
        return has_deleted or not set(self._take_undone_databases()).isdisjoint(self._service.open_paths())


def _version(path: str) -> Optional[Tuple[int, int, int]]:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns
