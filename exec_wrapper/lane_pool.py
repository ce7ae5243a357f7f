"""The threads that serve a *run* of reads, during which the state is constant, when an adapter has several lanes.

The main thread hands the session to the pool and sleeps until a frame needs the adapter for itself. Every adapter
method except `read` is therefore called in the main thread.

The pool has one thread more than there are lanes, and the threads take turns receiving (the leader/followers pattern).
The thread that receives a read wakes another to go on receiving, executes the read and sends the answer. So no request
waits for a hand-over between threads, and new frames are seen while every lane is busy.

A *detached* read is a slow one that later frames need not wait for. It frees its lane but keeps its thread, and the
pool starts another if it has too few left.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

from exec_wrapper.errors import LinkClosed
from exec_wrapper.lanes import Job
from exec_wrapper.links import Channel
from exec_wrapper.session import Session

LANE_POLL_S = 0.02
"""While a read waits for a lane that the adapter is starting, the pool looks this often whether it is ready."""


class _Received(NamedTuple):
    """The result of one `Channel.read` that has not been fed to the session."""

    channel: Channel
    data: bytes


class LanePool:
    """Drives a session from several threads. One lock guards the session and all fields."""

    def __init__(self, session: Session, write: Callable[[bytes], None]) -> None:
        """Start the threads. They last as long as the process, and so may the child processes that they start."""
        self._session = session
        self._write = write
        self._lock = threading.Lock()
        self._wake_worker = threading.Condition(self._lock)
        self._wake_main = threading.Condition(self._lock)
        self._channel: Channel | None = None
        """The connection while the pool has the session; None while the main thread has it."""
        self._is_receiving = False
        self._received: _Received | None = None
        self._failure: BaseException | None = None
        self._own = threading.local()
        """Its attribute `job` is the job that this thread is running, if any."""
        self._thread_count = self._detached_count = 0
        self._start_threads()

    def _start_threads(self) -> None:
        while self._thread_count <= self._session.reads.lanes + self._detached_count:
            # Daemon threads, so that a hanging read cannot prevent the wrapper from exiting.
            threading.Thread(target=self._work, name=f"lane-{self._thread_count}", daemon=True).start()
            self._thread_count += 1

    def detach(self, lane: int) -> bool:
        """Detach the read that the calling thread runs in `lane`, if possible. Return whether it is detached."""
        job: Job | None = getattr(self._own, "job", None)
        if job is None or job.lane != lane:
            return False
        with self._lock:
            has_room = self._channel is not None and self._detached_count < self._session.reads.detached_max
            if job.detached_on is None and has_room and self._session.detach_read(job):
                with contextlib.suppress(LinkClosed):
                    self._write(self._session.take_output())
                self._detached_count += 1
                self._start_threads()
                self._wake_worker.notify()
        return job.detached_on is not None

    def serve(self, channel: Channel) -> None:
        """Serve the open run. Return when the lanes are idle, and the session has input or the connection has ended."""
        with self._lock:
            self._channel = channel
            self._wake_worker.notify()
            try:
                self._wake_main.wait_for(lambda: self._channel is None)
            finally:
                self._channel = None  # A signal handler may have raised.
            if self._failure is not None:
                raise self._failure

    def receive(self, channel: Channel) -> bytes:
        """Replace `channel.read` in the main thread, because a thread of the pool may still be in that call."""
        with self._lock:
            self._wake_main.wait_for(lambda: not self._is_receiving)
            received, self._received = self._received, None
        # Successive channels of a virtio port are one byte stream, so only the end of an earlier one is dropped.
        if received is not None and (received.data or received.channel is channel):
            return received.data
        return channel.read()

    def _work(self) -> None:
        with self._lock:
            try:
                while True:
                    if self._channel is None or not self._advance(self._channel):
                        self._wake_worker.wait(LANE_POLL_S if self._session.awaits_lane else None)
            except BaseException as error:  # noqa: BLE001 - raised again in the main thread
                self._failure = error
                self._channel, self._is_receiving = None, False
                self._wake_main.notify()

    def _advance(self, channel: Channel) -> bool:
        """Do the most urgent piece of work. Return False if there is none for this thread."""
        session = self._session
        job = session.start_read()
        if session.has_output:
            with contextlib.suppress(LinkClosed):  # The receiving thread sees the end of the connection.
                self._write(session.take_output())
        if job is not None:
            self._execute(job)
        elif self._received is not None and self._received.data:
            session.feed(self._received.data)
            self._received = None
        elif session.has_input or self._received is not None:
            if session.reads.schedule.is_idle:
                self._channel = None
                self._wake_main.notify()
            return False
        elif self._is_receiving:
            return False
        else:
            self._receive(channel)
        return True

    def _execute(self, job: Job) -> None:
        self._wake_worker.notify()
        with self._unlocked():
            self._own.job = job
            reply = self._session.reads.run(job.lane, job.request)
            self._own.job = None
            if job.detached_on is not None:
                with contextlib.suppress(LinkClosed):
                    self._session.reads.answer_detached(job, reply, self._write)
        if job.detached_on is not None:
            self._detached_count -= 1
        elif self._channel is not None:  # Otherwise the wrapper is exiting.
            self._session.finish_read(job, reply)

    def _receive(self, channel: Channel) -> None:
        self._is_receiving = True
        with self._unlocked():
            data = channel.read()
        self._is_receiving, self._received = False, _Received(channel, data)
        if self._channel is None:
            self._wake_main.notify()

    @contextlib.contextmanager
    def _unlocked(self) -> Iterator[None]:
        self._lock.release()
        try:
            yield
        finally:
            self._lock.acquire()
