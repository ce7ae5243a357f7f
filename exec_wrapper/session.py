"""The wrapper's side of the protocol, without I/O: it decodes frames, calls the adapter, and encodes responses.

There is one `Session` per process, and each `Hello` starts a new connection within it. The caller passes received bytes
to `feed`, calls `step` once per message, and sends what `take_output` returns. A reply can therefore be sent before the
next request is executed.

*Feed frames* are the frames that advance the replica through the agreed log, such as `Execute` and `ApplyUpdates`.
"""

import gc
import logging
from collections import deque
from collections.abc import Callable, Iterator
from typing import cast

from exec_wrapper.errors import AdapterError, ProtocolError, StateInterrupted
from exec_wrapper.inbox import Inbox
from exec_wrapper.lanes import Job, Request
from exec_wrapper.protocol.framing import EXECUTED_OVERHEAD_BYTES, encode_executed, encode_frame
from exec_wrapper.protocol.wire import (
    CLOSE_TOKEN,
    DETACH_TOKEN,
    NOTICES_TOKEN,
    PROTOCOL_VERSION,
    READS_TOKEN,
    SCRUB_START_TOKEN,
    SCRUB_STEP_TOKEN,
    TRY_IN_ORDER_TOKEN,
    TRY_TOKEN,
    WARM_TOKEN,
    Applied,
    ApplyUpdates,
    CancelState,
    Execute,
    Failed,
    Hello,
    NextPart,
    OmitUpdates,
    Ping,
    Pong,
    Read,
    Readable,
    Rewind,
    Rewound,
    SetPart,
    SetState,
    Stage,
    StateSet,
    Sync,
    SyncBefore,
    Synced,
    TakeState,
    ToWrapper,
    Triable,
    Tried,
    Try,
    WrapperHello,
    new_tuple,
)
from exec_wrapper.reads import Reads
from exec_wrapper.scrub.steps import Scrubber
from exec_wrapper.service_adapter import RequestContext, Rewindable, Selective, SequencedUpdate, ServiceAdapter
from exec_wrapper.state_stream import InlineStream, PartReader, StateStream

HELD_FRAMES_MAX = 65536
"""Limit on feed frames deferred while a blocking snapshot streams. The manager's send window is far smaller."""

_TOO_LARGE_TEXT = b"The request was executed, but its reply exceeds [limits] frame_bytes_max.\n"
REPLY_TOO_LARGE = b"HTTP/1.1 502 Bad Gateway\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n\r\n%s" % (
    len(_TOO_LARGE_TEXT),
    _TOO_LARGE_TEXT,
)
"""Replaces a reply that does not fit in a frame. It is HTTP whatever protocol the service uses."""

_DURING_READS = frozenset((Read, Ping, NextPart, CancelState))
"""The frames that do not end a run of reads, unless they close the disk."""

StartStream = Callable[[PartReader], StateStream]
WaitForInput = Callable[[], None]


