"""Starts and stops the daemons beside a kept server, which share its life, its clock and its runs (J8)."""

from functools import partial

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.adapters.daemons.group import Group
from exec_wrapper.adapters.daemons.kept import KeptDaemon
from exec_wrapper.adapters.daemons.parking import is_cron
from exec_wrapper.adapters.daemons.rules import Life
from exec_wrapper.adapters.daemons.runs import Daemons
from exec_wrapper.adapters.supervisor import NEVER
from exec_wrapper.protocol.description import Process

_RUNNING = "running"
"""Takes the place of a history, because the server's history covers its daemons."""


class Companions:
    """The daemons in one life of the server. All times are on its clock."""

    def __init__(self, specs: list[Process], daemons: Daemons, server: KeptDaemon) -> None:
        self._specs = {spec.name: spec for spec in specs}
        self._daemons = daemons
        self._server = server
        self._lives = daemons.companion_lives = {name: Life() for name in self._specs}
        self._groups: dict[str, Group] = {}
        self._killed_at_us: dict[str, int] = {}
        """The end of the grace period, for each that has got its stop signal."""

    @property
    def due_us(self) -> int:
        """When the next one must be started or killed."""
        starts_us = (life.not_before_us for life in self._lives.values() if not life.history)
        return min([*starts_us, *self._killed_at_us.values()], default=NEVER)

    @property
    def has_failed(self) -> bool:
        """Whether the last end of one may have cost a job."""
        return any(life.failure for life in self._lives.values())

    def startable(self) -> list[str]:
        """Return those that are not running, and whose pause has ended."""
        time_us = self._server.time_us
        return [name for name, life in self._lives.items() if not life.history and rules.is_due(life, time_us)]

    def start(self) -> None:
        """Start all that are `startable`. They are held until the server's next step. Raises `JobFailed`."""
        for name in self.startable():
            spec = self._specs[name]
            self._groups[name] = self._server.add(Group(spec), partial(self._daemons.spawn, [spec]))
            self._lives[name] = rules.begun(self._lives[name], self._server.time_us)._replace(history=_RUNNING)

    def signal_stop(self) -> bool:
        """Have all stop, except cron, which stops with the server. None starts within the next seconds.

        Return whether a process has got the signal for the first time.
        """
        time_us, is_new = self._server.time_us, False
        for name, life in self._lives.items():
            group = self._groups.get(name)
            if group and is_cron(group.programs):
                continue
            self._lives[name] = rules.before_restart(life, time_us)
            if group:
                self._killed_at_us.setdefault(name, time_us + group.grace_s * rules.SECOND_US)
                is_new |= group.signal_stop()
        return is_new

    @property
    def are_stopping(self) -> bool:
        """Whether one still runs after its stop signal."""
        return bool(self._killed_at_us)

    def reap(self) -> None:
        """Note which have ended, and kill what they have left behind. The server must be frozen."""
        time_us = self._server.time_us
        for name, group in list(self._groups.items()):
            life = self._lives[name] = rules.recovered(self._lives[name], time_us)
            status = group.first.poll()
            is_late = time_us >= self._killed_at_us.get(name, NEVER)
            failure = group.failure(status, status is None or group.is_working, life.is_stopping, is_late)
            if failure is None:
                continue
            loss = self._server.remove(self._groups.pop(name))
            self._killed_at_us.pop(name, None)
            self._lives[name] = self._daemons.ended(name, life, time_us, failure or loss)
