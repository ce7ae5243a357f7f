"""Compares the states of the replicas for a scrub, and has a replica replaced that differs or reports damage.

    Stage     Donors                 Next
    --------  ---------------------  ---------------------------------------------------------------------------
    passive   the passive replicas   `all` if they differ, or if clients would hardly notice; otherwise the end
    all       all replicas           the end

Only a comparison of all replicas, which an operator's checkpoint is too, can blame one. A blamed replica is merely
suspected, so it stays until a repair has put a voted copy in its place.

See docs/internals/rules.md, D4: a scrub replaces a damaged replica, and never guesses.
"""

from collections.abc import Callable, Mapping

from replica_manager.core.cell.copies import copies, is_damaged
from replica_manager.core.cell.effects import RecoveryEnded, StateCompared
from replica_manager.core.cell.entries import CellEntry, PointClosed, RecoveryPoint, Suspected
from replica_manager.core.cell.recoveries import RESILIENT
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import SCRUB
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.voting.image_rule import outvoted
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import DISK_DAMAGED, STATE_OUTVOTED
from replica_manager.protocol.roles import Role
from replica_manager.protocol.scrubs import Comparison, Ending, groups_text

ORDER_AGAIN_MS = 2_000
"""An entry that has had no effect within this time may be lost."""
LIMIT_MS = 12 * 3_600_000
"""A faulty donor could otherwise prolong a comparison for ever, by sending a part now and then."""
ACTIVE_LEFT_OUT = "the active replicas were not compared, because clients would wait longer than scrub_pause_ms"
SQL_LEFT_OUT = "the active replicas were not compared, because a snapshot could interrupt a large SQL commit"
_SQL_READS = b"POST /sql/read "
"""Marks a database for SQL clients. However small it is, a snapshot during a large commit repeats that transaction."""


