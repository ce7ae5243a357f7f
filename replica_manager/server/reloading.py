"""Applies an edited cell file to a running member: all of it, or nothing.

A member thus always runs with one version of the file, which has passed the checks that involve several keys.
"""

import asyncio
import contextlib
from collections.abc import Callable

from agreement.identifiers import MemberId
from replica_manager.config.applied import store_applied_by
from replica_manager.config.changes import changed_keys, restart_keys
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_results import Reloaded
from replica_manager.records.events.alarm_hook import AlarmHook
from replica_manager.records.events.log import EventLog
from replica_manager.system.event_loop import start_task


class Reloader:
    """One per process. It outlives the runs of a member that rejoins, and each run starts with `config`."""

    def __init__(self, config: Config, own: MemberId, record: Callable[..., None]) -> None:
        """`record` logs an event in the current run."""
        self.config, self._own, self._record = config, own, record
        self._followers: list[Callable[[Config], None]] = []
        self._lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    def follow(self, apply: Callable[[Config], None], stack: contextlib.AsyncExitStack) -> None:
        """Call `apply` now, and after each reload until `stack` closes."""
        apply(self.config)
        self._followers.append(apply)
        stack.callback(self._followers.remove, apply)

    def deliver_alarms(self, events: EventLog, stack: contextlib.AsyncExitStack) -> None:
        """Run the alarm command for the alarms in `events`, from when the file has one until `stack` closes."""
        hooks: list[AlarmHook] = []

        def apply(config: Config) -> None:
            if hooks:
                hooks[0].configure(config.alarm)
            elif config.alarm.command:
                hooks.append(AlarmHook(config.alarm, config.cell.name, events))

        async def close() -> None:
            for hook in hooks:
                await hook.close()

        stack.push_async_callback(close)
        self.follow(apply, stack)

    def on_signal(self) -> None:
        """Reload in the background. The outcome is only in the event log."""

        async def reload() -> None:
            with contextlib.suppress(RequestRefused):
                await self.reload()

        start_task(reload(), self._tasks)

    async def reload(self, dry_run: bool = False) -> Reloaded:
        """Read the file and apply it; with `dry_run`, only compare it. This is a control socket handler.

        Raises:
            RequestRefused: the file is invalid, or a changed key needs a restart. The settings stay as they are.
        """
        async with self._lock:
            try:
                wanted = await asyncio.to_thread(load, self.config.path)
            except ConfigError as error:
                raise self._refusal(str(error), "run `spare cell check`", is_logged=not dry_run) from error
            changed, fixed = (compare(self.config, wanted, self._own) for compare in (changed_keys, restart_keys))
            if fixed and not dry_run:
                raise self._refusal(f"only a restart applies {', '.join(fixed)}", "run `spare deploy`", is_logged=True)
            if not dry_run:
                self.config = wanted
                with contextlib.suppress(OSError):
                    store_applied_by(wanted, "server" if self._own.is_server else "witness", self._own.number)
                for apply in self._followers:
                    apply(wanted)
                self._record("settings_reloaded", settings=changed)
        return {"changed": changed, "needs_restart": fixed}

    def _refusal(self, reason: str, hint: str, *, is_logged: bool) -> RequestRefused:
        if is_logged:
            self._record("reload_refused", reason=reason)
        return RequestRefused("refused", f"the former settings stay: {reason}", hint)
