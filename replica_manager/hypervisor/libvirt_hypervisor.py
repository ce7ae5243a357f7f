"""Implements `Hypervisor` on libvirt. A `DomainForm` determines whether domains are virtual machines or containers.

libvirt calls run in the session's threads, and all state belongs to the event loop. Domains are transient in libvirt,
so a stopped domain leaves no definition behind, even if this process has crashed.
"""

import asyncio
import contextlib
import time
import uuid
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from replica_manager.hypervisor.console import cut_console
from replica_manager.hypervisor.cpu_share import set_cpu_share
from replica_manager.hypervisor.domain_form import Belongings, DomainForm, FreshStart, Restorer, StartLost
from replica_manager.hypervisor.domain_process import (
    NOTHING_USED,
    ProcessUsage,
    find_process,
    niceness_of,
    process_usage,
)
from replica_manager.hypervisor.interface import (
    DiskLeft,
    DomainEvent,
    DomainNotRunning,
    DomainObservation,
    DomainRefused,
    DomainSpec,
    DomainState,
    HypervisorError,
    UnknownDomain,
)
from replica_manager.hypervisor.libvirt_driver import LibvirtConnection, Machine
from replica_manager.hypervisor.libvirt_session import LibvirtOptions, LibvirtSession
from replica_manager.hypervisor.process_watch import ProcessEnd, ProcessWatch
from replica_manager.protocol.identifiers import DomainId, server_of

# -- the state of each domain and of its current run -----------------------------------------------------------


@dataclass(slots=True)
class MachineRun:
    """One run of a domain, from its start until it stops."""

    uuid: str
    pid: int | None = None
    """The QEMU process. None if it has not been found yet, is on another host, or the domain is a container."""
    reported: DomainState | None = None
    """The last state that was reported as an event."""
    is_up: bool = False
    """Whether the hypervisor has confirmed the start. Until then, absence from its list does not mean a stop."""
    is_ending: bool = False
    """Whether `destroy` was requested."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    warnings: set[str] = field(default_factory=set)
    """See `DomainObservation.warnings`."""
    should_run: bool = True
    """False between a `suspend` and the next `resume`."""
    init_pid: int | None = None
    """The init process of a container."""
    early_events: list[tuple[DomainState, str, float]] = field(default_factory=list)
    """libvirt's events from before `is_up`. They are held back, so that a start that is repeated reports nothing."""


@dataclass(slots=True)
class MachineRecord:
    """One known domain. Invariant: only the event loop modifies it, except for `usage`."""

    domain_id: DomainId
    name: str
    """The domain's name in libvirt."""
    spec: DomainSpec | None
    """None for a domain that was adopted from an earlier server process."""
    belongings: Belongings
    """Deleted with the domain, unless its disk is kept."""
    run: MachineRun | None = None
    """The current run, or None if the domain is only defined or has stopped."""
    was_started: bool = False
    has_files: bool = False
    """Whether its disk and directories have been created."""
    weight: float = 1.0
    normal_shares: int | None = None
    """The CPU shares that libvirt gives a normal domain. None if unknown, or if libvirt cannot set shares."""
    usage: ProcessUsage = NOTHING_USED
    """The last observed usage. The CPU time is kept after the domain stops."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def resting_state(self) -> DomainState:
        """The state of the domain while it has no current run."""
        return DomainState.STOPPED if self.was_started else DomainState.DEFINED

    def state(self, seen: DomainState | None) -> DomainState:
        """Return the domain's state, given the state that libvirt reports for the current run (None if not listed)."""
        if self.run is None:
            return self.resting_state
        return seen or self.run.reported or DomainState.RUNNING


def look_at_process(record: MachineRecord, life: MachineRun | None) -> None:
    """Update `record.usage` from the process of the run `life`. Blocks for about 30 µs."""
    usage = process_usage(life.pid) if life is not None and life.pid is not None else None
    if usage is not None:
        record.usage = usage
    elif life is None:
        record.usage = ProcessUsage(record.usage.cpu_seconds, 0, "", record.usage.written_bytes)


# -- the hypervisor --------------------------------------------------------------------------------------------