class Scrub:
    """One server's part in the scrubs of its cell. It implements `Scrubbing`."""

    def __init__(
        self,
        server: int,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        buffer: UpdateBuffer,
        *,
        is_serving: Callable[[], bool],
        propose: Callable[[CellEntry], None],
        emit: Callable[..., None],
    ) -> None:
        self._server, self._cell, self._feeds, self._buffer = server, cell, feeds, buffer
        self._is_serving, self._propose, self._emit = is_serving, propose, emit
        self.comparison: Comparison | None = None
        self.split = ""
        self.recovery_count = 0
        self._token = 0
        """Identifies the snapshot position that this server waits for; 0 if there is none."""
        self._now_ms = self._ordered_ms = self._repeat_ms = self._pause_ms = 0
        self._accused: dict[DomainId, str] = {}
        """The damaged local domains that the cell does not suspect yet, each with the reason."""

    def restore_split(self, split: str) -> None:
        self.split = split

    def replicas(self) -> list[DomainId]:
        return [record.domain for record in copies(self._cell) if self._is_serving() and record.domain in self._feeds]

    def damaged(self) -> Mapping[DomainId, str]:
        return {record.domain: record.suspicion for record in copies(self._cell) if is_damaged(record)}

    # -- comparing ---------------------------------------------------------------------------------------------

    def compare(self, pause_ms: int) -> None:
        cell, self._pause_ms = self._cell, pause_ms
        if not cell.mode.has_passive_replicas:
            self._end(Ending.COMPARED, f"states are not compared in mode {cell.mode.name}")
        elif not self._is_serving() or not cell.has_all_roles or any(record.suspicion for record in copies(cell)):
            self._end(Ending.BUSY, "a replica is missing or suspected")
        elif cell.state_point is not None or cell.recoveries.current is not None:
            self._end(Ending.BUSY, "a recovery or another snapshot is in progress")
        else:
            self._order(is_of_all=False)

    def _order(self, *, is_of_all: bool) -> None:
        # Negative, so that it differs from the token of every operator's command.
        self._token = -1 - self._server - self._cell.sequence * self._cell.mode.server_count
        self.comparison, self._ordered_ms = None, self._now_ms
        self._propose(RecoveryPoint(SCRUB, self._cell.sequence, self._token, int(is_of_all)))

    def _end(self, ending: Ending, text: str = "") -> None:
        self.comparison, self._token = Comparison(ending, text), 0

    def on_compared(self, effect: StateCompared, now_ms: int) -> None:
        """Act on a closed checkpoint or scrub, whichever server has asked for it."""
        if not self._is_serving():
            return  # the entry is old, or this server has no replica
        self._now_ms = now_ms
        self._judge(effect)
        if not self._token or effect.token != self._token:
            return
        if effect.missing:
            self._end(Ending.INTERRUPTED, "the comparison gave way to fault handling, or to waiting updates")
        elif effect.is_of_all:
            self._end(Ending.COMPARED)
        elif not effect.is_equal or self.split or not self._objection():
            self._order(is_of_all=True)
        else:
            self._end(Ending.COMPARED, self._objection())

    def _objection(self) -> str:
        """Return why the active replicas should take no snapshot, or an empty string."""
        if any(_SQL_READS in feed.read_prefixes for feed in self._feeds.values()):
            return SQL_LEFT_OUT
        is_blocking = any(feed.is_blocking for feed in self._feeds.values())
        booted = [feed for feed in self._feeds.values() if feed.role is Role.PASSIVE and feed.booted_ms is not None]
        # An active replica would not have to boot first.
        taken_ms = max((feed.snapshot_ms for feed in booted), default=self._now_ms - self._ordered_ms)
        return ACTIVE_LEFT_OUT if is_blocking and taken_ms >= self._pause_ms else ""

    def _judge(self, effect: StateCompared) -> None:
        """Count the digests, unless an unsuspected replica has given none: it might have made the vote a tie."""
        missing = filter(None, map(self._cell.table.present, effect.missing))
        if not effect.is_of_all or any(not record.suspicion for record in missing):
            return
        digests = {DomainId(name): digest for name, digest in effect.digests if name not in self.damaged()}
        losers = outvoted(self._cell, digests)
        self.split = groups_text(dict(effect.digests)) if losers is None else ""
        if self.split:
            self._emit("replicas_split", point=effect.point, groups=self.split)
        assert not losers or len(digests) - len(losers) >= self._cell.threshold, "D4: only T equal states outvote"
        for domain in losers or ():
            self._accuse(domain, STATE_OUTVOTED.format(point=effect.point))

    def on_recovered(self, effect: RecoveryEnded) -> None:
        """Count a complete recovery. A resilient one has compared all replicas."""
        if self._is_serving() and not effect.image and not effect.given_up:
            self.recovery_count += 1
            self.split = "" if effect.kind == RESILIENT else self.split

    # -- replacing ---------------------------------------------------------------------------------------------

    def on_damage(self, domain: DomainId, text: str) -> None:
        """See `Scrubbing`. This needs no vote: a domain that accuses itself is damaged, or else it lies."""
        self._accuse(domain, DISK_DAMAGED.format(text=text))

    def _accuse(self, domain: DomainId, reason: str) -> None:
        if domain in self.replicas():
            self._accused[domain] = reason
            self._emit("replica_damaged", domain=domain, reason=reason)
            self._propose(Suspected(domain, reason, self._cell.sequence))

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int) -> None:
        """End a comparison that is lost or in the way, and repeat lost entries. Called only while serving."""
        cell, point, self._now_ms = self._cell, self._cell.state_point, now_ms
        if self._token:
            is_open = point is not None and point.token == self._token
            if now_ms - self._ordered_ms >= (LIMIT_MS if is_open else ORDER_AGAIN_MS):
                self._end(Ending.INTERRUPTED, "the comparison gave way to another snapshot, or did not end in time")
        if now_ms < self._repeat_ms:
            return
        if point is not None and point.kind == SCRUB:
            is_abandoned = point.host == self._server and point.token != self._token
            if is_abandoned or cell.is_overtaken(point.point) or self._buffer.is_filling_up:
                self._repeat_ms = now_ms + ORDER_AGAIN_MS
                self._propose(PointClosed(point.point, []))
        if self._accused:
            self._repeat_accusations()

    def _repeat_accusations(self) -> None:
        for domain, reason in list(self._accused.items()):
            record = self._cell.domains.get(domain)
            if record is None or record.role is Role.RETIRED or record.suspicion:
                del self._accused[domain]
            else:
                self._repeat_ms = self._now_ms + ORDER_AGAIN_MS
                self._propose(Suspected(domain, reason, self._cell.sequence))
