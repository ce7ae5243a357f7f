"""A member's part in planned work: it announces its own, remembers it across the restart, and follows the others'.

The events that `is_about_absence` and `is_about_return` name are expected, so they raise no alarm and are no warning.
Any other event keeps its alarm and its severity. See docs/internals/rules.md, Q4: maintenance hides no fault.

A peer's *window* is the limited time from its announcement until it says that it is back.
"""

import os
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Protocol

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.maintenance import Maintenance, Windows
from replica_manager.protocol.status import Status
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.durable_files import make_mark, remove_mark

LOOK_S = 1.0
REPLACEMENT_VARIABLE = "SPARE_REPLACEMENT"
"""`spare server replace` and `spare witness replace` set this for the first start on the new host."""
_OF_A_RETURN = frozenset(("rejoining", "slots_skipped"))
"""What a member reports about itself when it comes back."""


class Run(Protocol):
    """The event log and the links of one run of a member."""

    def record(self, kind: str, /, **data: Any) -> None:
        """Log an event."""

    def linked_peers(self) -> list[MemberId]:
        """Return the connected members."""

    def post_maintenance(self, member: MemberId, message: Maintenance) -> None:
        """Send `message` to `member`."""


def is_about_absence(kind: str, data: Mapping[str, Any], members: Collection[str]) -> bool:
    """Return whether an event only says that one of these members, such as `s1`, is away."""
    if kind in ("peer_down", "peer_unreachable"):
        return data.get("member") in members
    return kind == "membership_changed" and f"s{data.get('left_server')}" in members


def is_about_return(kind: str, *, is_replacement: bool) -> bool:
    """Return whether a member that comes back from planned work logs this event in any case.

    Only a replacement is expected to have no log. After a restart, a missing log is a fault.
    """
    return kind in _OF_A_RETURN or (is_replacement and kind == "memory_lost")


class MaintenanceTracker:
    """The decisions of one process, without I/O of its own. It outlives the runs of a member that rejoins."""

    def __init__(
        self,
        own: MemberId,
        limit_ms: int,
        run: Callable[[], Run],
        clock_ms: Callable[[], int],
        *,
        stopped_ago_ms: int | None,
        is_replacement: bool,
    ) -> None:
        """`run` returns the current run. `stopped_ago_ms` is None unless the previous process stopped as planned."""
        self._own, self._run, self._clock_ms = own, run, clock_ms
        self._windows = Windows(limit_ms)
        self._is_replacement = is_replacement
        self._since_ms = clock_ms() if is_replacement else None
        """When this member's own maintenance began; None if it is not in maintenance."""
        if stopped_ago_ms is not None and stopped_ago_ms < limit_ms:
            self._since_ms = clock_ms() - stopped_ago_ms
        self._is_planned_start, self.is_stopping = self.is_own, False
        self.stopping_peers: set[MemberId] = set()
        """The members that have announced a stop on their newest link. A window also covers the way back."""

    @property
    def is_own(self) -> bool:
        """Whether this member is stopping for planned work, or is on its way back from it."""
        return self._since_ms is not None

    @property
    def members(self) -> frozenset[MemberId]:
        """All members that are in maintenance, as far as this one knows."""
        return self._windows.members | ({self._own} if self.is_own else set())

    def report(self) -> Status:
        """Return the keys of the status."""
        return Status.of(maintenance=sorted(map(str, self.members)), is_planned_start=self._is_planned_start)

    def explains(self, kind: str, data: Mapping[str, Any]) -> bool:
        """Return whether an event is an expected part of planned work."""
        if "replayed" in data:  # it may be older than this maintenance
            return False
        if self.is_own and is_about_return(kind, is_replacement=self._is_replacement):
            return True
        return bool(members := self.members) and is_about_absence(kind, data, set(map(str, members)))

    # -- this member -------------------------------------------------------------------------------------------

    def announce(self) -> None:
        """Tell the others that this member is about to stop."""
        self._since_ms, self.is_stopping = self._clock_ms(), True
        self._run().record("maintenance_began", member=str(self._own))
        self._tell(is_on=True)

    def cancel_stop(self) -> None:
        """Accept requests again, because this member stays after all."""
        self.is_stopping = False

    def end(self) -> None:
        """Tell the others that this member is not in maintenance. A stop that has outlasted its time continues."""
        if self.is_own:
            self._since_ms, self._is_replacement = None, False
            self._run().record("maintenance_ended", member=str(self._own))
        self._tell(is_on=False)

    def _tell(self, *, is_on: bool) -> None:
        for member in self._run().linked_peers():
            self._run().post_maintenance(member, Maintenance(is_on))

    # -- the others --------------------------------------------------------------------------------------------

    def on_link(self, member: MemberId) -> None:
        """Note a new link. It is normally from the process that follows the one that has announced its stop."""
        self.stopping_peers.discard(member)

    def on_message(self, member: MemberId, message: Maintenance) -> None:
        """Open or close the window of the sender. No member can speak for another."""
        self.stopping_peers = self.stopping_peers | {member} if message.is_on else self.stopping_peers - {member}
        if message.is_on and self._windows.open(member, self._clock_ms()):
            self._run().record("maintenance_began", member=str(member))
        elif not message.is_on and self._windows.close(member, self._clock_ms()):
            self._run().record("maintenance_ended", member=str(member))

    def look(self, is_back: Callable[[], bool]) -> None:
        """End what is finished or overdue. Call this every `LOOK_S`. `is_back`: whether this member serves again."""
        now_ms, limit_ms = self._clock_ms(), self._windows.limit_ms
        for member in self._windows.close_overdue(now_ms):
            self._run().record("maintenance_overdue", member=str(member))
        if self._since_ms is None or now_ms - self._since_ms >= limit_ms or (not self.is_stopping and is_back()):
            self.end()


class MaintenanceState(MaintenanceTracker):
    """The tracker of a real process, with the file that marks a planned stop."""

    def __init__(self, config: Config, own: MemberId, run: Callable[[], Run]) -> None:
        """Take the mark of a planned stop, so that a crash of this process makes the next start an unplanned one."""
        self._mark, stopped_ago_ms = CellPaths.of(config).maintenance_mark(own), None
        with suppress(OSError):  # without a mark, the start counts as unplanned
            age_ms = int(1000 * abs(time.time() - self._mark.stat().st_mtime))
            remove_mark(self._mark)
            stopped_ago_ms = age_ms
        limit_ms, is_replacement = config.timeouts.maintenance_ms, bool(os.environ.pop(REPLACEMENT_VARIABLE, ""))
        super().__init__(own, limit_ms, run, monotonic_ms, stopped_ago_ms=stopped_ago_ms, is_replacement=is_replacement)

    def configure(self, config: Config) -> None:
        """Apply a reloaded cell file, also to the open windows."""
        self._windows.limit_ms = config.timeouts.maintenance_ms

    def leave_mark(self) -> None:
        """Let the next process know that the stop was planned. Call this only after a clean shutdown."""
        if self.is_own:
            with suppress(OSError):  # the next start then raises the alarms of an unplanned one
                make_mark(self._mark)
