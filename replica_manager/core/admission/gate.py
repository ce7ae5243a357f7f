"""Back pressure: decides whether this server accepts requests now.

Every queue has a limit. When one is reached, new requests are refused as `UNAVAILABLE`, which tells the client that the
request was definitely not executed.
"""

from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

from replica_manager.core.admission.admission import Admission
from replica_manager.core.cell.entries import Request
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.fragmentation import Fragmenter, propose
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission

HELD_MAX = 256
"""At most this many requests wait while `IntakeGate.is_holding`. The next one ends the hold.

The other limits do not bound them, because they do not count superseded requests.
"""


class _Turn(NamedTuple):
    number: int
    timestamp_us: int
    random: bytes


class LargeRequests:
    """Queues the requests that do not fit into one entry. They wait on disk and are proposed one at a time.

    The next one is proposed when the previous one has been answered. This limits the load that large requests put on
    agreement, the domains and the other servers, and lets small requests pass between them.
    """

    def __init__(self, admission: Admission, fragmenter: Fragmenter, bytes_max: int) -> None:
        """`bytes_max` limits the total size of the waiting requests."""
        self._admission = admission
        self._fragmenter = fragmenter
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
        if self._admission.large_bytes + size > self._bytes_max:
            detail = f"{self._admission.large_bytes} bytes of large requests are already waiting"
            output.events.append(NamedEvent("limit_reached", {"limit": "spool_bytes_max", "detail": detail}))
            return Outcome.UNAVAILABLE
        return Outcome.ANSWERED

    def maybe_order(self, output: CoreOutput) -> None:
        """Propose the oldest request, unless another large request or fragmented entry is in progress."""
        is_open = self._ordered is not None and self._admission.awaited_payload(*self._ordered) is not None
        if is_open or self._fragmenter.queue:
            return
        while self.turns:
            client, turn = self.turns.popitem(last=False)
            # None if the client has sent a later request, or a duplicate through another server was answered.
            payload = self._admission.awaited_payload(client, turn.number)
            if payload is not None:
                self._ordered = (client, turn.number)
                propose(Request(client, turn.number, turn.timestamp_us, turn.random, payload), output)
                return


@dataclass(frozen=True, slots=True)
class GateSettings:
    """The limits at which new requests are refused."""

    open_requests_max: int
    """Entries that are delivered but not yet stable."""
    waiting_bytes_max: int
    """Total size of the requests that this server's clients wait for."""
    kept_requests_max: int
    """Answered requests that are retained for a lagging server, plus those in progress, which will be retained too."""
    kept_bytes_max: int
    buffer_entries_max: int
    """Updates in memory that some local domain has not received yet."""
    buffer_bytes_max: int


class IntakeGate:
    """Sits between the listeners and agreement, and enforces `GateSettings`."""

    def __init__(
        self,
        settings: GateSettings,
        admission: Admission,
        requests: RequestLog,
        buffer: UpdateBuffer,
        large: LargeRequests,
    ) -> None:
        """`large` queues the requests that do not fit into one entry."""
        self._large = large
        self._settings = settings
        self._admission = admission
        self._requests = requests
        self._buffer = buffer
        self.deferred: list[bytes] = []
        """The manager's own entries that agreement has refused."""
        self.is_holding = False
        """Whether requests wait here until `release`, so that reads can pass them (R8). They count as admitted."""
        self._held: list[bytes] = []

    def open_client(self, sink: ReplySink, token: int, random: bytes, output: CoreOutput) -> None:
        """Propose a new client id, or refuse at a limit. `random` is 16 random bytes."""
        if self.is_full:
            self._admission.refuse_opening(output, sink, token)
        else:
            output.proposals.append(self._admission.open(sink, token, random))

    def submit(self, sink: ReplySink, submission: Submission, now_us: int, random: bytes, output: CoreOutput) -> None:
        """Propose or refuse a request. `now_us` is the wall-clock time, and `random` is 16 random bytes."""
        if self._admission.maybe_join(sink, submission):
            return
        if len(submission.payload) > self._admission.small_bytes_max:
            self._large.submit(sink, submission, now_us, random, output)
            if not self.is_full and not self.is_holding:
                self._large.maybe_order(output)
            return
        if len(self._held) >= HELD_MAX:
            self.release(output)
        outcome = Outcome.UNAVAILABLE if self.is_full else self._admission.judge(submission)
        if outcome is not Outcome.ANSWERED:
            self._admission.refuse(output, sink, submission, outcome)
            return
        entry = self._admission.admit(output, sink, submission, now_us, random)
        (self._held if self.is_holding else output.proposals).append(entry)

    def release(self, output: CoreOutput) -> None:
        """Propose the requests that were held back."""
        output.proposals += self._held
        self._held, self.is_holding = [], False
        self.retry(output)

    def on_refused(self, payload: bytes, output: CoreOutput) -> None:
        """Handle an entry that agreement refused because its queue was full. The entry was definitely not ordered.

        A client's entry fails. The manager's own entries are retried, and no client request is accepted until then.
        Otherwise an overload could keep out the very entries that would end it.
        """
        if not self._admission.withdraw(output, payload):
            self.deferred.append(payload)

    def retry(self, output: CoreOutput) -> None:
        """Propose the refused entries again, and the next large request if its turn has come."""
        if self.deferred:
            self.release_deferred(output)
        if self._large.turns and not self.is_full and not self.is_holding:
            self._large.maybe_order(output)

    def release_deferred(self, output: CoreOutput) -> None:
        """Propose the refused entries before all others, so that a domain's end cannot overtake its announcement."""
        output.proposals[:0] = self.deferred
        self.deferred.clear()

    @property
    def is_full(self) -> bool:
        """Whether any limit is reached."""
        settings, buffer = self._settings, self._buffer
        open_count = self._requests.last - buffer.prefix
        waiting_count = self._admission.waiting_count
        return (
            bool(self.deferred)
            or open_count + waiting_count >= 2 * settings.open_requests_max
            or open_count >= settings.open_requests_max
            or self._requests.kept_count + max(open_count, waiting_count) >= settings.kept_requests_max
            or self._requests.kept_bytes >= settings.kept_bytes_max
            or self._admission.waiting_bytes >= settings.waiting_bytes_max
            or buffer.memory_count >= settings.buffer_entries_max
            or buffer.memory_bytes >= settings.buffer_bytes_max
        )
