"""The feed of a domain under best-effort determinism, where an executed request may have to be undone.

An answer is *tentative* until its request has a result on this server. If the domain's update is the settled one, the
answer is confirmed. Otherwise the domain rewinds to that request, its later answers are discarded, and it applies the
settled update like a passive replica.

Invariant: everything up to `confirmed` equals the settled history. Only that part is synced, sent as a snapshot,
read by unordered reads, or extended by updates.

Source: docs/internals/rules.md, L14, rule 4.
"""

from collections import deque
from dataclasses import dataclass

from exec_wrapper.protocol.wire import Executed, Rewind, SyncBefore, ToWrapper
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import WRONG_REWIND, WRONG_SYNC
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role

TENTATIVE_MAX = 4
"""Unconfirmed requests per domain: enough to hide the ordering of a `Settle`, few enough that a rewind wastes little
work. This also bounds the memory for a domain's answers. Each further lane adds one.
"""


@dataclass(slots=True)
class Tentative:
    """An answer that is not confirmed."""

    answer: Executed
    digest: bytes = b""
    """Its vote; empty until every earlier request is confirmed."""


class TentativeFeed(Feed):
    """A feed that also tracks which answers are unconfirmed, and which the domain must undo."""

    def __init__(self, domain: DomainId, role: Role, settings: FeedSettings, first_refresh_updates: int) -> None:
        super().__init__(domain, role, settings, first_refresh_updates)
        self.tentative: deque[Tentative] = deque()
        self._is_rewind_sent = False
        self._syncing_before = 0
        self._rejected = 0
        """The last request whose update the domain has to apply, because its own was different."""

    # -- reports from the domain -------------------------------------------------------------------------------

    def on_linked(self, cursor: int, delivered: int | None) -> None:
        """See `Feed`. The first frame is a sync, so that a wrapper that cannot rewind fails before it executes."""
        super().on_linked(cursor, delivered)
        self.is_sync_due = self.is_filled

    def on_answer(self, answer: Executed) -> None:
        """Record a tentative answer. It is discarded if a rewind is pending.

        Raises:
            FeedMisuse: it does not answer the oldest outstanding request.
        """
        self.on_executed(answer.sequence, has_update=False)
        if not self.rewinding_to:
            self.tentative.append(Tentative(answer))
            self._note_confirmed()

    def on_rewound(self, cursor: int) -> None:
        if not self._is_rewind_sent or cursor != self.rewinding_to or self.executing:
            raise FeedMisuse(WRONG_REWIND.format(cursor=cursor))
        self.rewinding_to, self._is_rewind_sent = 0, False
        self._note_confirmed()

    def on_synced(self, cursor: int) -> None:
        """See `Feed`. The cursor must be exactly the requested one."""
        if not self.is_syncing or cursor != self._syncing_before:
            raise FeedMisuse(
                WRONG_SYNC.format(cursor=cursor, expected=self._syncing_before if self.is_syncing else "nothing")
            )
        self.is_syncing = False
        self.is_state_durable = self.is_filled
        self.synced_cursor = max(self.synced_cursor, cursor)

    def on_gone(self) -> None:
        super().on_gone()
        self.tentative.clear()

    # -- what the cell has settled -----------------------------------------------------------------------------

    def confirm(self) -> None:
        """Confirm the oldest tentative answer, whose update is the settled one."""
        self._has_unsynced |= bool(self.tentative.popleft().answer.update)
        self._note_confirmed()

    def reject(self) -> None:
        """Rewind to the oldest tentative answer, whose update differs from the settled one."""
        self._rejected = self.rewinding_to = self.cursor = self.tentative[0].answer.sequence
        self.tentative.clear()
        self._note_confirmed()

    def _note_confirmed(self) -> None:
        if self.rewinding_to:
            self.confirmed = self.rewinding_to - 1
        elif self.tentative:
            self.confirmed = self.tentative[0].answer.sequence - 1
        else:
            super()._note_confirmed()

    @property
    def _is_unconfirmed(self) -> bool:
        return bool(self.executing or self.tentative or self.rewinding_to)

    # -- what must be retained ---------------------------------------------------------------------------------

    @property
    def is_replaying(self) -> bool:
        """Always False: after a restart, the updates come from the log."""
        return False

    @property
    def executes_from(self) -> int | None:
        """See `is_replaying` and `_must_execute`."""
        remembers = self.remembers_from and self.role is Role.ACTIVE
        return max(self.remembers_from, self.confirmed + 1) if remembers else None

    @property
    def _is_fed_updates_alone(self) -> bool:
        return self.role is Role.PASSIVE and not self._is_unconfirmed

    def _needs_cpu(self, buffer: UpdateBuffer) -> bool:
        return self._is_unconfirmed or super()._needs_cpu(buffer)

    # -- what to send next -------------------------------------------------------------------------------------

    def _step(self, requests: RequestLog, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        if self.rewinding_to:
            if not self._is_rewind_sent:
                self._is_rewind_sent = True
                self.previous = self.rewinding_to - 1
                out.append(Rewind(self.rewinding_to))
            return False
        is_behind = self.cursor <= buffer.prefix and not self._must_execute(requests)
        needs_settled_state = is_behind or (bool(self.points) and self.points[0] <= self.cursor)
        if self._is_unconfirmed and (needs_settled_state or self.role is not Role.ACTIVE):
            return False
        return super()._step(requests, buffer, out)

    def _must_execute(self, requests: RequestLog) -> bool:
        record = requests.get(self.cursor) if self.remembers_from else None
        return record is not None and self._remembers(record)

    def _remembers(self, record: RequestRecord) -> bool:
        """Whether a kept server must see a request that the other domains have decided, or it would be lost (J1)."""
        is_new = 0 < self.remembers_from <= record.sequence and record.sequence > self._rejected
        return is_new and record.failure is not Outcome.VOID

    def _execute(self, record: RequestRecord, out: list[ToWrapper]) -> bool:
        # A result above the stable prefix came from the log; its update follows when the prefix reaches it.
        if record.is_complete and not self._remembers(record):
            return False
        if len(self.executing) + len(self.tentative) >= TENTATIVE_MAX + self.lanes - 1:
            return False
        return super()._execute(record, out)

    def _send_reads(self, out: list[ToWrapper]) -> bool:
        return not self._is_unconfirmed and super()._send_reads(out)

    def _sync_frame(self) -> ToWrapper:
        # The wrapper's cursor does not move past commands by itself.
        self._syncing_before = min(self.confirmed, self.previous) + 1
        return SyncBefore(self._syncing_before)
