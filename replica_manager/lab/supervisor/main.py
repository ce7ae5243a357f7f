"""Entry point of the supervisor process. Its events go to its event file, its log and the alarm command."""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final

from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.network.cell_network import network_of
from replica_manager.lab.supervisor.supervisor import Supervisor
from replica_manager.records.events.alarm_hook import AlarmHook
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.system.event_loop import Report
from replica_manager.system.signals import end_signals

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
            # The member restarts with the edited cell file, and the supervisor's alarms must go where the member's go.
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
    async with supervisor_events(config) as report:
        supervisor = Supervisor(config, network_of(config), report)
        for number in (signal.SIGINT, *end_signals()):
            asyncio.get_running_loop().add_signal_handler(number, supervisor.stop)
        renewing = asyncio.create_task(keep_renewed(config, report))
        try:
            await supervisor.run()
        finally:
            renewing.cancel()
    return 0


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
        except KeysError as error:
            report("renewal_failed", {"reason": str(error)})
        else:
            if renewed:
                report("certificates_renewed", {"members": ", ".join(renewed)})
        await asyncio.sleep(RENEWAL_INTERVAL_S)


def _renew(config: Config) -> Sequence[str]:
    from replica_manager.lab.up import issue_keys

    return issue_keys(config, CellPaths.of(config).keys)
