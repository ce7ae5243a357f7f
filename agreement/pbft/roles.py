"""The leader's choice of passive servers. Safety never depends on it, since the active servers are an ordinary quorum.

Source: Distler, "Resource-efficient Fault and Intrusion Tolerance", §5.3.
Deviates: there is no `PANIC` message and no abort history, and a checkpoint does not need all servers. Neither a client
nor a silent passive server can therefore force the switch.
"""

from collections.abc import Iterable

from agreement.pbft.context import Context

CALM_PERIODS_TO_RESET = 10
CALM_FACTOR_MAX = 64


class Roles:
    """Names a passive set while the cell is calm."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._passive: tuple[int, ...] | None = None
        """None until the set is chosen."""
        self._late: set[int] = set()
        self._factor = 1
        self._calm_slot = self._return_slot = 0
        """The slot of the last disturbance, and the one from which servers may be passive again."""

    def on_stall(self, slot: int, late: Iterable[int]) -> None:
        """Switch: involve all servers, for twice as long as after the previous switch."""
        calm_slots = self._context.settings.calm_slots
        if self._passive:
            is_rare = slot - self._calm_slot >= CALM_PERIODS_TO_RESET * self._factor * calm_slots
            self._factor = 1 if is_rare or not self._calm_slot else min(2 * self._factor, CALM_FACTOR_MAX)
            self._late = set(late)
        self.on_disturbance(slot)

    def on_disturbance(self, slot: int) -> None:
        """Begin a new calm period, in which all servers are active."""
        self._passive, self._calm_slot = None, slot
        self._return_slot = slot + self._factor * self._context.settings.calm_slots

    def on_epoch(self) -> None:
        """Choose again, from the new membership."""
        self._passive = None

    def passive_set(self, slot: int) -> tuple[int, ...]:
        """Return the servers that the batch for this slot skips."""
        context = self._context
        if not context.membership.rules.has_passive_servers or slot < self._return_slot:
            return ()
        if self._passive is None:
            self._passive = ()
            for server in sorted(context.peers, key=self._unfitness, reverse=True):
                larger = tuple(sorted((*self._passive, server)))
                if context.membership.allows_passive(larger, context.own):
                    self._passive = larger
        return self._passive

    def _unfitness(self, server: int) -> tuple[bool, bool, bool, int]:
        context = self._context
        status, window = context.statuses.get(server), 2 * context.membership.rules.checkpoint_slots
        is_silent = status is None or context.now_ms - context.heard_ms[server] > context.settings.election_ms
        lacks_state = status is not None and status.executed_slot < context.stable_slot - window
        return is_silent, lacks_state, server in self._late, server
