"""The keeper as a process.  Its events: a file of its own, a line each in its log, and alarms."""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator, Mapping
from typing import Any

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.network.cell_network import network_of
from replica_manager.lab.supervisor.key_renewal import keep_renewed
from replica_manager.lab.supervisor.supervisor import Report, Supervisor
from replica_manager.records.events.alarm_hook import AlarmHook
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.system.signals import end_signals

SUPERVISOR = -1
"""Stands where an event names its server: the keeper is none."""


@contextlib.asynccontextmanager
async def supervisor_events(config: Config) -> AsyncIterator[Report]:
    """Give what records the keeper's events until the end of the block."""
    log = EventLog(SUPERVISOR, lambda: time.time_ns() // 1000, EventFile(CellPaths.of(config).supervisor_event_file))
    hook = AlarmHook(config.alarm, config.cell.name, log) if config.alarm.command else None

    def report(kind: str, data: Mapping[str, Any]) -> None:
        log.record(kind, **data)
        words = ", ".join(f"{key} {value}" for key, value in data.items())
        # A full disk must not keep the keeper from what it reports about: a member would never be started again.
        with contextlib.suppress(OSError):
            print(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {kind}: {words}", flush=True)

    try:
        yield report
    finally:
        if hook is not None:
            await hook.close()
        log.close()


async def keep(config: Config) -> int:
    """Keep the members of `config` running and their certificates good, until a signal ends it.

    Returns the exit code.
    """
    async with supervisor_events(config) as report:
        keeper = Supervisor(config, network_of(config), report)
        for number in (signal.SIGINT, *end_signals()):
            asyncio.get_running_loop().add_signal_handler(number, keeper.stop)
        renewing = asyncio.create_task(keep_renewed(config, report))
        try:
            await keeper.run()
        finally:
            renewing.cancel()
    return 0
