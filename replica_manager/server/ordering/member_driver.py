"""Connects the agreement core of a server or a witness to the clock, the log and the network.

Each pass does the following, in this order:

    all inputs of one event loop iteration             messages, proposals, completed writes, the timer
      → take_output
          1. send the messages                         (those that depend on the writes follow `on_persisted`)
          2. report an installed snapshot              (deliveries of the same output follow the snapshot)
          3. deliver the entries
          4. report the other events
      → set the timer
      → pass the writes to the storage thread

The storage thread needs the interpreter lock. If it were woken first, the two threads would pass the lock back and
forth at each system call, and the messages would leave later.

Handling all inputs of an iteration before one `take_output` costs a single client nothing. With many clients it batches
the writes, frames and slots.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from agreement.changes import Change
from agreement.identifiers import MemberId
from agreement.interface import AgreementNode, MemberCore, Message, SlotProposal
from agreement.output import NOTHING, Delivery, Event, Output, SnapshotInstalled
from agreement.storage import StableStorage, Write
from replica_manager.server.storage.storage_worker import StorageWorker
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.histogram import DurationHistogram

OUTPUTS_PER_PASS_MAX: Final = 16
"""The most outputs that one pass carries out before it yields to the event loop."""


@dataclass(frozen=True, slots=True)
class DriverHandler:
    """The callbacks of a driver. They run in the event loop and must not block."""

    on_deliveries: Callable[[tuple[Delivery, ...]], None]
    """Receives the next entries of the agreed log, without gaps. May call the driver."""
    on_events: Callable[[tuple[Event, ...]], None]
    """Receives the events of the core. May call the driver."""
    on_failure: Callable[[Exception], None]
    """Called when the log can no longer be written. It must end the process; the fault model tolerates a crash."""
    on_written: Callable[[], None] | None
    """Called after each write to the log. The first write records the identity that owns the log from now on.

    None if nothing waits for that.
    """


@dataclass(slots=True)
class AgreementCounters:
    """The cost of ordering, as totals since the driver was created."""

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
    """The part of `message_count` that went to witnesses."""
    pass_count: int = 0
    """Passes of the driver."""


class MemberDriver[CoreT: MemberCore]:
    """Runs one core in the event loop in which the driver is created.

    The caller owns the storage, and closes it after `close`.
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
        """`post` queues a message for a member. `flush` sends the queue after each pass, and may call the driver."""
        self.counters = AgreementCounters()
        self.core = core
        """Read-only for callers: inputs must go through the driver, which schedules a pass."""
        self._post, self._flush = post, flush
        self._handler, self._clock_ms = handler, clock_ms
        self._loop = asyncio.get_running_loop()
        self._worker = StorageWorker(storage, self._written, self._failed)
        self._pass_handle: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_ms = 0
        self._highest_slot = (0, -1)
        self._unsubmitted: list[Output] = []
        self._last_token: int | None = None
        """The token of the last submitted write, until that is complete."""
        self._is_passing = False
        self._has_input = False
        """Whether the core has received an input since the last `take_output`."""
        self._is_closed = False
        self._touch()

    def receive(self, sender: MemberId, message: Message) -> None:
        """Pass a message from an authenticated member to the core.

        Raises:
            MalformedMessage: the message contains an undecodable batch. The caller must close the link.
        """
        self.core.receive(sender, message, self._clock_ms())
        self._touch()

    @property
    def will_flush(self) -> bool:
        """Whether a pass is running or scheduled, which will end with a call of `flush`."""
        return self._is_passing or (self._pass_handle is not None and not self._is_closed)

    def close(self) -> None:
        """Finish the submitted writes and stop. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        for handle in (self._pass_handle, self._timer):
            if handle is not None:
                handle.cancel()
        self._submit_writes()
        self._worker.close()

    def _touch(self) -> None:
        """Schedule a pass after the inputs of this loop iteration."""
        self._has_input = True
        if self._pass_handle is None and not self._is_passing and not self._is_closed:
            self._pass_handle = self._loop.call_soon(self._pass)

    def _pass(self) -> None:
        """Carry out the core's output, then set the timer."""
        self._pass_handle = None
        self._is_passing = True
        self.counters.pass_count += 1
        for _ in range(OUTPUTS_PER_PASS_MAX):
            self._has_input = False
            output = self.core.take_output()
            if output is not NOTHING:
                self._carry_out(output)
            if not self._has_input:
                break  # no new input, so another `take_output` would be empty and only double the cost of a pass
        self._is_passing = False
        self._flush()
        if self._has_input:
            self._touch()
        self._arm_timer()
        self._submit_writes()

    def _submit_writes(self) -> None:
        for output in self._unsubmitted:
            assert output.token is not None
            self._worker.submit(output.writes, output.token)
            self._last_token = output.token
        self._unsubmitted.clear()

    def _carry_out(self, output: Output) -> None:
        """Queue the writes, send, install a snapshot, deliver, report events; in this order."""
        if output.token is not None:
            self._unsubmitted.append(output)
        if output.sends:
            self._send(output)
        if output.events and (snapshots := tuple(one for one in output.events if isinstance(one, SnapshotInstalled))):
            self._handler.on_events(snapshots)
        if output.deliveries:
            self.counters.entry_count += len(output.deliveries)
            self._handler.on_deliveries(output.deliveries)
        if output.events and (events := tuple(one for one in output.events if not isinstance(one, SnapshotInstalled))):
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
        if token == self._last_token:
            self._last_token = None
        self.counters.write_count += 1
        self.counters.write_ms.observe(duration_ms)
        self.core.on_persisted(token, self._clock_ms())
        if self._handler.on_written is not None:
            self._handler.on_written()
        if self._pass_handle is None and not self._is_closed:
            self._pass()  # this callback already follows the inputs of its loop iteration

    def _failed(self, error: Exception) -> None:
        """The storage thread has failed."""
        if not self._is_closed:
            self._handler.on_failure(error)

    def _arm_timer(self) -> None:
        """Set the timer for the core's next deadline.

        Nearly every message moves the deadline later. The existing timer is then left to fire early, which is cheaper
        than replacing it each time.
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


# -- the additional operations of a server ---------------------------------------------------------------------


class AgreementDriver(MemberDriver[AgreementNode]):
    """Runs one `AgreementNode`."""

    def propose(self, payload: bytes) -> int:
        """Submit an entry for ordering and return its entry number.

        Raises:
            ProposalError: the entry was refused and will not be ordered; the subclass gives the reason.
        """
        number = self.core.propose(payload, self._clock_ms())
        # A new slot would have to wait for the running write anyway. The pass after that write makes one larger slot.
        if self._last_token is None or not self.core.is_leader:
            self._touch()
        return number

    def propose_change(self, change: Change) -> None:
        """Submit a membership change. A refusal is reported later by the event `ChangeRefused`."""
        self.core.propose_change(change, self._clock_ms())
        self._touch()

    def compact(self, sequence: int) -> None:
        """Let the node delete its log up to `sequence`, which a durable checkpoint must cover."""
        self.core.compact(sequence)
        self._touch()

    def write_application(self, writes: tuple[Write, ...], on_written: Callable[[], None]) -> None:
        """Write application data after all log writes submitted so far. The keys must be outside agreement's range."""
        self._submit_writes()
        self._worker.submit_application(writes, on_written)

    def provide_snapshot(self, member: MemberId, sequence: int, application: bytes) -> None:
        """Answer the event `SnapshotWanted` with the application's state after `sequence`."""
        self.core.provide_snapshot(member, sequence, application, self._clock_ms())
        self._touch()
