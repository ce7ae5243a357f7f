"""Executes requests in parallel while the stores are read-only.

The first lane is the application that also executes writes, so a single lane needs no further process. An additional
lane is a copy of the application with its own shim page, in a mount namespace with its own sockets and scratch
directories. It starts in the background when a read finds all lanes busy, and takes reads once it is warm.

                 prevents a write                               reports the attempt
    files        a read-only mount                              the shim in the application
    MariaDB      the server's `read_only` setting               the shim in the server, on any error
    PostgreSQL   the shim makes each transaction read-only      the shim in the server, on any error
    mail, calls  the shim refuses the connection                the shim in the application

Invariant: an additional lane can never write to a file store, and reaches a database only while the stores are
read-only. `allow_writes` therefore waits until no lane is busy. A statement may outlive a failed request, so after a
failure it also ends all applications and their connections.

A refused write is like an undone request, and another lane's write is like an applied update: in both cases the
workers that the description marks as replaceable are replaced. Other processes stay, as several workers of an ordinary
server would: they have seen the write fail, and `reads` declares that the application tolerates other writers.
"""

import logging
import os
import re
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path

from exec_wrapper.adapters.errors import EndlessReply, RequestFailed, StartFailed
from exec_wrapper.adapters.http import mounts
from exec_wrapper.adapters.http.service import Service, own_request
from exec_wrapper.adapters.shim import NO_DATABASE, READ_ONLY, READ_WRITE
from exec_wrapper.protocol.description import OUTSIDE_STORE, Description
from exec_wrapper.protocol.http_messages import ENDLESS_REPLY, HttpReply, HttpRequest
from exec_wrapper.service_adapter import RequestContext
from exec_wrapper.stores.files.selection import selections
from exec_wrapper.stores.service_encoding import split_update
from exec_wrapper.stores.store import DatabaseStore, Store, StoreError

_logger = logging.getLogger(__name__)

MEMORY_MIB_MIN = 160
"""No lane is added with less memory available. A copy of Django takes about 50 MiB, and requests need the rest."""
_WRITABLE_MAX = 32
"""Each excluded path that stays writable costs a mount whenever reads begin."""
_UNMOUNT_ATTEMPTS = 100
"""One per millisecond. A web server may close a file shortly after it has sent it."""


class _Lane:
    """One copy of the application."""

    def __init__(self, service: Service, thread: ThreadPoolExecutor | None = None) -> None:
        self.service = service
        self.thread = thread
        """Of an additional lane: the thread that is in its mount namespace, and that its processes end with."""
        self.is_stale = False  # Its workers must be replaced before its next read.
        self.is_mounted = False
        self.writable: dict[str, int] = {}
        """The excluded paths that an additional lane can write to, with their inode numbers."""

    def read(self, request: HttpRequest, context: RequestContext, body_bytes_max: int) -> HttpReply | None:
        """Return None if something was refused. Raises `RequestFailed` or `StartFailed`."""
        if self.is_stale:
            self.service.replace_workers()
            self.is_stale = False
        self.service.shim.take_refusal()
        try:
            reply = self.service.request(request, context, body_bytes_max)
        except EndlessReply as error:
            if not error.has_stopped:
                raise
            reply = ENDLESS_REPLY
        if not self.service.shim.take_refusal():
            return reply
        self.service.replace_workers()
        return None


