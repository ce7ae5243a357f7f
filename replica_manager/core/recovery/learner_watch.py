"""What a server that is to join again gives up: fresh domains of its former lives, and its own beginning if need be.

A server in no quorum has others order what it wants, over links that lose messages; so it says everything again.

Source: design "Server crash, leave, join".
"""

from replica_manager.core.cell.entries import Stopped, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.core.recovery.fresh_need import FreshNeed
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role


class LearnerWatch:
    """Watches a learner's own progress; of a server that has joined it wants nothing."""

    def __init__(self, server: int, patience_ms: int, cell: CellState, need: FreshNeed, buffer: UpdateBuffer) -> None:
        """Nothing stands still."""
        self._server = server
        self._patience_ms = patience_ms
        self._cell = cell
        self._need = need
        self._buffer = buffer
        self._given_up_ms: dict[DomainId, int] = {}
        """Fresh domains of former lives → when that they are given up was ordered last."""
        self._prefix_seen, self._prefix_seen_ms = 0, 0

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Give up what has to be."""
        if self._need.is_joining:
            self._pass_over()
            self._give_up_former(now_ms, output)
            self._maybe_start_over(now_ms, output)

    def _pass_over(self) -> None:
        """What is ordered before its first point is in the state that its domains will get: nobody here needs it.

        It would fill the memory while no fresh domain boots, and much of it no peer could give any more.
        """
        if not self._need.holds_the_log and self._buffer.prefix < self._cell.sequence:
            self._buffer.restart_at(self._cell.sequence)

    def _give_up_former(self, now_ms: int, output: CoreOutput) -> None:
        """Fresh domains of a former life of this server, which was about to join then too, or on a former image."""
        if is_reviving(self._cell) and not self._need.has_read_departure:
            return  # a domain that is starting at this position of the log may have got a role since
        outdated = self._need.outdated()
        for record in self._cell.domains_of(self._server):
            is_wanted = self._need.has(record.domain) and record.domain not in outdated
            if record.role is not Role.STARTING or is_wanted:
                continue
            if now_ms >= self._given_up_ms.get(record.domain, now_ms):
                self._given_up_ms[record.domain] = now_ms + self._patience_ms
                output.proposals.append(encode_entry(Stopped(record.domain, "given up", self._cell.sequence)))

    def _maybe_start_over(self, now_ms: int, output: CoreOutput) -> None:
        """It can only begin anew if it misses a value which the others have dropped.

        Also if its point was not ordered: its message was lost, or is late, and another one would come too late then.
        """
        fresh = self._need.fresh
        if fresh is not None and fresh.is_ordered and now_ms - fresh.ordered_ms >= self._patience_ms:
            fresh.ordered_ms = now_ms
            self._start_over("its repair point was not ordered", output)
        is_behind = bool(self._need.filled()) and self._buffer.prefix < self._cell.sequence
        if not is_behind or self._buffer.prefix != self._prefix_seen:
            self._prefix_seen, self._prefix_seen_ms = self._buffer.prefix, now_ms
        elif now_ms - self._prefix_seen_ms >= self._patience_ms:
            self._prefix_seen_ms = now_ms
            self._start_over("a value is missing that the others have dropped", output)

    def on_skipped(self, output: CoreOutput) -> None:
        """A snapshot took this learner over a part of the order, its own repair point perhaps.

        A domain that is filled, or about to be, would miss the updates between, and nothing would show it.  The
        retirement of one that has ended may be among the skipped entries too, and the learner would wait for it.
        """
        fresh = self._need.fresh
        if (fresh is not None and (fresh.is_ordered or fresh.vote is not None)) or self._need.holds_the_log:
            self._start_over("a part of the order was skipped", output)

    @staticmethod
    def _start_over(reason: str, output: CoreOutput) -> None:
        output.events.append(NamedEvent("learner_gave_up", {"reason": reason}))
        output.must_rejoin = True
