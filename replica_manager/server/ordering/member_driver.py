"""The shell around a core of the agreement stage: it gives it time, disk and wire, in a fixed order.

    inputs of one iteration of the event loop          messages, proposals, what is durable, the timer
      → take_output
          1. hand the writes to the storage thread     (what relies on them comes out after `on_persisted`)
          2. send
          3. report a snapshot                         (deliveries of the same output are behind it)
          4. deliver
          5. report other events
      → re-arm the timer

All inputs of an iteration are handled before one `take_output`: with one client this costs nothing, with many it makes
larger batches of everything that follows: writes, frames, slots.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from agreement.identifiers import MemberId
from agreement.interface import MemberCore, Message, SlotProposal
from agreement.output import NOTHING, Delivery, Event, Output, SnapshotInstalled
from agreement.storage import StableStorage
from replica_manager.server.storage.storage_worker import StorageWorker
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.histogram import DurationHistogram

OUTPUTS_PER_PASS_MAX = 16
"""Outputs taken before other callbacks of the event loop get their turn."""


@dataclass(frozen=True, slots=True)
class DriverHandler:
    """Whom a driver calls, in the event loop; none of them may block."""

    on_deliveries: Callable[[tuple[Delivery, ...]], None]
    """The next entries of the agreed order, dense; may call the driver."""
    on_events: Callable[[tuple[Event, ...]], None]
    """What the core reports; may call the driver."""
    on_failure: Callable[[Exception], None]
    """Nothing is durable any more: end the process.  A crash is inside the fault model."""
    on_written: Callable[[], None] = lambda: None
    """Something was written to the log; the first time, who lives here from now on."""


@dataclass(slots=True)
class AgreementCounters:
    """What ordering costs; sums since the start."""

    slot_count: int = 0
    """Slots that this server proposed as the leader."""
    entry_count: int = 0
    """Entries delivered."""
    write_count: int = 0
    """Writes to storage; with `durability = "sync"` each is one sync."""
    write_ms: DurationHistogram = field(default_factory=DurationHistogram)
    message_count: int = 0
    """Messages to other members."""
    witness_message_count: int = 0
    """Those of them that went to witnesses."""
    pass_count: int = 0
    """Times that the core was asked what to do."""


CoreT = TypeVar("CoreT", bound=MemberCore)


class MemberDriver(Generic[CoreT]):
    """Runs one core in the event loop in which the driver is made.

    The storage belongs to the caller, who closes it after `close`.
    """

    def __init__(
        self,
        core: CoreT,
        storage: StableStorage,
        *,
        post: Callable[[MemberId, Message], None],
        flush: Callable[[], None],
        handler: DriverHandler,
        clock_ms: Callable[[], int] = monotonic_ms,
    ) -> None:
        """`post` queues a message to a member; `flush` sends what is queued after a pass, and may call the driver."""
        self.counters = AgreementCounters()
        self.core = core
        """For looking at; whoever changes it calls the driver instead."""
        self._post, self._flush = post, flush
        self._handler, self._clock_ms = handler, clock_ms
        self._loop = asyncio.get_running_loop()
        self._worker = StorageWorker(storage, self._written, self._failed)
        self._pass_handle: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_ms = 0
        self._highest_slot = (0, -1)
        self._is_passing = False
        self._has_input = False
        """Whether the core has been told something since it was last asked what to do."""
        self._is_closed = False
        self._touch()

    def receive(self, sender: MemberId, message: Message) -> None:
        """Take a message of a member whose identity the transport vouches for.

        Raises:
            MalformedMessage: the message holds bytes that are no batch: end the link.
        """
        self.core.receive(sender, message, self._clock_ms())
        self._touch()

    def close(self) -> None:
        """Write what is under way and stop; idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        for handle in (self._pass_handle, self._timer):
            if handle is not None:
                handle.cancel()
        self._worker.close()

    def _touch(self) -> None:
        """See to it that a pass follows the inputs of this iteration."""
        self._has_input = True
        if self._pass_handle is None and not self._is_passing and not self._is_closed:
            self._pass_handle = self._loop.call_soon(self._pass)

    def _pass(self) -> None:
        """Carry out everything the core wants done, then wait for the next input or timer."""
        self._pass_handle = None
        self._is_passing = True
        self.counters.pass_count += 1
        for _ in range(OUTPUTS_PER_PASS_MAX):
            self._has_input = False
            output = self.core.take_output()
            if output is not NOTHING:
                self._carry_out(output)
            if not self._has_input:
                break  # nothing is left, and to ask again only to hear that would double the work of a pass
        self._is_passing = False
        self._flush()
        if self._has_input:
            self._touch()
        self._arm_timer()

    def _carry_out(self, output: Output) -> None:
        """Persist, send, replace the state, deliver, report; in this order."""
        if output.token is not None:
            self._worker.submit(output.writes, output.token)
        if output.sends:
            self._send(output)
        snapshots = tuple(event for event in output.events if isinstance(event, SnapshotInstalled))
        if snapshots:
            self._handler.on_events(snapshots)
        if output.deliveries:
            self.counters.entry_count += len(output.deliveries)
            self._handler.on_deliveries(output.deliveries)
        events = tuple(event for event in output.events if not isinstance(event, SnapshotInstalled))
        if events:
            self._handler.on_events(events)

    def _send(self, output: Output) -> None:
        counters, post = self.counters, self._post
        counters.message_count += len(output.sends)
        for member, message in output.sends:
            post(member, message)
            if not member.is_server:
                counters.witness_message_count += 1
            elif type(message) is SlotProposal and (message.configuration, message.slot) > self._highest_slot:
                self._highest_slot = (message.configuration, message.slot)
                counters.slot_count += 1

    def _written(self, token: int, duration_ms: float) -> None:
        """The storage thread has written everything up to `token`."""
        if self._is_closed:
            return
        self.counters.write_count += 1
        self.counters.write_ms.observe(duration_ms)
        self.core.on_persisted(token, self._clock_ms())
        self._handler.on_written()
        self._touch()

    def _failed(self, error: Exception) -> None:
        """The storage thread has ended."""
        if not self._is_closed:
            self._handler.on_failure(error)

    def _arm_timer(self) -> None:
        """Wait for the core's next timer.

        Due times mostly move forward with every message; the event loop's timer is left to fire early instead of being
        made anew each time.
        """
        due_ms = self.core.next_timer_ms()
        if due_ms is None or self._is_closed:
            return
        if self._timer is not None:
            if self._timer_due_ms <= due_ms:
                return
            self._timer.cancel()
        self._timer_due_ms = due_ms
        delay_ms = max(0, due_ms - self._clock_ms())
        self._timer = self._loop.call_later(delay_ms / 1000.0, self._timer_fired)

    def _timer_fired(self) -> None:
        self._timer = None
        due_ms = self.core.next_timer_ms()
        now_ms = self._clock_ms()
        if due_ms is not None and due_ms <= now_ms:
            self.core.on_timer(now_ms)
            self._touch()
        self._arm_timer()
