"""Calls a `ConcurrentReader` for the session, and emits the frames that answer its reads.

A *run* is the time between `begin_reads` and `end_reads`, in which the state is constant. The adapter may *decline* a
read, for example because it tries to write. The request then reaches `execute` instead. A *detached* read has a
snapshot of its own, so later frames need not wait for it.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import cast

from exec_wrapper.errors import AdapterError
from exec_wrapper.lanes import Job, Request, Schedule
from exec_wrapper.protocol.framing import encode_executed, encode_frame, encode_read_done
from exec_wrapper.protocol.wire import (
    DETACHED_READS_MAX,
    READ_PREFIXES_MAX,
    TEXT_BYTES_MAX,
    UNVOTED_PREFIX,
    Execute,
    Read,
    ReadDetached,
    ToWrapper,
    new_tuple,
)
from exec_wrapper.service_adapter import LANES_MAX, ConcurrentReader, RequestContext, ServiceAdapter

DECLINED_MAX = 1024
"""How many declined payloads are remembered until they return as `Execute`."""
UNORDERED_BYTES_MAX = 1024 * 1024
"""A `Read` with a longer reply is declined. The manager would collect that reply in memory, and then order the request.
"""

_logger = logging.getLogger("exec_wrapper")


class Reads:
    """Opens a run at the first read, and keeps it open until another frame needs the adapter."""

    def __init__(self, adapter: ServiceAdapter, emit: Callable[[bytes], None]) -> None:
        """Take the prefixes and the number of lanes from `adapter`. One that is no `ConcurrentReader` has no prefixes.

        Raises:
            AdapterError: the prefixes or the number of lanes are out of range.
        """
        self._reader = cast(ConcurrentReader, adapter)
        self._emit = emit
        # Not `isinstance`, which from Python 3.12 on misses the attributes of an adapter that delegates to another.
        self.prefixes: tuple[bytes, ...] = tuple(getattr(adapter, "read_prefixes", ()))
        self.lanes = self._reader.lanes if self.prefixes else 1
        _check_offer(self.prefixes, self.lanes)
        self.schedule = Schedule(self.lanes)
        self._ready_lanes: Callable[[int], int] | None = getattr(adapter, "ready_lanes", None)
        self.is_open = False
        self.reply_bytes_max = 0
        """A longer reply is declined, so that `execute` decides what the client gets instead."""
        self._declined: dict[int, int] = {}
        """How often a payload was declined, by its hash. A collision only makes a read run alone."""
        self._logged_errors: set[type] = set()
        self.detached_max = min(getattr(adapter, "detached_reads_max", 0), DETACHED_READS_MAX)
        self._connection: object | None = None
        """Identifies the current connection, if its manager has asked for detached reads."""
        self._connection_lock = threading.Lock()
        self._declined_detached: deque[bytes] = deque(maxlen=DETACHED_READS_MAX)
        """Payloads on their way to `_declined`, which the thread of a detached read must not touch."""

    def begin(self) -> None:
        """Open a run unless one is open."""
        if not self.is_open:
            self._reader.begin_reads()
            self.is_open = True

    def end(self, up_to: int) -> None:
        """End the open run."""
        self.is_open = False
        self._reader.end_reads(up_to)

    def run(self, lane: int, request: Request) -> bytes | None:
        """Return the reply, or None to decline. Several threads may call this at once, each with its own lane.

        An exception declines the request too. It has changed nothing, and if it raises again in `execute`, the cell
        knows which request to blame.
        """
        _, sequence, timestamp_us, seed, payload = request
        if isinstance(request, Execute) and payload.startswith(UNVOTED_PREFIX):
            return None  # This reply is voted on, so `execute` must give it.
        try:
            reply = self._reader.read(lane, payload, new_tuple(RequestContext, (sequence, timestamp_us, seed, True)))
        except Exception as error:
            if type(error) not in self._logged_errors:
                self._logged_errors.add(type(error))
                _logger.exception("a read failed and is declined; further errors of this type are not logged")
            return None
        if reply is None or len(reply) > self.reply_bytes_max:
            return None
        return None if len(reply) > UNORDERED_BYTES_MAX and isinstance(request, Read) else reply

    def answer(self, message: Read) -> None:
        """Execute and answer a read in the calling thread."""
        reply = None
        if message.payload.startswith(self.prefixes):
            if not self.is_open:
                self.begin()
            reply = self.run(0, message)
        self._emit(encode_read_done(message.token, reply is not None, reply or b""))

    # ── more than one lane ──

    def is_candidate(self, request: Request) -> bool:
        """Return whether to try a request in a lane. A payload that has just been declined is not tried again."""
        while self._declined_detached:
            self._remember(self._declined_detached.popleft())
        payload = request.payload
        return payload.startswith(self.prefixes) and (isinstance(request, Read) or hash(payload) not in self._declined)

    def has_ready_lane(self) -> bool:
        """Return whether the adapter can begin another read at once.

        A read that waited inside the adapter could be overtaken there, and would still run after an earlier request was
        declined. The manager would count both waits against the execution limit of the oldest request.
        """
        busy_count = self.schedule.busy_count
        return not busy_count or self._ready_lanes is None or self._ready_lanes(busy_count + 1) > busy_count

    def finish(self, job: Job, reply: bytes | None) -> None:
        """Record the result of `run`, and emit the answers that may leave now."""
        self._answer_jobs(self.schedule.finish(job, reply))

    def _answer_jobs(self, jobs: list[Job]) -> None:
        for done in jobs:
            request = done.request
            if isinstance(request, Execute):
                self._emit(encode_executed(request.sequence, done.reply or b"", b""))
                continue
            self._emit(encode_read_done(request.token, done.reply is not None, done.reply or b""))
            if done.reply is None:
                self._remember(request.payload)

    def take_back(self) -> list[ToWrapper]:
        """Return the frames that the idle lanes could not answer, in order."""
        entries = self.schedule.take_back()
        for entry in entries:
            if isinstance(entry, Job) and entry.reply is None and isinstance(entry.request, Execute):
                self._remember(entry.request.payload)
        return [entry.request if isinstance(entry, Job) else entry for entry in entries]

    def forget(self, payload: bytes) -> None:
        """Take back one decline of a payload that has reached `execute`. It may well be a read the next time."""
        count = self._declined.pop(hash(payload), 0)
        if count > 1:
            self._declined[hash(payload)] = count - 1

    def _remember(self, payload: bytes) -> None:
        """Count a decline, so that the payload is not tried in a lane when it returns as `Execute`."""
        self._declined[hash(payload)] = self._declined.pop(hash(payload), 0) + 1
        if len(self._declined) > DECLINED_MAX:
            del self._declined[next(iter(self._declined))]

    # ── detached reads ──

    def allow_detaching(self) -> None:
        """Note that the manager of this connection understands `ReadDetached`."""
        self._connection = self._connection or object()

    def disconnected(self) -> None:
        """Drop the answers of the reads that are detached now. The next connection may use their tokens again."""
        with self._connection_lock:
            self._connection = None

    def detach(self, job: Job) -> bool:
        """Free the lane of a running job and tell the manager, if that is allowed. Return whether it was."""
        if self._connection is None or not self.schedule.can_detach(job):
            return False
        job.detached_on = self._connection
        self._emit(encode_frame(ReadDetached(cast(Read, job.request).token)))
        self._answer_jobs(self.schedule.detach(job))
        return True

    def answer_detached(self, job: Job, reply: bytes | None, write: Callable[[bytes], None]) -> None:
        """Send the result of a detached job. Another thread may be using the session meanwhile."""
        if reply is None:
            self._declined_detached.append(job.request.payload)
        with self._connection_lock:
            if job.detached_on is self._connection:
                write(encode_read_done(cast(Read, job.request).token, reply is not None, reply or b""))


def _check_offer(prefixes: tuple[bytes, ...], lanes: int) -> None:
    is_each_valid = all(isinstance(prefix, bytes) and len(prefix) <= TEXT_BYTES_MAX for prefix in prefixes)
    if len(prefixes) > READ_PREFIXES_MAX or not is_each_valid:
        raise AdapterError(
            f"read_prefixes must be a sequence of at most {READ_PREFIXES_MAX} byte strings "
            f"of at most {TEXT_BYTES_MAX} bytes"
        )
    if not 1 <= lanes <= LANES_MAX:
        raise AdapterError(f"the adapter has {lanes} lanes; the allowed range is 1 to {LANES_MAX}")
