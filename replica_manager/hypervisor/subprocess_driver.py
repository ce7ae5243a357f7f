"""Runs domains as child processes of the server, without isolation, for development and micro-benchmarks.

A domain can read and write everything that the server can, so none of SPARE's guarantees about faulty domains hold. A
domain is either a command on this host, or an image's entry command in a `sandbox`.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import psutil

from replica_manager.hypervisor.channel import check_channel_path, is_listening
from replica_manager.hypervisor.console import cut_console, last_words
from replica_manager.hypervisor.cpu_share import PRIORITY_IS_FINAL, can_raise_priority
from replica_manager.hypervisor.domain_process import (
    NOTHING_USED,
    ProcessUsage,
    niceness_of,
    process_usage,
    set_niceness,
)
from replica_manager.hypervisor.interface import (
    DomainEvent,
    DomainNotRunning,
    DomainObservation,
    DomainRefused,
    DomainSpec,
    DomainState,
    HypervisorError,
    UnknownDomain,
)
from replica_manager.hypervisor.lxc.container_disk import create_container_disk
from replica_manager.hypervisor.process_tree import (
    ProcessTable,
    has_ended,
    read_children,
    signal_all,
    stop_tree,
    tie_group_to_pipe,
    tree_of,
)
from replica_manager.hypervisor.process_watch import ProcessEnd, ProcessWatch
from replica_manager.hypervisor.sandbox import INIT, listen_on, sandbox_command
from replica_manager.protocol.identifiers import DomainId
from replica_manager.system.system_calls import spawn_in_session

START_TIMEOUT_S: Final = 60.0
"""How long a process may take to listen on its channel, unless the cell configures a boot timeout."""
SIGNAL_TIMEOUT_S: Final = 5.0
"""How long a signal may take to have its effect. An uninterruptible system call delays it."""
SANDBOX_END_TIMEOUT_S: Final = 120.0
"""How long a sandbox may take to exit. Its last process unmounts the overlay, which syncs the underlying disk."""
_CHANNEL_DESCRIPTOR: Final = 3
_POLL_INTERVAL_S: Final = 0.001
_STATES: Final = {psutil.STATUS_ZOMBIE: DomainState.STOPPED, psutil.STATUS_STOPPED: DomainState.SUSPENDED}
_LISTENING_POLL_INTERVAL_S: Final = 0.01

_LAUNCHER: Final = ("setpriv", "--pdeathsig", "KILL", "--")
"""Makes the kernel kill the child when its parent exits for any reason. Source: prctl(2)."""


@dataclass(slots=True)
class _Child:
    """One domain."""

    spec: DomainSpec
    pid: int | None = None
    """None if the domain is only defined or has stopped."""
    pipe: tuple[int, ...] = ()
    """See `tie_group_to_pipe`. If the group outlived this server, it would keep sockets and locks on a reused disk."""
    was_started: bool = False
    is_ending: bool = False
    """Whether `destroy` was requested."""
    reported: DomainState = DomainState.DEFINED
    end_reason: str = ""
    weight: float = 1.0
    usage: ProcessUsage = NOTHING_USED
    stopped: list[int] = field(default_factory=list)
    """The processes of a suspended sandbox. Daemons start their own sessions, so a signal to the group misses them."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    warnings: tuple[str, ...] = ()

    @property
    def is_sandbox(self) -> bool:
        return not self.spec.command


