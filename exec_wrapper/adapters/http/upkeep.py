"""Keeps a service ready for its next request: starts and warms it, and undoes what no vote covers.

A change is *stray* if no request has caused it. A process and the stores belong to the same moment, so an undo or an
applied update makes the application's caches *stale*, and its processes are replaced before the next request. A start
that writes is undone with its processes, and is then *ordered*: it is a part of the next request, and serves no other.
"""

import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Protocol, TypeVar

from exec_wrapper.adapters.errors import (
    DiskFull,
    EndlessReply,
    JobFailed,
    RequestFailed,
    RequestTimeout,
    StartFailed,
    UnreplicatedWrite,
    UnseenMapping,
    WorkerCrashed,
    WorkNotFinished,
)
from exec_wrapper.adapters.http.lanes import Lanes
from exec_wrapper.adapters.http.notifications import HeldNotifications
from exec_wrapper.adapters.http.service import Service, own_request
from exec_wrapper.adapters.outside.exits import ServiceExits
from exec_wrapper.adapters.shim import LANES_MAX
from exec_wrapper.adapters.state import make_stores, require_format
from exec_wrapper.adapters.strays import Strays
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import Description, live_directories
from exec_wrapper.protocol.wire import (
    STARTING,
    UNREPLICATED_FILE,
    WARM_UP_FAILED,
    Notice,
)
from exec_wrapper.scrub.steps import Check
from exec_wrapper.service_adapter import RequestContext, SequencedUpdate, configured_lanes
from exec_wrapper.stores.files.store import FileStore
from exec_wrapper.stores.files.times import first_free_time_us
from exec_wrapper.stores.migration_mark import MigrationMark
from exec_wrapper.stores.service_state import RestartNeeded, ServiceState
from exec_wrapper.stores.store import DatabaseStore, StoreError, StrayChange, UnsupportedChange

_logger = logging.getLogger(__name__)

Result = TypeVar("Result")
_NOTICES_MAX = 64
_ERROR_REPLIES = {
    UnsupportedChange: http.UNSUPPORTED,
    UnseenMapping: http.UNSUPPORTED,
    UnreplicatedWrite: http.UNREPLICATED,
    DiskFull: http.DISK_FULL,
    WorkNotFinished: http.WORK_NOT_FINISHED,
    EndlessReply: http.ENDLESS_REPLY,
    RequestTimeout: http.TIMED_OUT,
    RequestFailed: http.CRASHED,
}


class Clients(Protocol):
    """The connections that an adapter itself keeps to a database."""

    def before_request(self) -> None:
        """The service is about to execute a request, which may change anything."""

    def hide_uncommitted(self) -> None:
        """The stores are about to be read or changed. This replaces pausing the application."""

    def disconnect(self) -> None:
        """The databases are about to be restarted."""


class Memory(Protocol):
    """Processes beside the application that remember the state: the daemons."""

    def note_update(self, sequence: int) -> None:
        """A request has changed the state."""

    def forget_from(self, sequence: int) -> None:
        """The requests from this one on are undone, or files may have been replaced. With 0, end all processes."""


