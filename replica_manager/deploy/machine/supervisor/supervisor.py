"""Restarts the members of a one-machine cell when they exit.

Without restarts, a second fault would hit a cell that has not recovered from the first. On hosts, systemd does this
job; see `Restart=` in the unit file.

A restarted member has the settings that it last applied, and never the bootstrap flag. A server checks whether the cell
continued without it, and rejoins.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from agreement.identifiers import MemberId
from replica_manager.admin.logs.collected_file import CollectedFile
from replica_manager.admin.logs.collector import POLL_S
from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths, MemberKind
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.member_process import (
    MemberCommand,
    member_command,
    published_addresses,
    start_member,
)
from replica_manager.deploy.machine.network.cell_network import CellNetwork, network_of
from replica_manager.deploy.machine.proxy_process import proxy_command
from replica_manager.hypervisor.process_watch import ProcessEnd, ProcessWatch
from replica_manager.protocol.control_errors import ControlError, ProcessError
from replica_manager.records.events.alarm_hook import AlarmHook
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.records.home import require_present
from replica_manager.records.processes import ProcessRecord, ProcessRecords
from replica_manager.system.event_loop import Report
from replica_manager.system.signals import end_signals

DELAY_S_MIN, DELAY_S_MAX = 1.0, 30.0
"""Range of the restart delay, which doubles with every early exit."""
STEADY_S = 60.0
"""An exit is early if the member ran for less than this."""
LOOK_S = 1.0
"""Interval for rereading the process records, because commands start members too."""
SOON_ENDS_MAX = 3
"""Consecutive early exits that raise the alarm `member_keeps_ending`."""

Member = tuple[MemberKind, int]


class RestartDelay:
    """Exponential backoff for the restarts of one member. The caller supplies the time."""

    def __init__(self) -> None:
        self.soon_ends = 0
        """Consecutive exits since the member last ran for `STEADY_S`. A failed start counts as an exit."""
        self._started_s = float("-inf")

    def on_started(self, now_s: float) -> None:
        """Record that the member was started or found running."""
        self._started_s = now_s

    def on_ended(self, now_s: float) -> float:
        """Record an exit or a failed start. Return the seconds to wait before the next start."""
        self.soon_ends = 1 if now_s - self._started_s >= STEADY_S else self.soon_ends + 1
        self._started_s = now_s  # a long run counts only once: if the next start fails, that is an early exit
        # Keep this an integer: after nine hours of early exits, the power would overflow a float.
        factor: int = 2 ** (self.soon_ends - 1)
        return DELAY_S_MIN * min(DELAY_S_MAX / DELAY_S_MIN, factor)


class Supervisor:
    """Watches and restarts the members of one cell. Use it from a single event loop."""

    def __init__(
        self,
        config: Config,
        network: CellNetwork,
        report: Report,
        command_of: MemberCommand = member_command,
    ) -> None:
        """Create a supervisor. Nothing happens until `run` is called.

        Args:
            config: the complete configuration that the cell was started with.
            network: the network in which members run.
            report: receives the events `keeper_started`, `member_ended`, `member_started`, `member_keeps_ending`,
                `member_start_failed` and `keeper_stopping`.
            command_of: returns the command line of a member.
        """
        self._config = config
        self._paths = CellPaths.of(config)
        self._records = ProcessRecords(self._paths.processes)
        self._network = network
        self._report = report
        self._command_of = command_of
        self._watch = ProcessWatch()
        self._watched: dict[Member, ProcessRecord] = {}
        self._ended: set[Member] = set()
        """Watched members whose process has exited."""
        self._delays: dict[Member, RestartDelay] = {}
        self._starting: dict[Member, asyncio.TimerHandle] = {}
        self._marks: dict[MemberId, int] = {}
        """The time of each member's last mark of a planned stop."""
        self._publish = published_addresses(config)
        self._stopping = asyncio.Event()
        self.look_count = 0
        """Number of times that the process records have been read."""

    async def run(self) -> None:
        """Keep members running until `stop`."""
        self._report("keeper_started", {"members": len(self._records.read())})
        try:
            while not self._stopping.is_set():
                self._look()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), LOOK_S)
        finally:
            for handle in self._starting.values():
                handle.cancel()
            self._watch.close()
            self._report("keeper_stopping", {})

    def stop(self) -> None:
        """Make `run` return. No member is started after this call."""
        self._stopping.set()

    def _look(self) -> None:
        """Watch newly recorded processes, and restart exited members that the operator no longer holds stopped."""
        for record in self._records.read():
            member = (record.kind, record.member)
            if member in self._starting:
                continue
            if self._watched.get(member) != record:
                self._take_up(member, record)
            elif member in self._ended and not self._records.is_held(*member):
                # Either `leave` failed and the restart is our job, or `join` is about to start the member.
                # In the second case `join` does so well within the delay, and `_start` finds it running.
                self._start_in(member, DELAY_S_MIN)
        self.look_count += 1

    def _take_up(self, member: Member, record: ProcessRecord) -> None:
        self._watched[member] = record
        self._ended.discard(member)
        self._delay(member).on_started(time.monotonic())
        is_there = self._watch.watch(record.identity.pid, partial(self._on_end, member, record))
        # The process id may have been reused before the watch was set up.
        if not is_there or not record.is_alive:
            self._on_end(member, record, ProcessEnd(record.identity.pid, "process ended", None))

    def _delay(self, member: Member) -> RestartDelay:
        return self._delays.setdefault(member, RestartDelay())

    def _on_end(self, member: Member, record: ProcessRecord, end: ProcessEnd) -> None:
        if self._watched.get(member) != record or member in self._ended or self._stopping.is_set():
            return
        self._ended.add(member)
        data = {"member": record.name, "pid": end.pid, "reason": end.reason}
        if self._records.is_held(*member):
            self._report("member_ended", {**data, "text": f"{record.name} exited at the operator's request"})
            return
        if self._was_planned(record):
            self._report("member_ended", {**data, "text": f"{record.name} has stopped as planned, and starts again"})
            self._start_in(member, 0)
            return
        delay = self._delay(member)
        delay_s = delay.on_ended(time.monotonic())
        self._report("member_ended", {**data, "restart_in_s": delay_s})
        if delay.soon_ends >= SOON_ENDS_MAX:
            self._report("member_keeps_ending", {"member": record.name, "times": delay.soon_ends, "log": record.log})
        self._start_in(member, delay_s)

    def _was_planned(self, record: ProcessRecord) -> bool:
        """Return whether the process has left a new mark of a planned stop. Each mark counts only once.

        Otherwise a process that exits before it has removed the mark of its predecessor would be restarted at once.
        """
        if record.kind == "proxy":
            return False
        member = (MemberId.server if record.kind == "server" else MemberId.witness)(record.member)
        try:
            stamp = self._paths.maintenance_mark(member).stat().st_mtime_ns
        except OSError:
            return False
        former, self._marks[member] = self._marks.get(member), stamp
        return stamp != former

    def _start_in(self, member: Member, delay_s: float) -> None:
        self._starting[member] = asyncio.get_running_loop().call_later(delay_s, self._start, member)

    def _start(self, member: Member) -> None:
        del self._starting[member]
        if self._stopping.is_set() or self._records.is_held(*member) or not self._is_down(member):
            return
        kind, number = member
        command = proxy_command(self._config) if kind == "proxy" else self._command_of(kind, number, self._config.path)
        try:
            require_present(self._paths)
            publish = self._publish.get(member, "")
            record = start_member(self._paths, self._network, kind, number, command, publish, is_restart=True)
        except (ControlError, OSError) as error:
            self._report("member_start_failed", {"member": f"{kind} {number}", "reason": str(error)})
            self._start_in(member, self._delay(member).on_ended(time.monotonic()))
            return
        self._report("member_started", {"member": record.name, "pid": record.identity.pid})
        self._take_up(member, record)

    def _is_down(self, member: Member) -> bool:
        """Return false if a command has removed the member, or has started it. The next `_look` will then watch it."""
        return any((record.kind, record.member) == member and not record.is_alive for record in self._records.read())


