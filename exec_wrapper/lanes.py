"""Decides which reads run at the same time and when their answers may leave. Pure: no threads and no adapter.

The result always equals sequential execution. The state is constant while lanes run, so a reply can be wrong in only
one way: an earlier `Execute` turns out to be a write. Therefore:

1. No answer leaves until every earlier `Execute` has finished as a read.
2. `Executed` also waits for every earlier answer. `ReadDone` does not.
3. Once an `Execute` is declined, nothing more starts. When the lanes are idle, that frame and all later ones are taken
   back, to be handled again in order.
4. A `Read` may be detached, so that nothing waits for it, only when every earlier `Execute` has finished as a read. It
   is never taken back.
"""

from exec_wrapper.protocol.wire import Execute, Read, Sync, SyncBefore

UNANSWERED_MAX = 1024
UNANSWERED_BYTES_MAX = 64 * 1024 * 1024
"""Nothing starts while this many requests, or replies of this size, wait behind a slow one."""

Request = Read | Execute
AnySync = Sync | SyncBefore


class Job:
    """A request that was given a lane."""

    __slots__ = ("detached_on", "is_done", "lane", "reply", "request")

    def __init__(self, request: Request, lane: int) -> None:
        """Describe a request that is about to run."""
        self.request = request
        self.lane = lane
        self.is_done = False
        self.detached_on: object | None = None
        """Identifies the connection on which the job was detached, if it was."""
        self.reply: bytes | None = None
        """None while the job runs, and if it was declined."""


class Schedule:
    """The lanes of one adapter, and the frames that they have accepted but not answered."""

    def __init__(self, lanes: int) -> None:
        """Begin with `lanes` idle lanes."""
        self._lanes = lanes
        self._free = list(reversed(range(lanes)))
        """A stack, so that a light load keeps using the same warm lane."""
        self._unanswered: list[Job | AnySync] = []
        self._reply_bytes = 0
        self._is_draining = False  # Nothing starts until `take_back`.

    @property
    def is_idle(self) -> bool:
        """Whether no job is running."""
        return len(self._free) == self._lanes

    @property
    def busy_count(self) -> int:
        """The number of running jobs."""
        return self._lanes - len(self._free)

    @property
    def has_room(self) -> bool:
        """Whether another frame may be accepted."""
        is_full = len(self._unanswered) >= UNANSWERED_MAX or self._reply_bytes >= UNANSWERED_BYTES_MAX
        return bool(self._free) and not is_full and not self._is_draining

    def start(self, request: Request) -> Job:
        """Give a lane to the next frame. Requires `has_room`."""
        job = Job(request, self._free.pop())
        self._unanswered.append(job)
        return job

    def postpone(self, sync: AnySync) -> None:
        """Let later reads overtake a sync, which needs idle lanes but changes nothing that they see.

        They do so only while the sync has to wait for earlier reads anyway; a steady load would otherwise starve it.
        """
        self._unanswered.append(sync)

    def finish(self, job: Job, reply: bytes | None) -> list[Job]:
        """Record a job's reply, or None if it was declined. Return the jobs to answer now, in order."""
        job.is_done, job.reply = True, reply
        self._reply_bytes += len(reply or b"")
        self._is_draining |= reply is None and isinstance(job.request, Execute)
        return self._free_lane(job)

    def can_detach(self, job: Job) -> bool:
        """Return whether a running job is a `Read` that certainly sees the right state."""
        for entry in self._unanswered[: self._unanswered.index(job) + 1]:
            if isinstance(entry, Job) and isinstance(entry.request, Execute) and entry.reply is None:
                return False
        return True

    def detach(self, job: Job) -> list[Job]:
        """Forget a running job. Return the jobs to answer now, in order. Requires `can_detach`."""
        self._unanswered.remove(job)
        return self._free_lane(job)

    def _free_lane(self, job: Job) -> list[Job]:
        self._free.append(job.lane)
        answered = self._release()
        self._reply_bytes -= sum(len(done.reply or b"") for done in answered)
        is_sync_next = bool(self._unanswered) and not isinstance(self._unanswered[0], Job)
        self._is_draining |= is_sync_next
        return answered

    def take_back(self) -> list[Job | AnySync]:
        """Remove and return everything that is unanswered, in order. Requires `is_idle`."""
        taken, self._unanswered = self._unanswered, []
        self._reply_bytes, self._is_draining = 0, False
        return taken

    def _release(self) -> list[Job]:
        """Remove and return the jobs whose answers may leave, by rules 1 and 2."""
        answered: list[Job] = []
        kept: list[Job | AnySync] = []
        are_earlier_answered = True
        for entry in self._unanswered:
            if not isinstance(entry, Job):
                kept.append(entry)
            elif isinstance(entry.request, Execute) and entry.reply is None:
                break
            elif entry.is_done and (are_earlier_answered or isinstance(entry.request, Read)):
                answered.append(entry)
            else:
                kept.append(entry)
                are_earlier_answered = False
        self._unanswered[: len(kept) + len(answered)] = kept
        return answered
