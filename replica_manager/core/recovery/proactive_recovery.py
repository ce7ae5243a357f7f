"""Decides when a proactive recovery begins, and performs this server's steps in it.

1. After `RecoveryBegun`, the servers boot their fresh domains in turn and announce them (`repair`).
2. The lowest live server proposes the `RecoveryPoint`. Every fresh domain loads that snapshot (`repair`).
3. A server whose fresh domain is loaded proposes `Switch`, unless another server is still retiring its old domain.
4. When the new active domain has processed everything before the `Switch`, the server retires the old one.

Every tick derives the next step from the cell state. A fault, crash or restart may therefore interrupt any step, and
the remaining servers continue from there.

Source: SPARE §4.5.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from replica_manager.core.cell.effects import RecoveryBegan, RecoveryEnded
from replica_manager.core.cell.entries import (
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    Stopped,
    Switch,
    encode_entry,
)
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT, Recovery, Renewal
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import RECOVERY
from replica_manager.core.cell.transitions.recovery import awaits_snapshot
from replica_manager.core.cell.transitions.rollout import may_recover
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

ORDER_AGAIN_MS = 2_000
"""An entry that had no effect is proposed again after this time: it may have been lost, or ignored as stale."""
FOLLOW_UPS_MAX = 5
"""An incomplete recovery is repeated early at most this many times in a row; then the normal schedule applies."""
NEXT_FACTOR = 2
"""A step may take this multiple of the slowest step so far, since all servers load the same snapshot."""
FOLLOW_UP_MS = 2_000
"""Delay before the first early repetition; it doubles for each further one."""
PREPARE_MS_MAX = 60_000
"""How long a `Switch` waits for the service's daemons to stop."""


@dataclass(frozen=True, slots=True)
class RecoverySettings:
    """The schedule and the timeout of proactive recovery."""

    updates: int = 0
    """`U_recovery`: a recovery begins after this many stable updates; 0 disables this trigger."""
    interval_ms: int = 0
    """Time from the end of one recovery to the start of the next; 0 disables this trigger."""
    resilient_every: int = 10
    """Every n-th complete recovery is resilient: it also compares the state of active replicas."""
    timeout_ms: int = 600_000
    """Time without progress after which a recovery continues without the servers that delay it."""
    proving_votes: int = 100
    """Number of stable votes that an active domain on a new image must cast before the image is accepted."""