END_EVENT_TIMEOUT_S: Final = 1.0
"""How long `destroy` waits for the domain's stop to be reported, so that events stay in order."""
START_ATTEMPTS: Final = 3
"""How often a start is tried if it ends in `StartLost`. After the last attempt, the domain is reported as stopped."""
DISK_FULL: Final = "a domain is paused because its host's disk is full; it continues when there is space"


class LibvirtHypervisor:
    """Runs domains of one `DomainForm`. Implements `Hypervisor`."""

    def __init__(
        self,
        options: LibvirtOptions,
        form: DomainForm,
        *,
        restorer: Restorer | None = None,
        record_event: Callable[..., object] | None = None,
    ) -> None:
        """Create the driver. It has no effect on the host until `open` is called.

        Without a `restorer`, every domain boots. `record_event` logs the restorer's events, in the event loop.
        """
        self._restorer = restorer
        self._record_event = record_event
        self._options = options
        self._form = form
        self._watch = ProcessWatch()
        self._session = LibvirtSession(options, form, self._watch)
        self._connection = self._session.connection
        self._records: dict[DomainId, MachineRecord] = {}
        self._on_event: Callable[[DomainEvent], None] | None = None
        self._in_progress: set[asyncio.Task[None]] = set()

    async def open(self, on_event: Callable[[DomainEvent], None]) -> None:
        self._on_event = on_event
        await self._session.open(self._on_lifecycle)
        await self._adopt(await self._session.in_thread(self._form.machines, self._connection))

    async def close(self) -> None:
        self._on_event = None
        self._watch.close()
        await self._session.close()
        await self._form.leave()

    async def define(self, spec: DomainSpec) -> None:
        record = self._records.get(spec.domain_id)
        if record is None:
            self._form.check(spec)
            # The console file is not deleted with the domain, because it shows why the domain stopped.
            belongings = Belongings([spec.disk_path], [spec.channel_path])
            record = MachineRecord(spec.domain_id, self._options.name_prefix + spec.domain_id, spec, belongings)
            self._records[spec.domain_id] = record
        elif record.spec not in (None, spec):
            raise DomainRefused(f"Domain {spec.domain_id} is already defined with another specification.")
        record.spec = spec
        await self._in_turn(record, self._make_files, record, spec)

    async def start(self, domain_id: DomainId) -> None:
        record = self._known(domain_id)
        await self._in_turn(record, self._start, record)

    async def suspend(self, domain_id: DomainId) -> None:
        record = self._known(domain_id)
        await self._in_turn(record, self._change, record, self._form.suspend, DomainState.SUSPENDED)

    async def resume(self, domain_id: DomainId) -> None:
        record = self._known(domain_id)
        await self._in_turn(record, self._change, record, self._form.resume, DomainState.RUNNING)

    async def destroy(self, domain_id: DomainId, *, keep_disk: bool = False) -> None:
        record = self._records.get(domain_id)
        if record is None:
            return
        if record.lock.locked() and record.run is not None:
            # The running operation may be waiting for a hung domain. Stop the domain first, to release the lock.
            record.run.is_ending = True
            await self._session.in_thread_reaping(self._form.end, self._connection, record.name)
        await self._in_turn(record, self._destroy, record, keep_disk)

    async def set_cpu_weight(self, domain_id: DomainId, weight: float) -> None:
        record = self._known(domain_id)
        niceness_of(weight)  # validates the weight before it is stored
        record.weight = weight
        await self._in_turn(record, self._apply_weight, record)

    async def observe(self) -> Mapping[DomainId, DomainObservation]:
        await self._session.reconnect_if_lost()
        up_before = [record.run for record in self._records.values() if record.run and record.run.is_up]
        machines = await self._session.in_thread(self._form.machines, self._connection)
        await self._adopt(machines)
        states = {machine.uuid: machine.state for machine in machines}
        self._end_missing(up_before, states)
        await self._resume_after_full_disk({machine.uuid for machine in machines if machine.is_disk_full})
        await self._session.in_thread(self._update_usage, list(self._records.values()))
        return {record.domain_id: _observation(record, states) for record in self._records.values()}

    # -- names and serialisation of operations

    def _domain_id(self, name: str) -> DomainId | None:
        """Return the domain id for a libvirt name, or None if that domain does not belong to this server."""
        if not name.startswith(self._options.name_prefix):
            return None
        domain_id = DomainId(name.removeprefix(self._options.name_prefix))
        try:
            server = server_of(domain_id)
        except ValueError:
            return None
        return domain_id if self._options.server in (None, server) else None

    def _known(self, domain_id: DomainId) -> MachineRecord:
        record = self._records.get(domain_id)
        if record is None:
            raise UnknownDomain(f"Domain {domain_id} is not defined here.")
        return record

    async def _in_turn[**Arguments](
        self,
        record: MachineRecord,
        work: Callable[Arguments, Coroutine[Any, Any, None]],
        *arguments: Arguments.args,
        **keywords: Arguments.kwargs,
    ) -> None:
        """Run `work` after the domain's earlier operations. It runs to completion even if the caller is cancelled."""

        async def when_free() -> None:
            async with record.lock:
                await self._session.reconnect_if_lost()
                await work(*arguments, **keywords)

        task = asyncio.ensure_future(when_free())
        self._in_progress.add(task)
        task.add_done_callback(self._forget)
        # Not `asyncio.shield`: newer Python versions report a failure to the loop if the caller was cancelled.
        await asyncio.wait([task])
        task.result()

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._in_progress.discard(task)
        if not task.cancelled():
            task.exception()  # marks it as retrieved; a cancelled caller no longer needs it

    # -- operations

    async def _make_files(self, record: MachineRecord, spec: DomainSpec) -> None:
        if record.has_files:
            return
        for path in (spec.disk_path, spec.channel_path, spec.console_path):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not spec.reuse_disk:
            spec.console_path.unlink(missing_ok=True)
        try:
            await self._session.in_thread(self._form.make_disk, spec)
        except HypervisorError:
            self._records.pop(spec.domain_id, None)
            raise
        record.has_files = True

    async def _start(self, record: MachineRecord, attempt: int = 1) -> None:
        """Restore or boot the domain as a new run, unless it has one. A lost start is repeated."""
        if record.run is not None:
            return
        spec = record.spec
        if spec is None:
            raise DomainRefused(
                f"Domain {record.domain_id} was left by an earlier server process; define it before starting it."
            )
        run = MachineRun(str(uuid.uuid4()))
        xml = await self._form.describe(spec, record.name, run.uuid)
        if record.was_started or attempt > 1:
            # This process can notice the end of the previous run before libvirt does, so libvirt may still list it.
            await self._session.in_thread_reaping(self._form.end, self._connection, record.name)
            await self._session.in_thread(self._form.bury, record.name)
            if not record.was_started:
                # A fresh disk must not keep the writes of the lost attempt. A reused disk stays as it is.
                await self._session.in_thread(self._form.make_disk, spec)
        record.run = run
        try:
            if not await self._restore(record, run, spec, xml):
                await self._session.in_thread_reaping(self._form.boot, self._connection, spec, record.name, xml)
        except StartLost:
            if attempt < START_ATTEMPTS and not run.is_ending:
                record.run = None
                await self._start(record, attempt + 1)
                return
        except HypervisorError:
            record.run = None
            raise
        record.was_started = run.is_up = True
        for event in run.early_events:
            self._on_lifecycle(record.name, run.uuid, *event)
        await self._watch_process(record, run)
        if record.weight != 1.0:
            await self._apply_weight(record)

    async def _restore(self, record: MachineRecord, run: MachineRun, spec: DomainSpec, xml: str) -> bool:
        """Try to start a fresh domain without a boot. Failed attempts have other UUIDs, so they cause no events."""
        if self._restorer is None or spec.reuse_disk or spec.is_updater or record.was_started:
            return False
        loop = asyncio.get_running_loop()

        def is_wanted() -> bool:
            return not run.is_ending and self._on_event is not None and not loop.is_closed()

        def record_event(kind: str, **data: object) -> None:
            if (log := self._record_event) is not None:
                loop.call_soon_threadsafe(lambda: log(kind, **data))

        start = FreshStart(self._connection, spec, record.name, xml, lambda: record.weight, is_wanted, record_event)
        restored = await self._session.in_thread_reaping(self._restorer.restore, start)
        if restored is not None:
            run.uuid = restored
            self._note_state(record, run, DomainState.RUNNING, "started restored", time.monotonic())
        elif not is_wanted():
            raise DomainNotRunning(f"Domain {record.domain_id} was destroyed while it started.")
        return restored is not None

    async def _watch_process(self, record: MachineRecord, run: MachineRun) -> None:
        """Watch the domain's process if it is on this host. libvirt reports its exit 0.2 s later, or not at all."""
        pid = await self._session.in_thread(find_process, run.uuid)
        if pid is None:
            init = await self._session.in_thread(self._form.init_process, record.name)
            if init is not None:
                run.init_pid = init
                self._watch.watch(init, lambda end: self._end_run(record, run, end.reason))
        elif self._watch.watch(pid, lambda end: self._on_process_end(record, run, end)):
            run.pid = pid
            run.warnings.update(await self._session.in_thread(self._form.warnings, self._connection, pid))

    async def _change(
        self, record: MachineRecord, call: Callable[[LibvirtConnection, str], bool], wanted: DomainState
    ) -> None:
        """Suspend or resume the domain with `call`, and report the new state unless libvirt will."""
        run = record.run
        if run is None:
            raise DomainNotRunning(f"Domain {record.domain_id} is {record.resting_state.value}, not running.")
        run.should_run = wanted is DomainState.RUNNING
        is_reported = await self._session.in_thread(call, self._connection, record.name)
        if not is_reported and record.run is run:
            self._note_state(record, run, wanted, "requested", time.monotonic())

    async def _destroy(self, record: MachineRecord, keep_disk: bool) -> None:
        run = record.run
        if run is not None:
            run.is_ending = True
        await self._session.in_thread_reaping(self._form.end, self._connection, record.name)
        if run is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(run.ended.wait(), END_EVENT_TIMEOUT_S)
            self._end_run(record, run, "destroyed")
        objection = await self._session.in_thread(self._delete_files, record, keep_disk)
        self._records.pop(record.domain_id, None)
        if objection:
            raise DiskLeft(objection)

    def _delete_files(self, record: MachineRecord, keep_disk: bool) -> str:
        """Delete the files of a stopped domain, in a thread. Return an error message if a disk cannot be deleted."""
        self._form.bury(record.name)
        for socket in record.belongings.sockets:
            socket.unlink(missing_ok=True)
        for disk in () if keep_disk else record.belongings.disks:
            try:
                self._form.delete_disk(disk)
            except OSError as error:
                return f"The disk {disk} cannot be deleted: {error.strerror}."
        return ""

    async def _apply_weight(self, record: MachineRecord) -> None:
        run = record.run
        if run is None:
            return
        shares = await self._session.in_thread(
            self._connection.set_cpu_shares, record.name, record.weight, record.normal_shares
        )
        if shares is not None:
            record.normal_shares = shares
        elif run.pid is not None:
            objection = await self._session.in_thread(_set_priority, record.domain_id, run.pid, record.weight)
            if objection and record.weight != 1.0:
                run.warnings.add(objection)
        else:
            raise HypervisorError(
                f"The CPU weight of domain {record.domain_id} cannot be set: it has neither CPU shares nor a "
                "process on this host."
            )

    # -- state reported by libvirt

    async def _adopt(self, machines: list[Machine]) -> None:
        """Adopt the domains that an earlier server process left running."""
        for machine in machines:
            domain_id = self._domain_id(machine.name)
            if domain_id is None or domain_id in self._records or machine.state is DomainState.STOPPED:
                continue
            try:
                xml = await self._session.in_thread(self._connection.describe, machine.name)
            except HypervisorError:
                continue  # the domain has stopped since it was listed
            run = MachineRun(machine.uuid, reported=machine.state, is_up=True)
            record = MachineRecord(domain_id, machine.name, None, self._form.belongings(xml), run)
            record.was_started = record.has_files = True
            if self._records.setdefault(domain_id, record) is record:
                await self._watch_process(record, run)

    def _end_missing(self, runs: list[MachineRun], states: Mapping[str, DomainState]) -> None:
        """Mark as stopped the runs that libvirt no longer lists, for example after libvirt itself restarted."""
        for record in list(self._records.values()):
            run = record.run
            if run is not None and run in runs and states.get(run.uuid) in (None, DomainState.STOPPED):
                self._end_run(record, run, "ended unnoticed")

    async def _resume_after_full_disk(self, paused: set[str]) -> None:
        """Resume the domains that QEMU paused after a write error. QEMU pauses them again if the disk is still full."""
        for record in list(self._records.values()):
            run = record.run
            if run is None:
                continue
            if run.uuid not in paused:
                run.warnings.discard(DISK_FULL)
                continue
            run.warnings.add(DISK_FULL)
            if run.should_run and not record.lock.locked():
                with contextlib.suppress(HypervisorError):  # the next observation tries again
                    await self._in_turn(record, self._resume_if_wanted, record, run)

    async def _resume_if_wanted(self, record: MachineRecord, run: MachineRun) -> None:
        if record.run is run and run.should_run:
            await self._change(record, self._form.resume, DomainState.RUNNING)

    def _update_usage(self, records: list[MachineRecord]) -> None:
        """Update the resource usage and truncate oversized console files. Runs in a thread."""
        for record in records:
            run = record.run  # the event loop may reset `record.run` meanwhile
            look_at_process(record, run)
            if record.spec is not None:
                cut_console(record.spec.console_path)
            if run is not None and run.pid is None:
                with contextlib.suppress(HypervisorError):
                    record.usage = self._form.used(self._connection, record.name)

    def _on_lifecycle(self, name: str, run_uuid: str, state: DomainState, reason: str, monotonic_s: float) -> None:
        domain_id = self._domain_id(name)
        record = self._records.get(domain_id) if domain_id is not None else None
        # Ignore a late event from an earlier run.
        if record is None or record.run is None or record.run.uuid != run_uuid:
            return
        if not record.run.is_up:
            record.run.early_events.append((state, reason, monotonic_s))
        elif state is DomainState.STOPPED:
            self._end_run(record, record.run, reason)
        else:
            self._note_state(record, record.run, state, reason, monotonic_s)

    def _note_state(
        self, record: MachineRecord, run: MachineRun, state: DomainState, reason: str, monotonic_s: float
    ) -> None:
        if run.reported is not state:
            run.reported = state
            self._report(DomainEvent(record.domain_id, state, reason, monotonic_s))

    def _on_process_end(self, record: MachineRecord, run: MachineRun, end: ProcessEnd) -> None:
        if end.usage is not None and record.run in (run, None):
            record.usage = end.usage
        self._end_run(record, run, end.reason)

    def _end_run(self, record: MachineRecord, run: MachineRun, reason: str) -> None:
        run.ended.set()
        if record.run is not run:
            return
        look_at_process(record, run)  # the process may outlive its guest for a moment
        record.run = None
        reason = "destroyed" if run.is_ending else reason
        self._report(DomainEvent(record.domain_id, DomainState.STOPPED, reason, time.monotonic()))

    def _report(self, event: DomainEvent) -> None:
        if self._on_event is not None:
            self._on_event(event)


def _observation(record: MachineRecord, states: Mapping[str, DomainState]) -> DomainObservation:
    seen = states.get(record.run.uuid) if record.run is not None else None
    usage = record.usage
    state = record.state(seen)
    warnings = tuple(sorted(record.run.warnings)) if record.run is not None else ()
    pid = (record.run.pid or record.run.init_pid) if record.run is not None else None
    return DomainObservation(
        record.domain_id, state, usage.cpu_seconds, usage.memory_bytes, usage.written_bytes, warnings, pid
    )


def _set_priority(domain_id: DomainId, pid: int, weight: float) -> str:
    try:
        return set_cpu_share(pid, weight)
    except OSError as error:
        raise HypervisorError(f"The priority of domain {domain_id} cannot be set: {error}.") from error