# -- the process; its events go to its event file, its log and the alarm command -------------------------------

SUPERVISOR = -1
"""The value of `server` in the supervisor's events, since the supervisor is not a server."""
RENEWAL_INTERVAL_S: Final = 24 * 3600.0
"""A daily check is enough, because a certificate is due for renewal a month before it expires."""


@contextlib.asynccontextmanager
async def supervisor_events(config: Config) -> AsyncIterator[Report]:
    """Yield a function that records the supervisor's events. Close the event file when the block ends."""
    log = EventLog(SUPERVISOR, lambda: time.time_ns() // 1000, EventFile(CellPaths.of(config).supervisor_event_file))
    hook = AlarmHook(config.alarm, config.cell.name, log)

    def report(kind: str, data: Mapping[str, Any]) -> None:
        if kind == "member_ended":
            # The members may have reloaded the cell file, and the supervisor's alarms must go where theirs go.
            with contextlib.suppress(ConfigError, OSError):
                hook.configure(load(config.path).alarm)
        log.record(kind, **data)
        words = ", ".join(f"{key} {value}" for key, value in data.items())
        # Ignore write errors: a full disk must not stop the supervisor from restarting members.
        with contextlib.suppress(OSError):
            print(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {kind}: {words}", flush=True)

    try:
        yield report
    finally:
        await hook.close()
        log.close()


async def keep(config: Config) -> int:
    """Supervise the members of `config` and renew their certificates until a signal arrives. Return the exit code."""
    require_present(CellPaths.of(config))
    async with supervisor_events(config) as report:
        supervisor = Supervisor(config, network_of(config), report)
        for number in (signal.SIGINT, *end_signals()):
            asyncio.get_running_loop().add_signal_handler(number, supervisor.stop)
        renewing = asyncio.create_task(keep_renewed(config, report))
        collecting = asyncio.create_task(keep_collected(config))
        try:
            await supervisor.run()
        finally:
            renewing.cancel()
            collecting.cancel()
    return 0


async def keep_collected(config: Config) -> None:
    """Collect the log that `spare logs` shows. On hosts, the unit `spare-logs@` does that."""
    collected = CollectedFile(CellPaths.of(config).log_directory)
    while True:
        await asyncio.sleep(POLL_S)
        await asyncio.to_thread(collected.collect)


# -- renewal of certificates; on hosts, a timer runs `spare keys renew` --------------------------------------


async def keep_renewed(config: Config, report: Report) -> None:
    """Renew the certificates that are due, now and then once a day.

    Members use a new certificate for their next connection, without a restart.

    Args:
        config: complete configuration of the cell.
        report: receives the events `certificates_renewed` and `renewal_failed`.
    """
    while True:
        try:
            renewed = await asyncio.to_thread(_renew, config)
        except (KeysError, ProcessError) as error:
            report("renewal_failed", {"reason": str(error)})
        else:
            if renewed:
                report("certificates_renewed", {"members": ", ".join(renewed)})
        await asyncio.sleep(RENEWAL_INTERVAL_S)


def _renew(config: Config) -> Sequence[str]:
    from replica_manager.admin.pki.cell_keys import ensure_keys  # slow, so it precedes the check

    require_present(CellPaths.of(config))
    return ensure_keys(config, CellPaths.of(config).keys)