class Lanes:
    """The lanes of one service. Only `read` and `ready_lanes` may be called by several threads at once."""

    def __init__(self, description: Description, service: Service, stores: Iterable[Store], count: int) -> None:
        """`service` becomes the first of at most `count` lanes."""
        self.is_read_only = False
        self.has_failed = False
        """A request has not completed. Reads are declined until `allow_writes` has cleaned up."""
        self.is_usable = True
        self._description = description
        self._service = service
        self._count = count
        self._databases = [store for store in stores if isinstance(store, DatabaseStore)]
        self._stores = selections(description)
        self._paths = sorted({store.directory for store in self._stores})
        caches_rows = any(spec.replace_workers and not spec.caches_only_files for spec in description.processes)
        self._store_names = [OUTSIDE_STORE, *(spec.name for spec in description.stores)]
        self._cached_stores = {spec.name for spec in description.stores if caches_rows or spec.kind == "files"}
        self._mounted: list[str] = []
        self._lanes = [_Lane(service)]
        self._changed = threading.Condition()
        self._ready = self._lanes[:]
        self._busy: list[_Lane] = []
        self._starting: _Lane | None = None
        self._needs_first = False
        """Whether the present reads may ask for files that only the first lane has."""

    def ready_count(self) -> int:
        """Return the number of lanes that take reads."""
        return 1 if self._needs_first else len(self._ready)

    def ready_lanes(self, wanted: int) -> int:
        """Return `ready_count`, and start another lane in the background if that is less than `wanted`."""
        with self._changed:
            if wanted > len(self._ready) and self.is_read_only and not self.has_failed:
                self._maybe_add_lane()
            return self.ready_count()

    def refuse(self) -> bool:
        """Make the reads that are running count as refused, and return whether there are any. Any thread may call this.

        This is for mail or a call that the shim has not seen, so that its lane is unknown.
        """
        with self._changed:
            for lane in self._busy:
                lane.service.shim.refuse()
            return bool(self._busy)

    def close(self) -> None:
        """Stop the additional lanes and remove all mounts."""
        self.allow_writes()
        self._remove_additional()

    def _remove_additional(self) -> None:
        self.stop_additional()
        for lane in self._lanes[1:]:
            assert lane.thread is not None
            lane.thread.shutdown()
            lane.service.shim.close()
        del self._lanes[1:]

    # ── switching ──

    def note_update(self, update: bytes) -> None:
        """After an update of the first lane, expire the other lanes' caches if they may hold what has changed."""
        if len(self._ready) > 1 and not self._cached_stores.isdisjoint(split_update(update, self._store_names)):
            self.expire_caches()

    def expire_caches(self) -> None:
        """Have the additional lanes replace their workers before their next read. One that is starting always does."""
        with self._changed:
            for lane in self._ready[1:]:
                lane.is_stale = True

    def prevent_writes(self) -> None:
        """Make the stores read-only. If that is impossible, `read` declines every request."""
        if self._paths and any(self._is_in_store(path) for path in self._service.open_paths()):
            return
        if any(_inode(path) != inode for lane in self._lanes for path, inode in lane.writable.items()):
            self._remove_additional()  # A mount follows a rename, and the new name may be state.
        try:
            for path in self._paths:
                mounts.mount_read_only(path)
                self._mounted.append(path)
            for path in self._find_excluded():
                mounts.mount_writable(path)
                self._mounted.append(path)
        except OSError as error:
            _logger.warning("executing reads like writes, because a store cannot be mounted read-only: %s", error)
            self.is_usable = False
            self._unmount()
            return
        for database in self._databases:
            database.prevent_writes()
        self._service.shim.set_access(READ_ONLY)
        with self._changed:
            self.is_read_only, self._needs_first = True, self._service.cache_files.needs_first_lane()
            self._changed.notify_all()

    def allow_writes(self) -> None:
        """Make the stores writable. This may kill the application, for example after a failed read."""
        if not self.is_read_only:
            return
        with self._changed:
            self.is_read_only = False
            self._changed.wait_for(lambda: not self._busy)
        if self.has_failed:
            self._stop_all()
        self._service.shim.set_access(READ_WRITE)
        has_lost_connections = False
        for database in self._databases:
            try:
                has_lost_connections |= database.allow_writes(disconnect=self.has_failed)
            except StoreError as error:
                _logger.warning("%s", error)
                self._service.kill_databases()  # The adapter restarts and rebuilds them.
        if not self._unmount() or has_lost_connections:
            self._stop_all()
        self.has_failed = False

    def stop_additional(self) -> None:
        """Stop the additional lanes, while the stores are writable. They start again when they are needed."""
        with self._changed:
            self._starting = None
            del self._ready[1:]
            self._changed.notify_all()
        for lane in self._lanes[1:]:
            assert lane.thread is not None
            lane.service.kill_application()  # Also cuts a start short.
            lane.thread.submit(lane.service.kill_application).result()

    def _stop_all(self) -> None:
        self.stop_additional()
        self._service.kill_application()

    def _is_in_store(self, path: str) -> bool:
        """Whether an open file, or a path relative to an open directory, could bypass a read-only mount."""
        if not any(path == store or path.startswith(store + "/") for store in self._paths):
            return False
        return any(store.holds(path) for store in self._stores) or os.path.isdir(path)

    def _find_excluded(self) -> list[str]:
        return sorted(set(islice((path for store in self._stores for path in store.find_excluded()), _WRITABLE_MAX)))

    def _unmount(self) -> bool:
        """Remove the mounts for reads. Return False if a process has kept a file open, which stays read-only for it."""
        for _ in range(_UNMOUNT_ATTEMPTS):
            with suppress(OSError):
                while self._mounted:
                    mounts.unmount(self._mounted[-1])
                    self._mounted.pop()
                return True
            time.sleep(0.001)
        while self._mounted:
            mounts.unmount(self._mounted.pop(), even_if_busy=True)
        return False

    # ── reads ──

    def read(self, request: HttpRequest, context: RequestContext, body_bytes_max: int) -> HttpReply | None:
        """Execute a request in an idle lane. Return None if it tries to write or does not complete."""
        with self._changed:
            while True:
                if not self.is_read_only or self.has_failed:
                    return None
                lane = next((lane for lane in self._ready[: self.ready_count()] if lane not in self._busy), None)
                if lane is not None:
                    break
                self._maybe_add_lane()
                self._changed.wait()
            self._busy.append(lane)
        try:
            with self._occupied(lane):
                if lane.thread is None:
                    return lane.read(request, context, body_bytes_max)
                return lane.thread.submit(lane.read, request, context, body_bytes_max).result()
        except (RequestFailed, StartFailed) as error:
            is_endless = isinstance(error, EndlessReply) and not lane.service.shim.take_refusal()
            return ENDLESS_REPLY if is_endless else None

    @contextmanager
    def _occupied(self, lane: _Lane) -> Iterator[None]:
        """Let a lane in `_busy` reach the databases during the block, and release it afterwards."""
        lane.service.shim.set_access(READ_ONLY)
        try:
            yield
        except BaseException as error:
            _logger.warning("a request in a lane did not complete: %s: %s", type(error).__name__, error)
            self.has_failed = True
            raise
        finally:
            if lane.thread is not None:
                lane.service.shim.set_access(NO_DATABASE)
            with self._changed:
                self._busy.remove(lane)
                self._changed.notify_all()

    # ── additional lanes ──

    def _maybe_add_lane(self) -> None:
        number = len(self._ready)
        if self._starting is not None or number >= self._count or self._needs_first:
            return
        if number == len(self._lanes):
            service = Service(self._description, number, self._service)
            service.shim.set_access(NO_DATABASE)
            self._lanes.append(_Lane(service, ThreadPoolExecutor(1, f"lane-{number}")))
        lane = self._starting = self._lanes[number]
        assert lane.thread is not None
        lane.thread.submit(self._start, lane)

    def _start(self, lane: _Lane) -> None:
        """Start and warm an additional lane, in its own thread. If that fails, no further lane is tried."""
        failure: Exception | None = None
        try:
            _require_memory()
            lane.service.copy_server(self._service)
            self._mount(lane)
            lane.service.shim.take_refusal()
            lane.service.start_application()
            if lane.service.shim.take_refusal():
                raise StartFailed("the application uses a database or writes to a store while it starts")
            self._warm_up(lane)
        except (OSError, RequestFailed, StartFailed) as error:
            failure = error
            lane.service.kill_application()
        with self._changed:
            if self._starting is not lane:
                return
            self._starting = None
            if failure is None:
                lane.is_stale = True
                self._ready.append(lane)
                _logger.info("%d lanes are ready", len(self._ready))
            else:
                self._count = len(self._ready)
                _logger.warning("continuing with %d lanes, because another does not start: %s", self._count, failure)
            self._changed.notify_all()

    def _mount(self, lane: _Lane) -> None:
        if lane.is_mounted:
            return
        container = self._service.container
        directories = [] if container else self._description.lane_directories
        application = [process for process in self._description.processes if not process.is_database]
        for address in filter(None, [self._description.http_address, *(spec.ready_address for spec in application)]):
            is_moved = container is not None and address == self._description.http_address
            if not is_moved and not any(map(Path(address.removeprefix("unix:")).is_relative_to, directories)):
                raise StartFailed(f"all lanes would share the address {address}")
        mounts.enter_private_namespace()
        if container:
            container.view.separate_lane(map(os.path.dirname, container.spec.leftovers))
            self._service.cache_files.remove_copies()
        for path in directories:
            mounts.mount_empty(path)
        for path in self._paths:
            mounts.mount_read_only(path)
        lane.writable = {path: _inode(path) for path in self._find_excluded()}
        for path in lane.writable:
            mounts.mount_writable(path)
        lane.is_mounted = True

    def _warm_up(self, lane: _Lane) -> None:
        """Try all requests without the databases first, because a write has to wait for a request that uses them.

        The two passes are not interleaved, or the first would close a connection that the application keeps.
        """
        context = RequestContext(0, time.time_ns() // 1000, os.urandom(32))
        requests = [own_request(request, self._description) for request in self._description.warm_up]
        for request in [request for request in requests if lane.read(request, context, 0) is None]:
            with self._changed:
                self._changed.wait_for(lambda: self.is_read_only or self._starting is not lane)
                if self._starting is not lane:
                    return
                self._busy.append(lane)
            with self._occupied(lane):
                lane.read(request, context, 0)


def _inode(path: str) -> int:
    with suppress(FileNotFoundError, NotADirectoryError):
        return os.lstat(path).st_ino
    return 0


def _require_memory() -> None:
    found = re.search(r"MemAvailable: +(\d+)", Path("/proc/meminfo").read_text(encoding="ascii"))
    if found and int(found[1]) // 1024 < MEMORY_MIB_MIN:
        raise StartFailed(f"less than {MEMORY_MIB_MIN} MiB of memory are available; raise memory_mib")
