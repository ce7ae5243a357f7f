"""The wrapper's main loop: read from the channel, run the session, and send the responses.

The loop is single-threaded, with two exceptions: a second thread streams a concurrent snapshot, and a `LanePool` serves
the reads of an adapter with several lanes. Any thread of the adapter may send a notice. A lock serializes the writes.
"""

import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress

from exec_wrapper.errors import LinkClosed, ProtocolError, StateInterrupted, UpdateNotApplied
from exec_wrapper.inbox import Inbox
from exec_wrapper.lane_pool import LanePool
from exec_wrapper.links import Channel, Link, VirtioLink
from exec_wrapper.protocol.framing import bounded_text, encode_frame
from exec_wrapper.protocol.wire import Failed, Hello, Notice, WrapperHello
from exec_wrapper.service_adapter import ServiceAdapter
from exec_wrapper.session import Session
from exec_wrapper.state_stream import PartReader, StateStream, ThreadStream

COLLECT_S = 0.001
"""How long responses are batched before they are sent in one write."""
SLOW_STEP_S = 0.001
STEPS_ALONE = 1000
STEPS_ALONE_PER_S = 10_000
"""After a step that takes longer than `SLOW_STEP_S`, the next steps send their responses without batching.

Otherwise a finished response could wait for a slow request behind it. The wrapper cannot predict which request will be
slow, but one slow request shows that the workload has them. The number of such steps grows with the slow step's
duration, up to `STEPS_ALONE`, because on a busy machine a step also looks slow when the process was merely preempted.
"""
FAILURE_EXIT_CODE = 1

_logger = logging.getLogger("exec_wrapper")