class Upkeep:
    """Owns a service's processes and stores, and keeps them consistent. `Runner` executes the requests."""

    def __init__(self, description: Description, clients: Clients | None) -> None:
        """Start nothing yet. Without `clients`, only the service's own processes use the stores."""
        self.description, self._clients, self.is_snapshot_open = description, clients, False
        self._are_caches_stale = self._is_start_ordered = self.is_restart_due = False
        """`is_restart_due` asks for `prepare_service` in idle time."""
        self._has_started_in_request = self._are_cache_files_stale = False
        self.restarts_application = any(
            not (spec.is_database or spec.is_stateless or spec.replace_workers) for spec in description.processes
        )
        """Whether stale caches take the restart of a process, and not only new workers."""
        self._is_cold = self._repeats_warm_up = False
        """Whether a process has started since the last warm-up, and whether that calls for another."""
        self.captured_messages = 0
        """`Shim.database_messages` just before the last capture; 0 if unknown."""
        directory, live = Path(description.state_directory), live_directories(description)
        self.state = ServiceState(directory, make_stores(description), self.paused, live_directories=live)
        self._file_stores = [store for store in self.state.stores.values() if isinstance(store, FileStore)]
        self.service = Service(description, serves=True)
        for store in self._file_stores:
            store.write_log, store.request_time_us = self.service.shim, self.service.shim.file_time_us
        for other in self.state.stores.values():
            if hasattr(other, "command_count"):  # Not every image can import that store's driver.
                other.command_count = self.service.shim.command_count
        self.memory: Memory | None = None
        timeout_s = description.request_timeout_ms / 1000
        self.notifications = HeldNotifications(self.service.shim, self.state.stores.values(), timeout_s)
        self.notices: deque[Notice] = deque(maxlen=_NOTICES_MAX)
        self.strays = Strays(self.service.shim, self.notices.append)
        self.lane_count = min(configured_lanes(), LANES_MAX)
        self.lanes = Lanes(description, self.service, self.state.stores.values(), self.lane_count)
        self.exits = ServiceExits(description, self.service.shim, self.lanes.refuse)
        self.service.exits = self.exits
        self.service.shim.set_file_times = self._set_file_times
        self.service.shim.stamp_mapped_writes = self._stamp_mapped_writes

    @property
    def are_caches_stale(self) -> bool:
        """Whether the stores have changed without the application, so that `prepare_service` must clear its memory."""
        return self._are_caches_stale

    @are_caches_stale.setter
    def are_caches_stale(self, are_stale: bool) -> None:
        self._are_caches_stale = are_stale
        if are_stale:
            self.service.expire_caches()

    def start(self) -> None:
        """Start the service with its durable state, and warm it up. After an exception, `close` must follow."""
        self.state.start(self.service)
        self.service.cache_files.remove_all()
        unmigrated = self._try_migration()
        self._start_application()
        self._warm_up(unmigrated)

    def close(self) -> None:
        """Stop the service. Changes that were not synced are lost."""
        with closing(self.service), closing(self.state), closing(self.exits):
            self._forget_from(0)
            self.lanes.close()
            self.service.stop_application()

    def close_disk(self) -> None:
        """See `ServiceAdapter`. The application is killed, because whatever it wrote on its way out would be undone."""
        self.prepare_stores()
        self._forget_from(0)
        self.lanes.stop_additional()
        self.service.kill_application()
        self.end_statements()
        self.revive_databases()
        self.undo_strays()
        self.state.close_disk(self.service, tidies=False)

    def _forget_from(self, sequence: int) -> None:
        if self.memory:
            self.memory.forget_from(sequence)
        self.notifications.forget_from(sequence)

    def use_notice_sender(self, send: Callable[[Notice], bool]) -> None:
        """Report starts with `send`, since `take_notices` is called only after a request."""
        self.service.report_start = lambda is_starting: send(Notice(STARTING, "yes" if is_starting else ""))

    def _set_file_times(self, times_us: dict[tuple[int, int, int], int]) -> None:
        for store in self._file_stores:
            store.set_times(times_us)

    def _stamp_mapped_writes(self, time_us: int) -> None:
        for store in self._file_stores:
            store.stamp_mapped_writes(time_us)

    def with_free_time(self, context: RequestContext, earliest_us: int = 0) -> RequestContext:
        """Return the context with a time that the clock of no earlier request has shown; see `first_free_time_us`."""
        time_us = max(context.timestamp_us, earliest_us)
        stamps_us = (stamp for store in self._file_stores for stamp in store.stamps_around(context.timestamp_us))
        return context._replace(timestamp_us=first_free_time_us(time_us, stamps_us))

    def begin_request(self, context: RequestContext) -> None:
        """Let each database store restore the canonical order of its rows."""
        if self._clients is not None:
            self._clients.before_request()
        for store in self.state.stores.values():
            begin_request = getattr(store, "begin_request", None)
            if begin_request is not None:
                begin_request(context.seed)

    def start_if_ordered(self, context: RequestContext) -> bool:
        """Start the application as a part of a request, unless it runs. Return whether it was started.

        Raises:
            RequestFailed: it does not start.
        """
        if not self._is_start_ordered or self.service.is_application_running():
            return False
        self.exits.forget_callers()
        self._has_started_in_request = True
        self.service.start_in_request(context)
        return True

    def prepare_service(self) -> None:
        """Afterwards neither the application nor the stores hold a change without a request.

        The application runs, unless its start is ordered.
        """
        self._refresh_service()
        if self._is_cold and self._repeats_warm_up:
            self._request_warm_up()
            self._refresh_service()
            self._repeats_warm_up &= not self._is_cold  # Its own undo has caused a restart, and would do so again.

    def _refresh_service(self) -> None:
        """Undo stray changes, and restart the processes that have exited or whose memory may be out of date."""
        if self.exits.has_used_workers:
            self.exits.has_used_workers = False
            self.service.kill_callers()
        self.service.resume_application()  # Also in case a snapshot was abandoned.
        self.prepare_stores()
        if self._are_cache_files_stale and not self.description.keeps_server:  # That one removes them when it starts.
            self.service.cache_files.remove_all()
        self._are_cache_files_stale = False
        if self.are_caches_stale and any(store.has_mapped_exclusion() for store in self._file_stores):
            self._forget_from(0)  # That file is rebuilt only when no process has it open.
            self.lanes.stop_additional()
            self.service.kill_application()
            self._start_application()
        elif self.are_caches_stale:
            self._forget_from(self.state.cursor())
        if self.service.lacks_workers:
            self.lanes.expire_caches()  # Undoing a parked request may have replaced files.
            self._start_application()
        self.undo_strays(self.are_databases_quiet)
        if self._has_started_in_request:  # A replica that takes over must start it, so all do while that writes (W6).
            self._has_started_in_request = self._is_start_ordered = False
            self.lanes.stop_additional()
            self.service.kill_application()
            self._start_application()
        elif self._is_start_ordered:
            self.service.kill_application()
        elif not self.service.is_application_running():
            _logger.warning("a process of the service is not running; restarting the application")
            self.service.kill_application()
            self._start_application()
        elif self.are_caches_stale and self.service.deleted_files():
            self.service.kill_application()  # An update or an undo has replaced a file that it has open.
            self._start_application()
        elif self.are_caches_stale and self.service.drop_caches():
            self._undo_start()
        if self.are_caches_stale and self.restarts_application:
            self.lanes.stop_additional()
        elif self.are_caches_stale:
            self.lanes.expire_caches()
        self.are_caches_stale = self.is_restart_due = False

    def _start_application(self) -> None:
        self.exits.forget_callers()
        if self.service.lacks_workers and (self._is_start_ordered or self.service.deleted_files()):
            self.service.kill_application()  # New workers would write, or inherit a file that an undo has replaced.
        if not self._is_start_ordered and self.service.start_application():
            self._undo_start()

    def _try_migration(self) -> str | None:
        """If the state is from another container image, do what an upgrade would do, and undo it.

        Returns why the state needs that upgrade, or an empty string; None if the application was not restarted.
        """
        mark = self.state.stores.get(MigrationMark.name)
        if not (isinstance(mark, MigrationMark) and mark.is_foreign):
            return None
        self.service.kill_application()
        cause = ""
        try:
            self.service.migrate()
        except StartFailed as error:
            cause = str(error)
        self.service.start_application()
        if places := self._undo_start():
            cause = cause or f"its start changes {places}"
        return cause and f"the data needs `spare service upgrade` for this container image: {cause}"

    def _undo_start(self) -> str:
        """If a start has written, undo that with its processes, and order the next start. Return the places."""
        self._is_cold, places = True, ""
        try:
            self.state.check_unchanged()
        except StrayChange as error:
            places, self._is_start_ordered, self._repeats_warm_up = error.places, True, False
            _logger.warning("the service writes while it starts, so the next request starts it: %s", places)
            self._kill_and_discard()
        self.service.shim.take_stray_writer()
        return places

    def _kill_and_discard(self) -> None:
        self.service.kill_application()
        self.end_statements()
        if not self.revive_databases():
            self.discard()

    @property
    def are_databases_quiet(self) -> bool:
        """Whether the databases cannot have changed, because they have had no message since the last capture."""
        return 0 != self.captured_messages == self.service.shim.database_messages and not self.are_caches_stale

    def undo_strays(self, skips_databases: bool = False) -> None:
        """Undo the changes that no request has caused."""
        self._despite_strays(lambda: self.state.check_unchanged(skips_databases))

    def _despite_strays(self, operation: Callable[[], Result]) -> Result:
        """Run an operation of the state. If it finds a stray change, undo that and run it again."""
        self.strays.remember_writer()
        try:
            return operation()
        except StrayChange as error:
            places = error.places
        self.are_caches_stale = True
        with self.paused():
            self.strays.report(places)
            try:
                self.discard()
                return operation()
            except StrayChange:  # A statement was already on its way to a database.
                self._kill_and_discard()
                return operation()

    @contextmanager
    def paused(self, is_needed: bool = True) -> Iterator[None]:
        """Keep the application from writing while the stores are read or changed."""
        if is_needed and self._clients is not None:
            self._clients.hide_uncommitted()
        is_outermost = is_needed and self._clients is None and not self.service.is_paused
        if is_outermost:
            self.service.pause_application()
        try:
            yield
        finally:
            if is_outermost:
                self.service.resume_application()

    def undo(self, error: Exception) -> http.HttpReply:
        """Stop whatever may still be working on a failed request, and undo its changes."""
        if isinstance(error, EndlessReply) and error.has_stopped and not self.discard():
            return http.ENDLESS_REPLY  # To the service, this was a client that read for a while and left.
        if isinstance(error, UnreplicatedWrite):
            self.notices.append(Notice(UNREPLICATED_FILE, error.path))
        self.are_caches_stale = True
        self._is_cold |= isinstance(error, WorkerCrashed)
        if self._is_start_ordered or not isinstance(error, (WorkerCrashed, UnsupportedChange)):
            if isinstance(error, EndlessReply):
                self.service.kill_callers()
            else:
                self.service.kill_application()
            self.end_statements()
        if not self.revive_databases():
            if isinstance(error, DiskFull):
                self.state.revert_files()
            self.discard()
        self.service.resume_application()
        self._start_application()
        self.strays.remember_writer()  # Nothing is left of what it has written.
        if isinstance(error, JobFailed):
            return http.error_reply(500, "job-failed", str(error))
        return next(reply for kind, reply in _ERROR_REPLIES.items() if isinstance(error, kind))

    def end_statements(self) -> None:
        """Disconnect the databases' clients. A statement keeps running after its client dies, and could commit."""
        try:
            for store in self.state.stores.values():
                if isinstance(store, DatabaseStore):
                    store.allow_writes(disconnect=True)
        except StoreError as error:
            _logger.warning("%s", error)
            self.service.kill_databases()

    def prepare_stores(self) -> None:
        """Afterwards the stores run, and can be written."""
        self.lanes.allow_writes()
        self.revive_databases()

    @contextmanager
    def working_on_stores(self) -> Iterator[None]:
        """Let the adapter itself change the stores."""
        self.prepare_stores()
        with self.paused(self.strays.are_expected):
            yield

    def revive_databases(self) -> bool:
        """If a database has exited, stop the application and rebuild the state; return whether that was necessary."""
        if self.service.are_databases_running():
            return False
        self.restart_databases()
        return True

    def discard(self) -> bool:
        """Undo the changes since the last capture, and return whether there were any."""
        try:
            has_changed = self.state.discard()
        except RestartNeeded:
            self.restart_databases()
            return True
        finally:
            self.notifications.forget_from()
        self.service.cache_files.remove_recent()  # They may have rows of a transaction that was rolled back.
        if self.memory and (has_changed or self.description.keeps_server):  # A command may have called that server.
            self.memory.forget_from(self.state.cursor())
        return has_changed

    def restart_databases(self) -> None:
        """Kill the service, and rebuild the content of its databases."""
        if self._clients is not None:
            self._clients.disconnect()
        _logger.warning("restarting the database and rebuilding its content")
        self._forget_from(0)
        self.lanes.stop_additional()
        self.service.kill_application()
        self.service.cache_files.remove_recent()
        self.service.kill_databases()
        self.state.start_databases(self.service.start_databases)
        self.state.reopen()

    def _warm_up(self, failure: str | None) -> None:
        """Warm up for a new state. Even if processes are replaced afterwards, the page cache stays warm."""
        description = self.description
        has_workers = any(process.replace_workers for process in description.processes)
        self._repeats_warm_up = bool(description.warm_up) and not (has_workers or self._is_start_ordered)
        # After a failure, the domain still serves: the cause may be in the state, which only a running cell can repair.
        self.notices.append(Notice(WARM_UP_FAILED, failure or self._request_warm_up()))

    def _request_warm_up(self) -> str:
        """Execute the warm-up requests and undo them. Return the last failure, if there is one."""
        failure, has_written = "", False
        for request in () if self.description.keeps_server else self.description.warm_up:
            context = RequestContext(self.state.cursor(), time.time_ns() // 1000, os.urandom(32))
            self._start_application()
            self.begin_request(context)
            try:
                self.start_if_ordered(context)
                with self.service.starting():
                    status = self.service.request(own_request(request, self.description), context, 0).status
            except RequestFailed as error:
                failure = f"the warm-up request for {request.path} failed: {error}"
                _logger.warning("%s", failure)
                self.undo(error)
                self._repeats_warm_up = False  # Each restart could cost a timeout.
                continue
            if status >= 500:
                failure = f"the warm-up request for {request.path} returned status {status}"
                _logger.warning("%s", failure)
            has_written |= not self._is_start_ordered and self.discard()
            if not self._repeats_warm_up:
                self.are_caches_stale = True
        if self._is_start_ordered and self.description.warm_up:  # All pages need the writes of the start.
            self._has_started_in_request = False
            self._kill_and_discard()
        self._is_cold = False
        if has_written:
            self.are_caches_stale = True
            self._repeats_warm_up &= not self.restarts_application
        return failure

    # ── state ──

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """See `ServiceAdapter`."""
        with self.working_on_stores():
            self._despite_strays(lambda: self.state.apply_updates(updates, up_to))
        if updates:
            self.are_caches_stale = self._are_cache_files_stale = True
            self.notifications.keep(up_to)
        if updates and self.memory:
            self.memory.note_update(updates[-1].sequence)

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """See `ServiceAdapter`. The application is paused until the last part has been read."""
        require_format(self.description, state_format)
        self.prepare_stores()
        parts = self._snapshot_parts(part_bytes_max)
        next(parts)
        return parts

    def _snapshot_parts(self, part_bytes_max: int) -> Iterator[bytes]:
        """Yield an empty part, then the snapshot. Once started, the generator ends the pause even if it is not read."""
        with self.paused():
            self.undo_strays()
            self.is_snapshot_open = True
            try:
                parts = self.state.take_state(part_bytes_max)
                yield b""
                yield from parts
            finally:
                self.is_snapshot_open = False

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """See `ServiceAdapter`."""
        require_format(self.description, state_format)
        self.prepare_stores()
        self._forget_from(0)
        self.lanes.stop_additional()
        with self.paused():
            self.state.set_state(point, parts)
            self.service.cache_files.remove_all()
        # Restart everything: even data that a process caches forever, such as Django's content types, can differ in the
        # new state.
        unmigrated = self._try_migration()
        if self._is_start_ordered:
            self.service.kill_application()
        elif unmigrated is None and self.service.drop_caches(everywhere=True):
            self._undo_start()
        self._warm_up(unmigrated)

    def cursor(self) -> int:
        """See `ServiceAdapter`."""
        return self.state.cursor()

    def sync_before(self, cursor: int) -> int:
        """See `Rewindable`."""
        with self.working_on_stores():
            return self._despite_strays(lambda: self.state.sync_before(cursor))

    def rewind(self, cursor: int) -> None:
        """See `Rewindable`."""
        self._forget_from(cursor)
        try:
            with self.working_on_stores():
                self.state.rewind(cursor)
        except RestartNeeded:
            self.restart_databases()
        self.notifications.forget_from()  # Those that the rewind itself has caused.
        self.are_caches_stale = self._are_cache_files_stale = True

    def check_disk(self) -> Check:
        """See `ServiceAdapter`."""
        return self.state.check_disk()