class SubprocessHypervisor:
    """Runs domains as child processes. Implements `Hypervisor`.

    Use it only from a thread that lives as long as the server: the kernel kills a child when the *thread* that started
    it exits.
    """

    def __init__(self, *, isolation: Literal["vm", "none"], start_timeout_s: float = START_TIMEOUT_S) -> None:
        """Create the driver.

        Args:
            isolation: Must be `none`, to confirm that the caller accepts the lack of isolation.
            start_timeout_s: How long a process may take to listen on its channel, which is most of its boot time.

        Raises:
            DomainRefused: `isolation` is not `none`.
        """
        if isolation != "none":
            raise DomainRefused(
                'Child processes do not isolate domains; set isolation = "none" in [hypervisor] to use them anyway.'
            )
        self._start_timeout_s = start_timeout_s
        self._children: dict[DomainId, _Child] = {}
        self._watch = ProcessWatch()
        self._processes = ProcessTable()
        self._on_event: Callable[[DomainEvent], None] | None = None

    async def open(self, on_event: Callable[[DomainEvent], None]) -> None:
        """There is nothing to adopt, because children exit with their server process."""
        self._on_event = on_event

    async def close(self) -> None:
        """The children are killed when this process exits."""
        self._on_event = None
        self._watch.close()

    async def define(self, spec: DomainSpec) -> None:
        """The disk is a command's working directory, or an image's overlay."""
        known = self._children.get(spec.domain_id)
        if known is not None and known.spec != spec:
            raise DomainRefused(f"Domain {spec.domain_id} is already defined with another specification.")
        check_channel_path(spec)
        if not spec.command and (spec.disk_base is None or not spec.disk_base.is_dir()):
            raise DomainRefused(f"Domain {spec.domain_id} has no command to run as a child process.")
        if known is not None:
            return
        child = self._children[spec.domain_id] = _Child(spec)
        async with child.lock:
            if child.is_sandbox:
                await self._make_overlay(spec)
            elif not spec.reuse_disk:
                await asyncio.to_thread(shutil.rmtree, spec.disk_path, ignore_errors=True)
            for directory in (spec.disk_path, spec.channel_path.parent, spec.console_path.parent):
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not spec.reuse_disk:
                spec.console_path.unlink(missing_ok=True)

    async def start(self, domain_id: DomainId) -> None:
        child = self._known(domain_id)
        async with child.lock:
            if child.pid is None:
                self._spawn(child)
                await self._wait_for_channel(child)

    async def suspend(self, domain_id: DomainId) -> None:
        await self._signal(domain_id, signal.SIGSTOP, DomainState.SUSPENDED)

    async def resume(self, domain_id: DomainId) -> None:
        await self._signal(domain_id, signal.SIGCONT, DomainState.RUNNING)

    async def destroy(self, domain_id: DomainId, *, keep_disk: bool = False) -> None:
        child = self._children.get(domain_id)
        if child is None:
            return
        child.is_ending = True  # makes a `start` that holds the lock stop waiting
        async with child.lock:
            if child.pid is not None:
                inside = tree_of(child.pid, read_children())[1:] if child.is_sandbox else []
                os.killpg(child.pid, signal.SIGKILL)
                await _until(
                    lambda: child.pid is None and all(map(has_ended, inside)),
                    SANDBOX_END_TIMEOUT_S if inside else SIGNAL_TIMEOUT_S,
                    f"Domain {domain_id} did not exit",
                )
            child.spec.channel_path.unlink(missing_ok=True)
            if not keep_disk:
                await asyncio.to_thread(shutil.rmtree, child.spec.disk_path, ignore_errors=True)
            self._children.pop(domain_id, None)

    async def set_cpu_weight(self, domain_id: DomainId, weight: float) -> None:
        """This has no effect without the privilege to restore the priority later."""
        child = self._known(domain_id)
        niceness_of(weight)  # validates the weight before it is stored
        child.weight = weight
        _apply_weight(child)

    async def observe(self) -> Mapping[DomainId, DomainObservation]:
        for child in self._children.values():
            cut_console(child.spec.console_path)
        pids = [child.pid for child in self._children.values() if child.pid is not None]
        trees = await asyncio.to_thread(self._processes.usages, pids)
        return {domain_id: _observation(domain_id, child, trees) for domain_id, child in self._children.items()}

    async def _make_overlay(self, spec: DomainSpec) -> None:
        assert spec.disk_base is not None
        try:
            await asyncio.to_thread(create_container_disk, spec.disk_base, spec.disk_path, reuse=spec.reuse_disk)
        except HypervisorError:
            del self._children[spec.domain_id]
            raise

    def _known(self, domain_id: DomainId) -> _Child:
        child = self._children.get(domain_id)
        if child is None:
            raise UnknownDomain(f"Domain {domain_id} is not defined here.")
        return child

    def _spawn(self, child: _Child) -> None:
        spec = child.spec
        spec.channel_path.unlink(missing_ok=True)
        program = _sandboxed(spec) if child.is_sandbox else _filled_in(spec)
        command = ("env", f"--chdir={spec.disk_path}", *_LAUNCHER, *program)
        append = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        try:
            with listen_on(spec.channel_path) if child.is_sandbox else contextlib.nullcontext() as listener:
                child.pid = spawn_in_session(
                    command,
                    {**os.environ, **spec.wrapper_variables, **spec.environment},
                    file_actions=[
                        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                        (os.POSIX_SPAWN_OPEN, 1, str(spec.console_path), append, 0o600),
                        (os.POSIX_SPAWN_DUP2, 1, 2),
                        *([(os.POSIX_SPAWN_DUP2, listener.fileno(), _CHANNEL_DESCRIPTOR)] if listener else []),
                    ],
                )
        except OSError as error:
            raise HypervisorError(f"Domain {spec.domain_id} cannot be started: {error}.") from error
        child.pipe = tie_group_to_pipe(child.pid)
        child.was_started = True
        child.usage = NOTHING_USED
        self._watch.watch(child.pid, lambda end: self._on_process_end(child, end), leads_group=True)
        self._report(child, DomainState.RUNNING, "started")
        if child.weight != 1.0:
            _apply_weight(child)

    async def _wait_for_channel(self, child: _Child) -> None:
        """Wait until the process listens on its channel, if its command contains the `{channel}` placeholder."""
        if not any("{channel}" in word for word in child.spec.command):
            return
        what = f"Domain {child.spec.domain_id} did not listen on {child.spec.channel_path}"
        await _until(
            lambda: child.pid is None or child.is_ending or is_listening(child.spec.channel_path, child.pid),
            self._start_timeout_s,
            what,
            _LISTENING_POLL_INTERVAL_S,
        )
        if child.is_ending:
            raise DomainNotRunning(f"Domain {child.spec.domain_id} was destroyed while it was booting.")
        if child.pid is None:
            words = last_words(child.spec.console_path)
            raise HypervisorError(f"Domain {child.spec.domain_id} exited during startup ({child.end_reason}): {words}.")

    async def _signal(self, domain_id: DomainId, number: signal.Signals, wanted: DomainState) -> None:
        child = self._known(domain_id)
        async with child.lock:
            if child.pid is None:
                state = _observation(domain_id, child, {}).state
                raise DomainNotRunning(f"Domain {domain_id} is {state.value}, not running.")
            if child.is_sandbox and number is signal.SIGSTOP:
                child.stopped = stop_tree(child.pid)
            else:
                signal_all(reversed(child.stopped), number)
                child.stopped = []
                os.killpg(child.pid, number)
            await _until(
                lambda: child.pid is None or _state_of(child.pid) is wanted,
                SIGNAL_TIMEOUT_S,
                f"Domain {domain_id} did not react to {number.name}",
            )
            if child.pid is None:
                raise DomainNotRunning(
                    f"Domain {domain_id} exited while it was being suspended or resumed ({child.end_reason})."
                )
            self._report(child, wanted, number.name)

    def _on_process_end(self, child: _Child, end: ProcessEnd) -> None:
        for descriptor in child.pipe:
            os.close(descriptor)
        child.pid, child.pipe = None, ()
        child.stopped = []
        child.end_reason = end.reason
        if end.usage is not None:
            child.usage = _never_less(replace(end.usage, memory_bytes=0), child.usage)
        self._report(child, DomainState.STOPPED, "destroyed" if child.is_ending else end.reason)

    def _report(self, child: _Child, state: DomainState, reason: str) -> None:
        if child.reported is state:
            return
        child.reported = state
        if self._on_event is not None:
            self._on_event(DomainEvent(child.spec.domain_id, state, reason, time.monotonic()))