class Session:
    """Serves one adapter to the replica manager, across successive connections.

    Input before a `Hello` is ignored. After a `ProtocolError`, input is again ignored until the next `Hello`. After any
    other exception the session must not be used again.
    """

    def __init__(
        self,
        adapter: ServiceAdapter,
        image: str,
        wait_for_input: WaitForInput,
        start_stream: StartStream | None,
        use_lanes: bool = False,
        flush_disk: Callable[[], None] = lambda: None,
    ) -> None:
        """Create a session that is not yet connected.

        Args:
            adapter: the service.
            image: name of the image that this domain was booted from; reported to the manager.
            wait_for_input: called when `set_state` needs a part that has not arrived. It must send pending output and
                return once more bytes have been fed, or raise if the connection has closed.
            start_stream: starts streaming a snapshot in parallel with `execute`; used for concurrent snapshots.
            use_lanes: whether the caller can run reads in parallel. If so, and the adapter has several lanes, `step`
                stops at a read and opens a run. The caller serves it with `start_read` and `finish_read`, and calls
                `step` again only when the lanes are idle.
            flush_disk: called after the adapter's `close_disk`, before that is confirmed.
        """
        self._adapter = adapter
        self._selective = cast(Selective, adapter) if getattr(adapter, "can_try", False) else None
        self._image = image
        self._flush_disk = flush_disk
        self._wait_for_input = wait_for_input
        self._start_stream = start_stream if adapter.snapshot == "concurrent" else None
        self._covered = adapter.cursor() - 1
        """The last sequence number that the feed frames have covered. The next one must have it as `previous`."""
        self._inbox = Inbox()
        self._messages = self._inbox.messages
        self._held: deque[ToWrapper] = deque()
        self._output: list[bytes] = []
        self.reads = Reads(adapter, self._output.append)
        self.has_lanes = use_lanes and self.reads.lanes > 1
        self.awaits_lane = False
        """Whether the last `start_read` found no lane ready. The caller must try again soon."""
        self._stream: StateStream | None = None
        self._frame_bytes_max = 0
        self._part_bytes_max = 0
        self._wants_updates = True
        self.wants_notices = False
        self.is_disk_closed = False
        """Whether the adapter's `close_disk` was called. Nothing may use the adapter afterwards."""
        self._scrubber: Scrubber | None = None
        self._handlers: dict[type, Callable[..., None]] = {
            Execute: self._execute,
            Read: self._read,
            Try: self._try,
            Stage: self._stage,
            ApplyUpdates: self._apply_updates,
            TakeState: self._take_state,
            NextPart: self._next_part,
            CancelState: self._cancel_state,
            SetState: self._set_state,
            SetPart: self._unexpected_part,
            Sync: self._sync,
            SyncBefore: self._sync_before,
            Rewind: self._rewind,
            OmitUpdates: self._omit_updates,
            Ping: self._ping_between_frames,
            Hello: self._hello,
        }

    # ── called by the main loop ──

    def feed(self, data: bytes) -> None:
        """Decode received bytes and queue the messages for `step`."""
        self._inbox.feed(data)

    def step(self) -> bool:
        """Handle one message. Return False if there was none.

        Raises:
            ProtocolError: the connection must be closed; the output contains a `Failed` frame.
            AdapterError, or any exception from the adapter: the wrapper must exit.
        """
        try:
            if self._messages:
                if self.is_disk_closed or _closes_disk(self._messages[0]):
                    self._close_disk(self._messages.popleft())
                    return True
                if self.has_lanes and self._stops_for_lanes(self._messages[0]):
                    return False
                message = self._messages.popleft()
                kind = type(message)
                if self.reads.is_open and kind not in _DURING_READS:
                    self._end_reads()
                self._handlers[kind](message)
                return True
            if self._inbox.error:
                raise ProtocolError(self._inbox.error)
        except ProtocolError as error:
            output = self.take_output()
            self.disconnected()
            self.emit(output + encode_frame(Failed(str(error))))
            raise
        return False

    def take_output(self) -> bytes:
        """Return the frames to send, and clear the output buffer."""
        output = b"".join(self._output)
        self._output.clear()
        return output

    @property
    def has_output(self) -> bool:
        """Whether frames are waiting to be sent."""
        return bool(self._output)

    @property
    def has_input(self) -> bool:
        """Whether anything that was fed is still to be handled."""
        return bool(self._messages or self._inbox.error)

    def emit(self, frame: bytes) -> None:
        """Append a frame to the output."""
        self._output.append(frame)

    def disconnected(self) -> None:
        """Discard all connection state: buffered input, pending output, the overlay, and any snapshot stream."""
        self._drop_overlay()
        self._drop_stream()
        self._inbox.disconnected()
        self.reads.disconnected()
        self.wants_notices = False
        self._held.clear()
        self._output.clear()

    # ── connection setup ──

    def _hello(self, message: Hello) -> None:
        self._drop_overlay()
        self._drop_stream()
        self._held.clear()
        self._output.clear()
        self._inbox.connected(message)
        self.reads.disconnected()
        self.reads.reply_bytes_max = message.frame_bytes_max - EXECUTED_OVERHEAD_BYTES
        self._frame_bytes_max = message.frame_bytes_max
        self._part_bytes_max = message.state_part_bytes_max
        self._wants_updates, self.wants_notices = True, False
        self._scrubber = None
        adapter = self._adapter
        if hasattr(adapter, "limit_results"):
            adapter.limit_results(message.frame_bytes_max - EXECUTED_OVERHEAD_BYTES)
        is_concurrent = self._start_stream is not None
        names = (adapter.service, adapter.version, self._image)
        hello = WrapperHello(message.epoch, self._covered + 1, adapter.state_format, is_concurrent, *names)
        self.emit(encode_frame(hello))
        if message.protocol != PROTOCOL_VERSION:
            # Fail only after sending `WrapperHello`, which reports our version: the manager discards earlier frames.
            raise ProtocolError(
                f"protocol version {message.protocol} is not supported; "
                f"this wrapper supports only version {PROTOCOL_VERSION}"
            )

    def _ping_between_frames(self, message: Ping) -> None:
        is_idle = not self.reads.is_open and (self._stream is None or not self._stream.is_open)
        if message.token == WARM_TOKEN and is_idle and hasattr(self._adapter, "keep_warm"):
            gc.freeze()  # A full collection would touch every object, and bring the whole heap back into memory.
            try:
                self._adapter.keep_warm()
            except Exception:
                logging.getLogger("exec_wrapper").exception("keep_warm failed; an activation may be slow")
            self._check_cursor("keep_warm")
        self._ping(message, may_scrub=True)

    def _close_disk(self, message: ToWrapper) -> None:
        """Handle the `Ping` that closes the disk, or any later frame."""
        if not isinstance(message, Ping):
            raise AdapterError(f"received {describe(message)} after the disk was closed")
        if not self.is_disk_closed and hasattr(self._adapter, "close_disk"):
            self._require_no_stream("the request to close the disk")
            if self.reads.is_open:
                self._end_reads()
            self.is_disk_closed = True
            self._adapter.close_disk()
            self._flush_disk()
            self.emit_notices()
            self.wants_notices = False
        self.emit(encode_frame(Pong(message.token)))

    def _scrub(self, is_start: bool, may_work: bool) -> None:
        check_disk = getattr(self._adapter, "check_disk", None)
        if check_disk is None:
            return
        if is_start or self._scrubber is None:
            self._scrubber = Scrubber(check_disk)
        if may_work:
            self._scrubber.step(self.reads.schedule.is_idle and (self._stream is None or not self._stream.is_open))
        self.emit(encode_frame(self._scrubber.report.notice()))

    def _ping(self, message: Ping, may_scrub: bool = False) -> None:
        if message.token in (SCRUB_START_TOKEN, SCRUB_STEP_TOKEN):
            self._scrub(message.token == SCRUB_START_TOKEN, may_scrub)
        if message.token == READS_TOKEN and self.reads.prefixes:
            self.emit(encode_frame(Readable(self.reads.lanes, self.reads.prefixes)))
        elif message.token == TRY_TOKEN and getattr(self._adapter, "can_try", False):
            self.emit(encode_frame(Triable()))
        elif message.token == TRY_IN_ORDER_TOKEN and getattr(self._adapter, "can_try_in_order", False):
            self._selective = cast(Selective, self._adapter)
            self.emit(encode_frame(Triable()))
        else:
            self.emit(encode_frame(Pong(message.token)))
        if message.token == DETACH_TOKEN:
            self.reads.allow_detaching()
        if message.token == NOTICES_TOKEN:
            self.wants_notices = hasattr(self._adapter, "take_notices")
            if hasattr(self._adapter, "repeat_notices"):  # This manager may have restarted.
                self._adapter.repeat_notices()
            self.emit_notices()

    def emit_notices(self) -> None:
        """Append the adapter's notices to the output, if the manager has asked for them."""
        if self.wants_notices:
            self._output.extend(map(encode_frame, self._adapter.take_notices()))  # type: ignore[attr-defined]

    # ── reads ──

    def _read(self, message: Read) -> None:
        if self._stream is None or not self._is_held(message):
            self.reads.answer(message)

    def start_read(self) -> Job | None:
        """Return the next request to pass to `reads.run`, if one can start. Handle frames that need no lane."""
        schedule, self.awaits_lane = self.reads.schedule, False
        while self._messages:
            message = self._messages[0]
            if isinstance(message, (Ping, NextPart, CancelState)) and not _closes_disk(message):
                self._handlers[type(message)](self._messages.popleft())
            elif isinstance(message, (Sync, SyncBefore)) and schedule.has_room and not schedule.is_idle:
                self._messages.popleft()
                schedule.postpone(message)
            elif isinstance(message, (Read, Execute)) and schedule.has_room and self._is_for_lane(message):
                if not self.reads.has_ready_lane():
                    self.awaits_lane = True
                    break
                self._messages.popleft()
                if isinstance(message, Execute):
                    self._covered = message.sequence
                return schedule.start(message)
            else:
                break
        return None

    def finish_read(self, job: Job, reply: bytes | None) -> None:
        """Record what `reads.run` returned. When the last lane finishes, unanswered frames go back to the input."""
        self.reads.finish(job, reply)
        self._maybe_take_back()

    def detach_read(self, job: Job) -> bool:
        """Let later frames pass a running job, if that is allowed. It then ends with `reads.answer_detached`."""
        is_detached = self.reads.detach(job)
        self._maybe_take_back()
        return is_detached

    def _maybe_take_back(self) -> None:
        """Once the lanes are idle, put the frames that they have not answered back in front of the input."""
        if self.reads.schedule.is_idle:
            for message in reversed(self.reads.take_back()):
                self._messages.appendleft(message)
                if isinstance(message, Execute):
                    self._covered = message.previous

    def _stops_for_lanes(self, message: ToWrapper) -> bool:
        """Return whether the next message should run in a lane. If so, open a run of reads for it."""
        if isinstance(message, (Read, Execute)) and not self._is_blocked:
            if self._is_for_lane(message):
                self.reads.begin()
                return True
            self.reads.forget(message.payload)
        return False

    def _is_for_lane(self, request: Request) -> bool:
        is_gap = isinstance(request, Execute) and not self._covered == request.previous < request.sequence
        return not is_gap and self.reads.is_candidate(request)

    def _end_reads(self) -> None:
        self.reads.end(self._covered)
        self._check_cursor("end_reads")

    # ── feed frames ──

    def _execute(self, message: Execute) -> None:
        if self._stream is not None and self._is_held(message):
            return
        previous, sequence, timestamp_us, seed, payload = message
        if previous != self._covered or sequence <= previous:
            raise self._gap("Execute", previous, sequence)
        bytes_max = self._frame_bytes_max - EXECUTED_OVERHEAD_BYTES
        context = new_tuple(RequestContext, (sequence, timestamp_us, seed, self._wants_updates))
        reply, update = self._adapter.execute(payload, context)
        self._covered = sequence
        if not self._wants_updates:
            update = b""  # The adapter may have computed one anyway.
        if len(reply) + len(update) > bytes_max:
            # Any client can request an oversized reply, and every correct replica produces the same one. Failing here
            # would let a client stop all of them, so send an error reply. Fail only if the update itself does not fit.
            if len(REPLY_TOO_LARGE) + len(update) > bytes_max:
                raise AdapterError(
                    f"request {sequence}: a reply of {len(reply)} bytes and an update of {len(update)} bytes "
                    f"exceed the frame limit of {self._frame_bytes_max}"
                )
            reply = REPLY_TOO_LARGE
        self._output.append(encode_executed(sequence, reply, update))

    def _apply_updates(self, message: ApplyUpdates) -> None:
        if self._is_held(message):
            return
        if message.previous != self._covered or message.up_to < message.previous:
            raise self._gap("ApplyUpdates", message.previous, message.up_to)
        last = message.previous
        for sequence, _ in message.updates:
            if not last < sequence <= message.up_to:
                raise self._gap("an update in ApplyUpdates", last, sequence)
            last = sequence
        self._advance([SequencedUpdate(*update) for update in message.updates], message.up_to)
        self.emit(encode_frame(Applied(message.up_to)))

    def _advance(self, updates: list[SequencedUpdate], up_to: int) -> None:
        self._adapter.apply_updates(updates, up_to)
        self._covered = up_to
        self._check_cursor("apply_updates")

    def _check_cursor(self, method: str) -> None:
        cursor = self._adapter.cursor()
        if cursor != self._covered + 1:
            raise AdapterError(f"after {method} the cursor is {cursor} instead of {self._covered + 1}")

    def _gap(self, kind: str, previous: int, sequence: int) -> ProtocolError:
        return ProtocolError(f"{kind} from {previous} to {sequence} does not follow {self._covered}")

    def _omit_updates(self, message: OmitUpdates) -> None:
        # Deferred like a feed frame, because the requests deferred before it must still return their updates.
        if not self._is_held(message):
            self._wants_updates = False

    def _sync(self, message: Sync) -> None:
        self.emit(encode_frame(Synced(self._adapter.sync())))

    # ── selective and tentative execution ──

    def _try(self, message: Try) -> None:
        if not self._is_held(message):
            sequence, timestamp_us, seed, request = message
            context = RequestContext(sequence, timestamp_us, seed)
            outcome = self._selective_for("Try", sequence).try_request(request, context)
            self.emit(encode_frame(Tried(sequence, *outcome)))

    def _stage(self, message: Stage) -> None:
        if not self._is_held(message):
            self._selective_for("Stage", message.sequence).stage(*message)

    def _selective_for(self, kind: str, sequence: int) -> Selective:
        if self._selective is None:
            raise ProtocolError(f"received {kind}, which needs a service on the record store with is_labelled=True")
        if sequence <= self._covered:
            raise ProtocolError(f"{kind}({sequence}) is out of range: the cursor is {self._covered + 1}")
        return self._selective

    def _drop_overlay(self) -> None:
        if self._selective is not None:
            self._selective.drop_overlay()

    # ── best-effort determinism ──

    def _sync_before(self, message: SyncBefore) -> None:
        if self._is_held(message):
            return
        durable = self._rewindable("SyncBefore", message.cursor).sync_before(message.cursor)
        self.emit(encode_frame(Synced(durable)))

    def _rewind(self, message: Rewind) -> None:
        if self._is_held(message):
            return
        self._rewindable("Rewind", message.cursor).rewind(message.cursor)
        self._covered = message.cursor - 1
        self._check_cursor("rewind")
        self.emit(encode_frame(Rewound(message.cursor)))

    def _rewindable(self, kind: str, cursor: int) -> Rewindable:
        if not 1 <= cursor <= self._covered + 1:
            raise ProtocolError(f"{kind}({cursor}) is out of range: the cursor is {self._covered + 1}")
        if not isinstance(self._adapter, Rewindable):
            raise AdapterError('this adapter cannot rewind; set [service] determinism = "strict"')
        return self._adapter

    # ── sending a snapshot ──

    def _take_state(self, message: TakeState) -> None:
        self._require_no_stream(f"TakeState({message.point})")
        if message.previous != self._covered or message.point <= message.previous:
            raise self._gap("TakeState", message.previous, message.point)
        if message.point - 1 > self._covered:
            self._advance([], message.point - 1)
        parts = self._adapter.take_state(message.point, message.state_format, self._part_bytes_max)
        reader = PartReader(message.point, parts, self._part_bytes_max)
        self._stream = self._start_stream(reader) if self._start_stream else InlineStream(reader, self.emit)

    def _require_no_stream(self, frame: str) -> None:
        if self._stream is not None and self._stream.is_open:
            raise ProtocolError(f"received {frame} while still sending the snapshot at {self._stream.point}")

    def _next_part(self, message: NextPart) -> None:
        # The manager may have sent this credit before it received the last part; then it is ignored.
        if self._stream is not None and self._stream.is_open:
            self._stream.give_credit(message.count)
            self._release_held()

    def _cancel_state(self, message: CancelState) -> None:
        if self._stream is not None and self._stream.point == message.point:
            self._drop_stream()
            self._release_held()

    def _drop_stream(self) -> None:
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None

    @property
    def _is_blocked(self) -> bool:
        return self._start_stream is None and self._stream is not None and self._stream.is_open

    def _is_held(self, message: ToWrapper) -> bool:
        """Defer a feed frame if a blocking snapshot is being streamed; return whether it was deferred."""
        if not self._is_blocked:
            return False
        if len(self._held) >= HELD_FRAMES_MAX:
            raise ProtocolError(f"received more than {HELD_FRAMES_MAX} feed frames while sending a snapshot")
        self._held.append(message)
        return True

    def _release_held(self) -> None:
        if self._stream is None or not self._stream.is_open:
            self._messages.extendleft(reversed(self._held))
            self._held.clear()

    # ── loading a snapshot ──

    def _set_state(self, message: SetState) -> None:
        self._require_no_stream(f"SetState({message.point})")
        if message.point < 1:
            raise ProtocolError(f"SetState({message.point}): the position must be at least 1")
        parts = self._received_parts()
        try:
            self._adapter.set_state(message.point, message.state_format, parts)
            if next(parts, None) is not None:
                raise AdapterError("set_state returned before it had read the last part")
        except ProtocolError as error:
            raise StateInterrupted(str(error)) from error
        self._covered = message.point - 1
        self._check_cursor("set_state")
        self.emit_notices()  # The manager learns of a failed warm-up before it relies on the domain.
        self.emit(encode_frame(StateSet(message.point)))

    def _received_parts(self) -> Iterator[bytes]:
        """Yield the data of each `SetPart` frame up to the last one, and answer pings in between."""
        expected_index = 0
        while True:
            message = self._next_message()
            if isinstance(message, Ping):
                self._ping(message)
                continue
            if not isinstance(message, SetPart) or message.index != expected_index:
                raise ProtocolError(f"expected part {expected_index} of the snapshot, but received {describe(message)}")
            yield message.data
            if message.is_last:
                return
            expected_index += 1

    def _next_message(self) -> ToWrapper:
        while not self._messages:
            if self._inbox.error:
                raise ProtocolError(self._inbox.error)
            self._wait_for_input()
        return self._messages.popleft()

    def _unexpected_part(self, message: SetPart) -> None:
        raise ProtocolError(f"received {describe(message)} without SetState")


def _closes_disk(message: ToWrapper) -> bool:
    return type(message) is Ping and message.token == CLOSE_TOKEN


def describe(message: ToWrapper) -> str:
    """Return a message's type and, for a `SetPart`, its index. The payload is omitted."""
    if isinstance(message, SetPart):
        return f"SetPart({message.index})"
    return type(message).__name__