class ProactiveRecovery:
    """One server's part in the proactive recoveries of its cell."""

    def __init__(
        self, server: int, settings: RecoverySettings, cell: CellState, feeds: Mapping[DomainId, Feed], now_ms: int
    ) -> None:
        """The first interval starts at `now_ms`."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._feeds = feeds
        self._rested_since_ms = now_ms
        self._earlier_ms = 0
        """The part of the first interval that had passed before this process started."""
        self._updates = 0
        self._ordered: tuple[object, ...] = ()
        self._ordered_ms = 0
        self._seen: tuple[object, ...] = ()
        self._seen_ms = now_ms
        self._longest_ms = 0
        """The longest time between two steps of this recovery."""
        self.prepares_switches = False
        """Whether the service asks for `RESTART_JOB` before a domain is replaced (Z5). The shell sets this."""
        self.unprepared: DomainId | None = None
        """The fresh domain whose `Switch` waits for that job. The shell orders it, and then sets `prepared`."""
        self.prepared: DomainId | None = None
        self.awaits_restart = False
        """Whether a kept server must first be restarted for a domain that lacks it, however long that takes (J3)."""
        self._unprepared_ms = 0
        self.rebuild_period_ms = 0
        """A resilient recovery costs about as much as a rebuild of the clean disks, so it is no more frequent (D12)."""
        self._has_missed_server = True
        """Whether a server, perhaps this one, has been away since the last recovery began. It may be mended."""
        self.last: dict[str, object] | None = None
        """The result of the latest recovery; None if none has ended since this process started."""
        self.asked: dict[int, int | None] = {}
        """Operator commands received here: token → number of the recovery; 0: refused; None: not delivered yet."""

    def reconfigure(self, settings: RecoverySettings) -> None:
        """Use another schedule. The time and the updates since the last recovery count towards it."""
        self._settings = settings

    def backdate(self, rested_ms: int) -> None:
        """Let the first interval start this much earlier."""
        self._earlier_ms = rested_ms

    @property
    def is_unhurried(self) -> bool:
        """Whether a recovery or roll-out step is in progress that replaces no missing or suspected replica."""
        cell = self._cell
        sound = sum(not record.suspicion for role in (Role.ACTIVE, Role.PASSIVE) for record in cell.domains_in(role))
        is_whole = cell.has_all_roles and sound >= cell.mode.server_count * len(cell.mode.first_roles)
        return cell.recoveries.current is not None and is_whole

    @property
    def _has_all_servers(self) -> bool:
        return len(self._cell.live_servers) == self._cell.mode.server_count

    # -- events ------------------------------------------------------------------------------------------------

    def on_update(self) -> None:
        """Count a stable request that has an update."""
        self._updates += 1

    def on_began(self, effect: RecoveryBegan, output: CoreOutput) -> None:
        """Report the start of a recovery or of a roll-out step."""
        if effect.token in self.asked:
            self.asked[effect.token] = effect.number
        data = {"number": effect.number, "recovery": effect.kind, "token": effect.token}
        if effect.image:
            output.events.append(NamedEvent("roll_out_step_began", {**data, "image": effect.image}))
        else:
            self._has_missed_server = not self._has_all_servers
            output.events.append(NamedEvent("recovery_began", data))

    def on_refused(self, token: int) -> None:
        """Record that a command was refused because another recovery is in progress."""
        if token in self.asked:
            self.asked[token] = 0

    def on_ended(self, effect: RecoveryEnded, now_ms: int, output: CoreOutput) -> None:
        """Report the end of a recovery or of a roll-out step. Only a recovery resets the schedule."""
        data = {
            "number": effect.number,
            "recovery": effect.kind,
            "token": effect.token,
            "renewed": list(effect.renewed),
            "given_up": {str(server): reason for server, reason in effect.given_up},
        }
        if effect.image:
            kind = "roll_out_step_failed" if effect.given_up else "roll_out_step_complete"
            output.events.append(NamedEvent(kind, {**data, "image": effect.image, "place": effect.place}))
            return
        self._rested_since_ms = now_ms
        self._updates = 0
        self.last = data
        output.events.append(NamedEvent("recovery_incomplete" if effect.given_up else "recovery_complete", data))

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Propose the next step, if any. Called only while this server is serving."""
        self._has_missed_server |= not self._has_all_servers
        current = self._cell.recoveries.current
        is_lowest = self._server == min(self._cell.live_servers, default=-1)
        if current is None:
            self.unprepared = None
            if is_lowest:
                self._maybe_begin(now_ms, output)
            return
        self._note_steps(current, now_ms)
        if is_lowest:
            self._maybe_order_point(current, now_ms, output)
            self._maybe_abort(current, now_ms, output)
        renewal = current.of_server(self._server)
        if renewal is not None:
            self._maybe_switch(current, renewal, now_ms, output)
            self._maybe_retire_old(renewal, now_ms, output)

    def order(self, kind: str, token: int, output: CoreOutput) -> None:
        """Propose a recovery. If `token` is a key of `asked`, the result is stored there."""
        output.proposals.append(encode_entry(RecoveryBegun(kind, self._cell.recoveries.begun_count + 1, token)))

    def is_due(self, now_ms: int) -> bool:
        """Whether the next recovery should begin as soon as nothing, such as a roll-out, blocks it."""
        settings, debt = self._settings, self._cell.recoveries.debt
        rested_ms = now_ms - self._rested_since_ms
        # The last `debt` recoveries were incomplete, so repeat early, with exponential backoff. Without one of the
        # servers, the repetition would be incomplete too.
        if debt and self._has_all_servers:
            has_paused = rested_ms >= FOLLOW_UP_MS << (debt - 1)
            if debt <= FOLLOW_UPS_MAX or (self._has_missed_server and has_paused):
                return has_paused
        return 0 < settings.updates <= self._updates or 0 < settings.interval_ms <= rested_ms + self._earlier_ms

    def _maybe_begin(self, now_ms: int, output: CoreOutput) -> None:
        recoveries, settings = self._cell.recoveries, self._settings
        may_begin = self._cell.restarting is None and may_recover(self._cell)
        if may_begin and self.is_due(now_ms) and self._may_order(("begin", recoveries.begun_count), now_ms):
            affordable = self.rebuild_period_ms // settings.interval_ms if settings.interval_ms else 0
            is_turn = recoveries.since_resilient + 1 >= max(settings.resilient_every, affordable)
            is_resilient = recoveries.debt > 0 or is_turn
            self.order(RESILIENT if is_resilient else LIGHTWEIGHT, 0, output)

    def _maybe_order_point(self, current: Recovery, now_ms: int, output: CoreOutput) -> None:
        point = self._cell.state_point
        if not awaits_snapshot(self._cell) or (point is not None and not point.is_preemptible):
            return
        if self._may_order(("point", current.number), now_ms):
            output.proposals.append(encode_entry(RecoveryPoint(RECOVERY, self._cell.sequence, current.number)))

    def _note_steps(self, current: Recovery, now_ms: int) -> None:
        """Note when the recovery last made progress, and the longest time that a step has taken."""
        renewals = [(one.server, one.fresh, one.boots, one.is_filled, one.successor) for one in current.renewals]
        seen = (current.number, current.point, *renewals)
        if seen != self._seen:
            is_same_recovery = self._seen[:1] == seen[:1]
            self._longest_ms = max(self._longest_ms, now_ms - self._seen_ms) if is_same_recovery else 0
            self._seen, self._seen_ms = seen, now_ms

    def _maybe_abort(self, current: Recovery, now_ms: int, output: CoreOutput) -> None:
        """Continue without the servers that delay the recovery, if it has stopped making progress.

        The transfer of a snapshot produces no entries, and its duration depends on the size of the state. Each server
        monitors its own transfer (`repair`). The timeout here resumes when the first server has finished, which shows
        how long a transfer takes.
        """
        filled = [renewal.is_filled for renewal in current.renewals]
        if all(filled) or (current.point and not current.renewed and not any(filled)):
            return
        quiet_ms = now_ms - self._seen_ms
        is_stuck = quiet_ms >= max(self._settings.timeout_ms, NEXT_FACTOR * self._longest_ms)
        if is_stuck and self._may_order(("abort", current.number), now_ms):
            reason = f"no progress for {quiet_ms // 1000} s"
            output.proposals.append(encode_entry(RecoveryAborted(current.number, reason)))

    def _maybe_switch(self, current: Recovery, renewal: Renewal, now_ms: int, output: CoreOutput) -> None:
        if not renewal.is_filled or renewal.switched_at or any(one.is_leaving for one in current.renewals):
            self.unprepared = self.prepared = None  # The daemons start again while another server switches.
            return
        if self.prepares_switches and self.prepared != renewal.fresh:
            if self.unprepared != renewal.fresh:
                self.unprepared, self._unprepared_ms = DomainId(renewal.fresh), now_ms
            if self.awaits_restart or now_ms - self._unprepared_ms < PREPARE_MS_MAX:
                return
            self.prepared = self.unprepared
        if self._may_order(("switch", renewal.fresh, self._cell.roles_changed_at), now_ms):
            output.proposals.append(encode_entry(Switch(renewal.fresh, self._cell.sequence)))

    def _maybe_retire_old(self, renewal: Renewal, now_ms: int, output: CoreOutput) -> None:
        """Retire the old active domain once its successor has processed every entry before the `Switch`.

        Until then, an open request may still need the old domain's vote.
        """
        successor = self._feeds.get(DomainId(renewal.successor))
        if not renewal.is_leaving or successor is None or successor.power is Power.GONE:
            return
        if successor.confirmed >= renewal.switched_at - 1:
            # Do not reword: `benchmarks.recovery.phases` matches the prefix "replaced by ".
            retired, reason = renewal.old, f"replaced by {renewal.successor}"
        elif now_ms - self._seen_ms >= self._settings.timeout_ms:
            # Keep the old domain and retire the successor. Otherwise this recovery would never end, and a cell that
            # repairs only in recoveries could never repair again.
            retired, reason = renewal.successor, f"it did not catch up to take over from {renewal.old}"
        else:
            return
        if self._may_order(("retire", retired), now_ms):
            output.proposals.append(encode_entry(Stopped(retired, reason, self._cell.sequence)))

    def _may_order(self, what: tuple[object, ...], now_ms: int) -> bool:
        """Whether `what` differs from the last proposal, or that proposal is old enough to be repeated."""
        if what == self._ordered and now_ms - self._ordered_ms < ORDER_AGAIN_MS:
            return False
        self._ordered, self._ordered_ms = what, now_ms
        return True
