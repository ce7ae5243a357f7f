"""Runs a service's processes under the shim and executes requests. Capturing their effects is up to the stores.

The *barrier* is a probe that the service's single worker answers only when it is idle.
"""

import hashlib
import logging
import os
import select
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from exec_wrapper.adapters.container.preparation import check_processes
from exec_wrapper.adapters.container.runtime import RunningContainer, lane_description
from exec_wrapper.adapters.errors import (
    BarrierRejected,
    DiskFull,
    EndlessReply,
    Parked,
    RequestFailed,
    RequestTimeout,
    StartFailed,
    WorkerCrashed,
)
from exec_wrapper.adapters.go import commands as go_commands
from exec_wrapper.adapters.go.preparation import obstacle, running_servers
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.http.caches import CacheFiles
from exec_wrapper.adapters.http.disk_guard import DiskGuard
from exec_wrapper.adapters.http.exchange import WAIT_STEP_S, OnWait, await_close, exchange
from exec_wrapper.adapters.http.framings import rewrite_reply
from exec_wrapper.adapters.http.late_work import LateWork, await_idle_start
from exec_wrapper.adapters.http.launcher import Launcher
from exec_wrapper.adapters.http.processes import ServiceProcess, is_alive, kill_tree
from exec_wrapper.adapters.http.streams import Streams, is_working
from exec_wrapper.adapters.http.unreplicated import UnreplicatedFiles
from exec_wrapper.adapters.outside.addresses import tcp_addresses
from exec_wrapper.adapters.shim import REMEDY, Shim
from exec_wrapper.protocol.description import Command, Description, Request, Step
from exec_wrapper.protocol.http_messages import HttpReply, HttpRequest, encode_request, header_value, parse_request
from exec_wrapper.protocol.image_interface import SERVICE_LOGGER
from exec_wrapper.protocol.operator_requests import EXIT_STATUS_HEADER
from exec_wrapper.service_adapter import RequestContext
from exec_wrapper.stores.files.mappings import mapped_paths
from exec_wrapper.stores.files.selection import selections, shim_patterns
from exec_wrapper.stores.sql_servers import tcp_ports

_logger = logging.getLogger(SERVICE_LOGGER)

_BARRIER_RETRY_S = 60.0
"""How long the barrier probe is retried after a start. Shorter than the ready timeout, to report mistakes early."""
_UPSTREAM_RETRY_S = 300.0
_START_LEAD_US = 1000
_POLL_S = 0.02


class Exits(Protocol):
    """Where the mail and the outside calls of a request arrive."""

    @property
    def alarms(self) -> Sequence[int]:
        """Descriptors that become readable when `check` would raise."""

    def check(self) -> None:
        """Raise `Parked` if the request has made a call that has no answer yet."""

    def serve(self) -> int:
        """Handle all that has arrived, and then `check`. The result changes whenever something was handled."""

    def silent(self) -> AbstractContextManager[object]:
        """Answer nothing during the block."""


class _NoExits:
    """A build or an offline command has no request, and the shim refuses the connections of a further lane."""

    alarms: Sequence[int] = ()

    def check(self) -> None:
        pass

    def serve(self) -> int:
        return 0

    def silent(self) -> AbstractContextManager[object]:
        return nullcontext()