class HostLink:
    """Connects one adapter to its replica manager, and accepts a new connection whenever the last one ends."""

    def __init__(
        self, adapter: ServiceAdapter, link: Link, image: str, on_idle: Callable[[], None] = lambda: None
    ) -> None:
        """Create the session. No connection is opened before `serve`.

        Args:
            image: the name of the image that this domain was booted from.
            on_idle: called once all frames read so far have been handled and their responses sent, unless the
                adapter is in a run of reads.
        """
        self._on_idle = on_idle
        self._link = link
        # A virtual machine is switched off with its cache, and a clean shutdown does not sync every file.
        flush_disk = os.sync if isinstance(link, VirtioLink) else lambda: None
        self._session = Session(
            adapter, image, self._wait_for_input, self._start_stream, use_lanes=True, flush_disk=flush_disk
        )
        self._pool = LanePool(self._session, self._write) if self._session.has_lanes else None
        self._channel: Channel | None = None
        self._write_lock = threading.Lock()
        self._steps_alone = 0
        self._stream_failure: BaseException | None = None
        if hasattr(adapter, "use_detaching"):
            adapter.use_detaching(self._pool.detach if self._pool is not None else lambda _lane: False)
        if hasattr(adapter, "use_notice_sender"):
            adapter.use_notice_sender(self._send_notice)

    def serve(self) -> int:
        """Serve until the adapter fails; return the exit code."""
        while True:
            channel = self._link.open_channel()
            self._channel = channel
            try:
                self._serve_connection(channel)
            except Exception as error:  # noqa: BLE001 - top-level handler: an adapter may raise anything
                self._report(error)
                return FAILURE_EXIT_CODE
            if self._stream_failure is not None:
                return FAILURE_EXIT_CODE
            self._session.disconnected()
            self._channel = None
            channel.close()

    def _serve_connection(self, channel: Channel) -> None:
        """Serve one connection. Return when it ends or must be dropped; raise if the wrapper must exit."""
        try:
            while self._stream_failure is None:
                data = self._receive(channel)
                if not data:
                    return
                self._session.feed(data)
                self._handle_input()
                if not self._session.reads.is_open:
                    self._use_idle_time()
                elif self._pool is not None:
                    self._serve_lanes(self._pool, channel)
        except ProtocolError as error:
            _logger.warning("closing the connection after a protocol error: %s", error)
            self._send_last()
        except LinkClosed as error:
            _logger.info("%s", error)

    def _receive(self, channel: Channel) -> bytes:
        return channel.read() if self._pool is None else self._pool.receive(channel)

    def _serve_lanes(self, pool: LanePool, channel: Channel) -> None:
        """Alternate between the lanes and the frames that need the main thread, until no run of reads is open."""
        while self._session.reads.is_open:
            pool.serve(channel)
            if not self._session.has_input:
                return  # The connection has ended.
            self._handle_input()
        self._use_idle_time()

    def _use_idle_time(self) -> None:
        if self._session.is_disk_closed:
            return
        self._on_idle()
        self._session.emit_notices()
        if self._session.has_output:
            self._write(self._session.take_output())

    def _handle_input(self) -> None:
        """Handle all buffered frames. Send their responses in batches, or singly after a slow step."""
        session = self._session
        first_s = begin_s = time.monotonic()
        while session.step():
            end_s = time.monotonic()
            if end_s - begin_s > SLOW_STEP_S:
                self._steps_alone = min(self._steps_alone + int((end_s - begin_s) * STEPS_ALONE_PER_S), STEPS_ALONE)
            begin_s = end_s
            if self._steps_alone:
                self._steps_alone -= 1
            elif end_s - first_s < COLLECT_S:
                continue
            if session.has_output:
                self._write(session.take_output())
            first_s = begin_s = time.monotonic()
        if session.has_output:
            self._write(session.take_output())

    def _wait_for_input(self) -> None:
        """Block until more input arrives. The session calls this while `set_state` waits for a part."""
        if self._session.has_output:
            self._write(self._session.take_output())
        channel = self._channel
        data = self._receive(channel) if channel is not None else b""
        if not data:
            self._channel = None
            raise StateInterrupted("the connection closed while a snapshot was being loaded")
        self._session.feed(data)

    def _start_stream(self, reader: PartReader) -> StateStream:
        return ThreadStream(reader, self._write, self._fail_stream)

    def _fail_stream(self, error: BaseException) -> None:
        # The manager closes the connection when it receives `Failed`. That wakes the main thread, which then exits.
        self._stream_failure = error
        self._report(error)

    def _write(self, data: bytes) -> None:
        channel = self._channel
        if channel is None:
            raise LinkClosed("no replica manager is connected")
        with self._write_lock:
            channel.write(data)

    def _send_notice(self, notice: Notice) -> bool:
        """Return False if no manager accepts notices now."""
        with self._write_lock, suppress(LinkClosed):  # No answer to another `Hello` comes between check and write.
            channel = self._channel
            if channel is not None and self._session.wants_notices:
                channel.write(encode_frame(notice))
                return True
        return False

    def _send_last(self, frame: bytes = b"") -> None:
        try:
            self._write(self._session.take_output() + frame)
        except LinkClosed as error:
            _logger.info("%s", error)

    def _report(self, error: BaseException) -> None:
        """Log the traceback of a fatal error, and send the manager a one-line `Failed`."""
        _logger.error("the service failed; the wrapper exits", exc_info=error)
        if self._channel is None:
            return  # A write to a disconnected virtio port would block forever.
        self._send_last(encode_frame(Failed(failure_text(error))))


def failure_text(error: BaseException) -> str:
    """Return the text of the `Failed` frame for an exception: its type and message, truncated, without a traceback."""
    kind = UpdateNotApplied if isinstance(error, UpdateNotApplied) else type(error)
    return bounded_text(f"{kind.__name__}: {error}")


def report_failed_start(link: Link, error: BaseException) -> None:
    """Wait for the manager, and answer its `Hello` with the reason why the service has not started."""
    has_answered = False
    while not has_answered:
        inbox = Inbox()
        with closing(link.open_channel()) as channel, suppress(LinkClosed):
            # Read until the manager disconnects. If the domain stopped earlier, the answer could be lost.
            for data in iter(channel.read, b""):
                inbox.feed(data)
                hello = inbox.messages[0] if inbox.messages else None
                if isinstance(hello, Hello) and not has_answered:
                    greeting = WrapperHello(hello.epoch, 1, 0, False, "", "", "")
                    channel.write(encode_frame(greeting) + encode_frame(Failed(failure_text(error))))
                    has_answered = True