def _filled_in(spec: DomainSpec) -> Iterable[str]:
    values = {
        "{channel}": str(spec.channel_path),
        "{disk}": str(spec.disk_path),
        "{image}": spec.image,
        "{domain}": spec.domain_id,
    }
    for word in spec.command:
        for placeholder, value in values.items():
            word = word.replace(placeholder, value)
        yield word


def _sandboxed(spec: DomainSpec) -> Iterable[str]:
    told = {"SPARE_IMAGE": spec.image, "SPARE_DOMAIN": spec.domain_id, "SPARE_LINK": f"fd:{_CHANNEL_DESCRIPTOR}"}
    return sandbox_command(spec.disk_path, INIT, {**told, **spec.wrapper_variables, **spec.environment})


def _state_of(pid: int) -> DomainState:
    try:
        return _STATES.get(psutil.Process(pid).status(), DomainState.RUNNING)
    except psutil.NoSuchProcess:
        return DomainState.STOPPED


def _never_less(usage: ProcessUsage, earlier: ProcessUsage) -> ProcessUsage:
    """Keep the counters from decreasing when one of the domain's processes exits."""
    written = None if usage.written_bytes is None else max(usage.written_bytes, earlier.written_bytes or 0)
    return replace(usage, cpu_seconds=max(usage.cpu_seconds, earlier.cpu_seconds), written_bytes=written)


def _observation(domain_id: DomainId, child: _Child, trees: Mapping[int, ProcessUsage | None]) -> DomainObservation:
    """Take the usage from `trees`, but read the state again, since the domain may have been suspended or resumed."""
    usage = process_usage(child.pid) if child.pid is not None else None
    if usage is None or usage.state == psutil.STATUS_ZOMBIE:
        state = DomainState.STOPPED if child.was_started else DomainState.DEFINED
        return DomainObservation(domain_id, state, child.usage.cpu_seconds, 0, child.usage.written_bytes)
    state = _STATES.get(usage.state, DomainState.RUNNING)
    usage = child.usage = _never_less(trees.get(child.pid or 0) or usage, child.usage)
    return DomainObservation(
        domain_id, state, usage.cpu_seconds, usage.memory_bytes, usage.written_bytes, child.warnings, child.pid
    )


def _apply_weight(child: _Child) -> None:
    if child.pid is None:
        return
    if not can_raise_priority():
        if child.weight != 1.0:
            child.warnings = (PRIORITY_IS_FINAL,)
        return
    try:
        set_niceness(child.pid, niceness_of(child.weight))
        for pid in tree_of(child.pid, read_children())[1:] if child.is_sandbox else ():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, BlockingIOError):
                set_niceness(pid, niceness_of(child.weight))
    except OSError as error:
        raise HypervisorError(f"The priority of domain {child.spec.domain_id} cannot be set: {error}.") from error


async def _until(
    condition: Callable[[], bool], timeout_s: float, what: str, interval_s: float = _POLL_INTERVAL_S
) -> None:
    """Wait until `condition` holds.

    Raises:
        HypervisorError: it does not hold within `timeout_s`. The message starts with `what`.
    """
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            raise HypervisorError(f"{what} within {timeout_s:.0f} s.")
        await asyncio.sleep(interval_s)