class Service:
    """The processes of one service. The databases start first and stop last; the rest is the application."""

    def __init__(
        self, description: Description, lane: int = 0, first: "Service | None" = None, serves: bool = False
    ) -> None:
        """Prepare the processes without starting them. An additional `lane` uses the databases of the `first`.

        Unless it `serves` requests, as during a build, the application runs on the real clock, and with its daemons.
        """
        if lane and description.container:
            description = lane_description(description, lane)
        self._description = description
        self._lane = lane
        # The dynamic loader only warns about a missing library, and without the shim the replicas would diverge.
        if any(spec.preload for spec in description.processes) and not os.path.exists(description.shim_path):
            raise StartFailed(f"the shim {description.shim_path} is missing; rebuild the image")
        self._stores = selections(description)
        root = description.container.root if description.container else ""
        patterns = [pattern.removeprefix(root) for pattern in shim_patterns(self._stores)]
        first_shim = first.shim if first else None
        self.shim: Shim = Shim(description.shim_path, Path(description.run_directory), lane, patterns, first_shim)
        self.shim.keep_server(description.keeps_server)
        self.shim.set_terminators(tcp_addresses(description))
        self.shim.set_database_ports(tcp_ports(description.processes))
        self.shim.fixes_addresses = description.fixed_addresses
        self.exits: Exits = _NoExits()
        self.report_start: Callable[[bool], object] = lambda _is_starting: None
        self.on_command: Callable[[], object] = lambda: None
        self._streams: Streams = first._streams if first else Streams()
        self.lacks_workers = False
        """`kill_callers` was called, and `start_application` not yet."""
        self.tag = process_table.new_tag()
        self._paused: list[int] = []
        self.container: RunningContainer | None = None
        if description.container:
            self.container = first.container if first else RunningContainer(description)
        self.cache_files: CacheFiles = first.cache_files if first else CacheFiles(description, self.shim)
        self.unreplicated = UnreplicatedFiles(description, self.shim)
        self.launcher = Launcher(description, self.shim, self.container)
        is_kept = serves and description.keeps_server  # The application then runs like a daemon, and not here.
        databases = [ServiceProcess(spec, self.launcher) for spec in description.processes if spec.is_database]
        self._databases: list[ServiceProcess] = databases if first is None else first._databases
        application = [spec for spec in description.processes if not (spec.is_database or is_kept)]
        self._application = [ServiceProcess(spec, self.launcher, self.tag) for spec in application]
        barrier = description.barrier
        self._probe = own_request(Request(barrier.path), description) if barrier and barrier.path else None

    # ── processes ──

    def start_databases(self, resumed: Collection[str] = ()) -> None:
        """Start the databases that are not running. They start empty, except those named in `resumed`."""
        for process in self._databases:
            if not process.is_running():
                process.start(keeps_data=process.spec.name in resumed)

    def start_application(self) -> bool:
        """Start the other processes that are not running, and wait until the worker answers; return whether any was."""
        has_started, self.lacks_workers = self._start_missing() or self.lacks_workers, False
        if has_started:
            self._await_worker()
        return has_started

    def start_in_request(self, context: RequestContext) -> None:
        """Start the application just before the agreed time of a request, whose update gets the start's writes.

        Raises:
            RequestFailed: it does not start.
        """
        seed = hashlib.sha256(b"start " + context.seed).digest()
        try:
            with self.shim.request(context.timestamp_us - _START_LEAD_US, seed):
                self.shim.mark_start()
                self.start_application()
        except StartFailed as error:
            raise RequestFailed(str(error)) from error

    def _start_missing(self) -> bool:
        missing = [process for process in self._application if not process.is_running()]
        if missing:
            with self.starting():
                for process in missing:
                    process.start()
                    if self.shim.is_open:  # Two processes that start together would race for ids and random bytes.
                        await_idle_start(self._starting_ids)
        return bool(missing)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Tell the manager that the block is a part of the application's start, so that this replica is not late."""
        self.report_start(True)
        try:
            yield
        finally:
            self.report_start(False)

    def _await_worker(self) -> None:
        with self.starting():
            self._probe_worker()

    def _probe_worker(self) -> None:
        """Repeat the barrier probe until it is answered.

        A process counts as ready when one socket accepts connections. The barrier may need another one (nginx binds
        its sockets one after the other), or a worker that a web server cannot reach yet.
        """
        timeout_s = max(process.spec.ready_timeout_ms for process in self._application) / 1000
        started_s = time.monotonic()
        while True:
            try:
                self.await_barrier(started_s + timeout_s)
                if self._probe is None:  # A server that fails to load its application closes the connection too.
                    self.await_barrier(started_s + timeout_s)
                if self.container and not self._application[0].launch and self.container.may_be_proxy(self.tag):
                    self._await_upstream(started_s + timeout_s)
                if not any(process.spec.replace_workers for process in self._application):
                    await_idle_start(self._starting_ids)
                if self.container:
                    self.container.view.check_volumes()
                return
            except RequestFailed as error:
                is_late = time.monotonic() > started_s + min(timeout_s, _BARRIER_RETRY_S)
                for process in (process for process in self._application if not process.is_running()):
                    text = f"process {process.spec.name!r} exited before it could answer; see its output above"
                    raise StartFailed(text) from error
                if is_late or isinstance(error, BarrierRejected):
                    raise StartFailed(f"the service has started, but its barrier probe fails: {error}") from error
            time.sleep(_POLL_S)

    def becomes_idle(self, timeout_s: float) -> bool:
        """Return whether the application and its databases are idle at some moment within this time."""
        return await_idle_start(self._starting_ids, timeout_s=timeout_s)

    def _starting_ids(self) -> list[int]:
        """Return the processes that must become idle. An additional lane ignores the databases, which others use."""
        return process_table.tagged(self.tag) + ([] if self._lane else self._database_ids())

    def _await_upstream(self, deadline_s: float) -> None:
        """Wait until the container's web server no longer answers 502. It listens before the application behind it."""
        description = self._description
        request = own_request(next(iter(description.warm_up), Request("/")), description)
        late_s = time.monotonic() + _UPSTREAM_RETRY_S
        while exchange(description.http_address, request, deadline_s, 0).status == 502:
            if time.monotonic() > late_s:
                raise StartFailed("the container's web server cannot reach its application; see its output above")
            time.sleep(WAIT_STEP_S)

    def copy_server(self, first: "Service") -> None:
        """Have an additional lane start a container's server as the entry point has done in the `first`."""
        if self.container:
            self._application[0].launch = self.container.sole_server(first.tag)

    def are_databases_running(self) -> bool:
        return all(process.is_running() for process in self._databases)

    def is_application_running(self) -> bool:
        """Return whether every process other than the databases is running."""
        return all(process.is_running() for process in self._application)

    def kill_application(self) -> None:
        """Kill the application's processes, including those that have detached themselves."""
        process_table.kill_all(process_table.pause_tagged(self.tag))
        self._paused, self.lacks_workers = [], False
        for process in reversed(self._application):
            process.kill()

    def kill_callers(self) -> None:
        """Kill every process that may have made an outside call, or may remember its answer. Leave the rest paused.

        All are paused first, because a process that sees another one die would act on that.
        """
        self.pause_application()
        kept: list[int] = []
        for process in filter(ServiceProcess.is_running, self._application):
            if process.spec.is_stateless or process.spec.replace_workers:
                # Keep all processes of a stateless server, or only the master of replaceable workers.
                kept += process.process_ids()[: None if process.spec.is_stateless else 1]
        process_table.kill_all([pid for pid in self._paused if pid not in kept])
        for process in self._application:
            if process.process_id not in kept:
                process.kill()
        self._paused = [pid for pid in self._paused if pid in kept]
        self.lacks_workers = bool(self._application)

    def pause_application(self) -> None:
        """Keep the application from running until `resume_application`."""
        self._paused = self._paused or process_table.pause_tagged(self.tag)

    def resume_application(self) -> None:
        """Undo `pause_application`."""
        process_table.send_signal(self._paused, signal.SIGCONT)
        self._paused = []

    @property
    def is_paused(self) -> bool:
        return bool(self._paused)

    def kill_databases(self) -> None:
        for process in self._databases:
            process.kill()

    def shut_down_database(self, name: str, number: int) -> None:
        """See `DatabaseServers`."""
        next(process for process in self._databases if process.spec.name == name).shut_down(number)

    def expire_caches(self) -> None:
        """Note that the stores change without the application. A process that starts later is not affected."""
        for process in self._application:
            process.is_stale = True

    def drop_caches(self, everywhere: bool = False) -> bool:
        """Replace the processes that may remember an earlier state, and return whether there were any.

        With `everywhere`, restart the whole application.
        """
        for process in self._application:
            spec = process.spec
            if spec.replace_workers:
                process.kill_workers()
            elif everywhere or (process.is_stale and not spec.is_stateless):
                if spec.root or self._has_detached_process():
                    self.kill_application()  # Any of its processes may have started that one.
                process.kill()
        has_started = self._start_missing() or any(process.spec.replace_workers for process in self._application)
        if has_started:
            self._await_worker()
        return has_started

    def _has_detached_process(self) -> bool:
        attached = {pid for process in self._application for pid in process.process_ids()}
        return not attached.issuperset(process_table.tagged(self.tag))

    def replace_workers(self) -> None:
        """Like `drop_caches`, but start no process, so that any thread may call it."""
        replaced = [process for process in self._application if process.spec.replace_workers]
        for process in replaced:
            process.kill_workers()
        if replaced:
            self._await_worker()

    def open_paths(self) -> list[str]:
        """Return the files and directories that the application has open."""
        return list(self._open_files().values())

    def _open_files(self) -> dict[str, str]:
        """Return the paths by their links in /proc. A writable mapping keeps a file open without a descriptor."""
        found: dict[str, str] = {}
        for process in self._application:
            found.update(process.open_paths())
            for process_id in process.process_ids() if self.shim.mapping_count else ():
                found.update(mapped_paths(process_id))
        return found

    def deleted_files(self) -> dict[str, str]:
        """Return the files of the stores that are gone but that the application has open, by their links in /proc."""
        found = self._open_files().items()
        gone = ((link, path, path.removesuffix(" (deleted)")) for link, path in found if path.endswith(" (deleted)"))
        return {link: path for link, path, former in gone if any(store.holds(former) for store in self._stores)}

    def stop_application(self) -> None:
        """Stop the application gracefully."""
        self.resume_application()
        for process in reversed(self._application):
            process.stop()
        self.kill_application()

    def close(self) -> None:
        """Stop all processes."""
        self.stop_application()
        for process in self._databases:
            process.stop()
        if self.container:
            self.container.close()
        self.shim.close()

    def require_supported_server(self, is_running: bool) -> None:
        """Raise `StartFailed` if the process that answers requests bypasses the shim.

        Once it is running, the program that a script has executed is examined.
        """
        if self.container and is_running:
            try:
                with self.shim.request(time.time_ns() // 1000, os.urandom(32)):
                    self.await_barrier(time.monotonic() + _BARRIER_RETRY_S)
            except RequestFailed as error:
                raise StartFailed(
                    "the container's server has failed after it began to listen; see its output above"
                ) from error
            check_processes(self.container, bool(self.shim.acceptors()), self.tag)
        for process in self._application:
            spec = process.spec
            if spec.preload and not spec.root and spec.ready_address == self._description.http_address:
                path = process.program(is_running)
                if why := obstacle(path):
                    raise StartFailed(f"process {spec.name!r} runs {path}, which {why}; {REMEDY}")

    def go_servers(self) -> set[str]:
        """Return the Go programs among those that serve the running application's requests."""
        plain = {pid for process in self._application if not process.spec.preload for pid in process.process_ids()}
        preloading = [process for process in self._application if process.spec.preload]
        declared = [process.process_id for process in preloading if not process.spec.root]
        return running_servers(set(process_table.tagged(self.tag)) - plain, declared)

    def run_step(self, step: Step) -> None:
        """Run a setup step with the real clock and real randomness.

        Raises:
            StartFailed: the step failed.
        """
        _logger.info("set-up step: %s", step.name)  # The image builder matches this text.
        status = self.launcher.spawn(step, ["/bin/sh", "-ec", step.run]).wait()
        if status != 0:
            raise StartFailed(f"the setup step {step.name!r} failed with status {status}; see its output above")

    def migrate(self) -> None:
        """Run the container's migrations with the real clock. The databases must be running.

        Raises:
            StartFailed: one has failed.
        """
        for number, command in enumerate(self.container.spec.migrations if self.container else (), 1):
            _logger.info("set-up step: migration %d", number)
            status = self.spawn(command, tag=self.tag).wait()
            self.kill_application()  # The entry point may have started daemons.
            if status != 0:
                raise StartFailed(f"command {number} of `migrate` failed with status {status}; see its output above")

    def spawn(self, command: Command, arguments: Sequence[str] = (), **options: Any) -> "subprocess.Popen[bytes]":
        """Start a command, by default without the shim. See `Launcher.spawn`."""
        return self.launcher.spawn(command, [*command.command, *arguments], **options)

    # ── requests ──

    def request(self, request: HttpRequest, context: RequestContext, body_bytes_max: int) -> HttpReply:
        """Execute a request, and return when the service is idle again.

        Raises:
            RequestFailed: the request did not complete. The subclass indicates which processes may still be busy.
        """
        description = self._description
        deadline_s = time.monotonic() + description.request_timeout_ms / 1000
        with self._working(context, deadline_s) as check:
            try:
                alarms, watch = self.exits.alarms, self._streams.watch(request, self._is_working)
                reply = exchange(
                    address_for(request, description), request, deadline_s, body_bytes_max, check, alarms, watch
                )
            except (RequestTimeout, DiskFull, Parked):
                raise
            except RequestFailed as error:
                if description.barrier is None or not self.is_application_running():
                    raise
                raise WorkerCrashed(str(error)) from error
        return rewrite_reply(reply, description.dropped_headers, description.framings)

    def run_command(
        self, command: Command, arguments: Sequence[str], text: str, context: RequestContext, output_bytes_max: int
    ) -> HttpReply:
        """Run a management command with `text` as its input; the reply has its output and exit status.

        Raises:
            RequestFailed: as `request` does.
        """
        self.on_command()
        deadline_s = time.monotonic() + command.timeout_ms / 1000
        with tempfile.TemporaryFile() as stdin, self._working(context, deadline_s) as check, ExitStack() as stack:
            stdin.write(text.encode())
            stdin.seek(0)
            streams: dict[str, Any] = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            supervisor = None
            try:
                if go_commands.needs_supervisor(self._description, self.launcher.program(command)):
                    awaited = [*self.awaited_processes(), *process_table.tagged(self.tag)]
                    supervisor = stack.enter_context(go_commands.supervising(self._description, self.shim, awaited))
                child = self.spawn(command, arguments, preload=True, tag=self.tag, supervisor=supervisor, **streams)
            except StartFailed as error:
                raise WorkerCrashed(str(error)) from error
            limits = deadline_s, output_bytes_max, check
            if supervisor:
                is_asleep = partial(self.shim.has_sleeping_thread, self.tag)
                output = go_commands.await_output(supervisor, child, is_asleep, self.exits, *limits)
            else:
                output = _await_command(child, *limits, self.exits.alarms)
        if child.returncode < 0:
            raise WorkerCrashed(f"command {command.name!r} was killed by signal {-child.returncode}")
        lines = [b"Content-Type: text/plain; charset=utf-8", b"%s: %d" % (EXIT_STATUS_HEADER, child.returncode)]
        return HttpReply(200, b"OK", lines, output)

    @contextmanager
    def _working(self, context: RequestContext, deadline_s: float) -> Iterator[OnWait]:
        """Run the block as a request, and then wait until the service is idle. Yields the check for all waits."""
        disk, exits = DiskGuard(self._description), self.exits
        late_work = LateWork(self.shim, self.tag, self._database_ids, exits.serve, self.container is None)

        def check() -> None:
            exits.check()
            disk.check()

        try:
            with self.unreplicated.guarded(), self.shim.request(context.timestamp_us, context.seed):
                try:
                    yield check
                except WorkerCrashed:
                    self._await_idle(late_work, deadline_s, check)
                    raise
                except EndlessReply as error:
                    self._streams.settle(error, lambda until_s: self._await_idle(late_work, until_s, check))
                    raise
                else:
                    self._await_idle(late_work, deadline_s, check)
                    exits.serve()  # The service may not have waited for a reply.
                finally:
                    disk.check()  # A full disk is the cause of any other failure.
        except DiskFull:
            self.kill_application()
            disk.delete_scratch_files()
            raise
        finally:
            self.cache_files.note_lane(self.shim, self.tag)

    def await_served(self, deadline_s: float) -> Callable[[OnWait], None]:
        """At the start of a daemon's run, return a function that waits until the server has served the daemon."""
        late_work = LateWork(self.shim, self.tag, self._database_ids, self.exits.serve, has_one_worker=False)
        return partial(self._await_idle, late_work, deadline_s)

    def database_servers(self) -> list[int]:
        """Return the ids of the databases' first processes."""
        return [server.process_id for server in self._databases]

    def awaited_processes(self) -> list[int]:
        """Return the processes that a blocked thread may wait for: the databases, and the reader of its output."""
        return self.database_servers() + ([self.container.output_reader_id] if self.container else [])

    def _is_working(self) -> bool:
        return is_working(self.tag, self._database_ids(), self.shim.asked_threads())

    def _database_ids(self) -> list[int]:
        return [pid for server in self._databases for pid in server.process_ids()]

    def _await_idle(self, late_work: LateWork, deadline_s: float, on_wait: OnWait) -> None:
        self._await_late_work(late_work, deadline_s, on_wait)
        if not (self.is_application_running() and self.are_databases_running()):
            raise RequestFailed("a process of the service has exited")
        # When a worker dies, the web server still replies, with its own error page or with the worker's partial output.
        if not all(map(is_alive, self.shim.acceptors())):
            crashed = RequestFailed if self._description.barrier is None else WorkerCrashed
            raise crashed("a worker of the service has exited")

    def _await_late_work(self, late_work: LateWork, deadline_s: float, on_wait: OnWait) -> None:
        barrier = self._description.barrier
        # The barrier's page would run beside the request's tasks, and could draw their random numbers.
        if self._probe and self.shim.may_have_loop:
            late_work.await_end(deadline_s, on_wait)
        if self._application and not (barrier and barrier.accepts_when_idle and self.shim.await_worker()):
            self.await_barrier(deadline_s, on_wait)
        late_work.await_end(deadline_s, on_wait)

    def await_barrier(self, deadline_s: float, on_wait: OnWait = lambda: None) -> None:
        """Return when the worker has answered the barrier probe. Raises as `request` does."""
        barrier = self._description.barrier
        if barrier is None:
            return
        address = barrier.address or self._description.http_address
        if self._probe is None:
            await_close(address, deadline_s, on_wait, self.exits.alarms)
            return
        status = exchange(address, self._probe, deadline_s, 0, on_wait, self.exits.alarms).status
        if status >= 400:
            failure = BarrierRejected if status < 500 else RequestFailed
            raise failure(f"GET {barrier.path} returned status {status}")


def address_for(request: HttpRequest, description: Description) -> str:
    """Return the address at which the service takes a request."""
    if description.https_address and header_value(request.lines[1:], b"x-forwarded-proto") == b"https":
        return description.https_address
    return description.http_address


def own_request(request: Request, description: Description) -> HttpRequest:
    """Return a request from the description, ready to send.

    Raises:
        StartFailed: it is not a valid HTTP request.
    """
    parsed = parse_request(encode_request(request, description.host))
    if parsed is None:
        raise StartFailed(f"{request.method} {request.path!r} in the service description is not a valid request")
    return parsed


def _await_command(
    child: "subprocess.Popen[bytes]", deadline_s: float, bytes_max: int, on_wait: OnWait, alarms: Sequence[int]
) -> list[bytes] | None:
    """Return the output of a command once it has exited, or None if that is larger than `bytes_max`."""
    assert child.stdout is not None
    pipe = child.stdout.fileno()
    poll = select.poll()
    for descriptor in (pipe, *alarms):
        poll.register(descriptor, select.POLLIN)
    pieces: list[bytes] = []
    size = 0
    try:
        while (left_s := deadline_s - time.monotonic()) > 0:
            if pipe not in dict(poll.poll(min(left_s, WAIT_STEP_S) * 1000)):
                on_wait()
                continue
            piece = os.read(pipe, 65536)
            if not piece:
                child.wait(max(deadline_s - time.monotonic(), 0))
                return pieces if size <= bytes_max else None
            size += len(piece)
            if size <= bytes_max:
                pieces.append(piece)
        raise RequestTimeout("the command timed out")
    except subprocess.TimeoutExpired as error:
        raise RequestTimeout("the command timed out") from error
    finally:
        kill_tree(child)
        child.stdout.close()
