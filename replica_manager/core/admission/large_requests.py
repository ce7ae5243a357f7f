"""Queues the requests that do not fit into one entry. They wait on disk and are proposed one at a time.

The next one is proposed when the previous one has been answered. This limits the load that large requests put on
agreement, the domains and the other servers, and lets small requests pass between them.
"""

from collections import OrderedDict
from typing import NamedTuple

from replica_manager.core.admission.admission import Admission
from replica_manager.core.cell.entries import Request
from replica_manager.core.cell.state import CellState
from replica_manager.core.fragmentation import Fragmenter, propose
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import UNFRAGMENTED_BYTES_MAX
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.protocol.version import FRAGMENTS_SINCE


class _Turn(NamedTuple):
    number: int
    timestamp_us: int
    random: bytes


class LargeRequests:
    """This server's queue of large requests."""

    def __init__(self, cell: CellState, admission: Admission, fragmenting: Fragmenter, bytes_max: int) -> None:
        """`bytes_max` limits the total size of the waiting requests."""
        self._cell = cell
        self._admission = admission
        self._fragmenting = fragmenting
        self._bytes_max = bytes_max
        self.turns: OrderedDict[ClientId, _Turn] = OrderedDict()
        """The requests that have not been proposed yet, oldest first."""
        self._ordered: tuple[ClientId, int] | None = None

    def submit(self, sink: ReplySink, submission: Submission, now_us: int, random: bytes, output: CoreOutput) -> None:
        """Queue or refuse a request. `now_us` is the wall-clock time, and `random` is 16 random bytes."""
        outcome = self._admission.judge(submission)
        if outcome is Outcome.ANSWERED:
            outcome = self._judge_size(len(submission.payload), output)
        if outcome is not Outcome.ANSWERED:
            self._admission.refuse(output, sink, submission, outcome)
            return
        self._admission.wait(output, sink, submission)
        self.turns[submission.client] = _Turn(submission.number, now_us, random)

    def _judge_size(self, size: int, output: CoreOutput) -> Outcome:
        version = self._cell.version
        if version < FRAGMENTS_SINCE and size > UNFRAGMENTED_BYTES_MAX:
            detail = f"a request of {size} bytes needs protocol version {FRAGMENTS_SINCE}; the cell is at {version}"
            output.events.append(NamedEvent("limit_reached", {"limit": "request_bytes_max", "detail": detail}))
            return Outcome.TOO_LARGE
        if self._admission.large_bytes + size > self._bytes_max:
            detail = f"{self._admission.large_bytes} bytes of large requests are already waiting"
            output.events.append(NamedEvent("limit_reached", {"limit": "spool_bytes_max", "detail": detail}))
            return Outcome.UNAVAILABLE
        return Outcome.ANSWERED

    def maybe_order(self, output: CoreOutput) -> None:
        """Propose the oldest request, unless another large request or fragmented entry is in progress."""
        is_open = self._ordered is not None and self._admission.awaited_payload(*self._ordered) is not None
        if is_open or self._fragmenting.queue:
            return
        while self.turns:
            client, turn = self.turns.popitem(last=False)
            # None if the client has sent a later request, or a duplicate through another server was answered.
            payload = self._admission.awaited_payload(client, turn.number)
            if payload is not None:
                self._ordered = (client, turn.number)
                propose(Request(client, turn.number, turn.timestamp_us, turn.random, payload), output)
                return
