"""Moves jobs between a worker's queues, the jobs that wait for their time, and the dead list.

All of these are in Redis. Each move is therefore part of its request's update, and is voted on and undone with it.
"""

import hashlib
import json
from collections.abc import Callable
from typing import Any, NamedTuple

from exec_wrapper.adapters.workers import layouts
from exec_wrapper.adapters.workers.layouts import Queue
from exec_wrapper.protocol.description import Worker

Call = Callable[..., Any]
"""Executes a Redis command, given as byte strings, at the time of the current request, and returns its reply."""

MOVES_MAX = 100
"""How many due jobs one request moves from each sorted set to their queues."""
_DEAD = b"spare:dead"
"""A hash from the id of a dead job to its `DeadJob`."""
_DEAD_JOBS = b"spare:dead:jobs"
"""A hash from the id of a dead job to the element that was in the queue."""
_ATTEMPTS = b"spare:attempts"
"""A hash from the digest of a job to the number of its failed attempts."""


class Job(NamedTuple):
    """The next element of a queue."""

    queue: Queue
    content: bytes
    failures: int

    @property
    def digest(self) -> bytes:
        """Equal for all attempts at the job."""
        return hashlib.sha256(b"%s\0%s" % (self.queue.key, self.content)).hexdigest()[:32].encode()

    @property
    def token(self) -> str:
        """Names the next attempt, so that a repeated message about an earlier one has no effect."""
        return f"{self.digest.decode()}.{self.failures}"


class DeadJob(NamedTuple):
    """An entry of the dead list."""

    id: str
    worker: str
    title: str
    attempts: int
    error: str
    died_us: int
    size: int
    key: str
    is_reversed: bool


class DeadList:
    """The dead jobs in one database, including those of workers that the description no longer has."""

    def __init__(self, call: Call, now_us: int) -> None:
        self._call = call
        self._now_us = now_us

    def add(self, dead: DeadJob, content: bytes) -> None:
        """Add a job, and note that its death is still to be reported."""
        self._call(b"HSET", _DEAD, dead.id.encode(), json.dumps(dead._asdict()).encode())
        self._call(b"HSET", _DEAD_JOBS, dead.id.encode(), content)
        self._call(b"RPUSH", _unreported(dead.worker), dead.id.encode())

    def ids(self) -> list[str]:
        """Return the ids of all dead jobs, sorted."""
        return sorted(dead_id.decode(errors="replace") for dead_id in self._call(b"HKEYS", _DEAD))

    def find(self, dead_id: str) -> DeadJob | None:
        """Return the entry with this id."""
        try:
            return DeadJob(**json.loads(self._call(b"HGET", _DEAD, dead_id.encode())))
        except (TypeError, ValueError):
            return None

    def content(self, dead: DeadJob) -> bytes:
        """Return the job as it was in its queue."""
        return self._call(b"HGET", _DEAD_JOBS, dead.id.encode()) or b""

    def next_unreported(self, worker: str) -> str:
        """Return the id of a job of `worker` whose death has not been reported; empty if there is none."""
        dead_id: bytes = self._call(b"LINDEX", _unreported(worker), b"0") or b""
        return dead_id.decode(errors="replace")

    def mark_reported(self, worker: str) -> None:
        """Advance `next_unreported`."""
        self._call(b"LPOP", _unreported(worker))

    def is_given_up(self, dead: DeadJob) -> bool:
        """Return whether the job's library would skip it, because it has expired, or is deleted or cancelled."""
        content = self.content(dead)
        key = layouts.data_key(dead.key.encode(), content)
        if not key:
            return layouts.has_expired(content, self._now_us)
        return bool(self._call(b"HLEN", key) == 0 or self._call(b"HGET", key, b"status") == b"canceled")

    def retry(self, dead: DeadJob) -> None:
        """Move a job to the end of its queue. It gets all its attempts again."""
        key = layouts.data_key(dead.key.encode(), self.content(dead))
        if key:
            self._call(b"PERSIST", key)  # Otherwise RQ's `failure_ttl` could end while the job waits.
        _push(self._call, Queue(dead.key.encode(), dead.is_reversed), self.content(dead))
        self.delete(dead)

    def delete(self, dead: DeadJob) -> None:
        """Forget a job."""
        self._call(b"HDEL", _DEAD, dead.id.encode())
        self._call(b"HDEL", _DEAD_JOBS, dead.id.encode())
        self._call(b"LREM", _unreported(dead.worker), b"-1", dead.id.encode())


class WorkerQueues:
    """The jobs of one worker at the time `now_us`."""

    def __init__(self, worker: Worker, call: Call, now_us: int) -> None:
        self._worker = worker
        self._call = call
        self._now_us = now_us

    def heads(self) -> list[Job]:
        """Return the next job of each queue that has one, the most urgent first."""
        jobs = []
        for queue in layouts.queues(self._worker):
            content = self._call(b"LINDEX", queue.key, b"-1" if queue.is_reversed else b"0")
            if content is not None:
                failures = self._call(b"HGET", _ATTEMPTS, Job(queue, content, 0).digest) or b""
                jobs.append(Job(queue, content, int(failures) if failures.isdigit() else 0))
        return jobs

    def copies(self, job: Job) -> int:
        """Return how many jobs in the queue are equal to `job`."""
        return len(self._call(b"LPOS", job.queue.key, job.content, b"COUNT", b"0"))

    def take(self, job: Job) -> None:
        """Remove one of the `heads` from its queue."""
        self._call(b"RPOP" if job.queue.is_reversed else b"LPOP", job.queue.key)

    def postpone(self, job: Job, due_us: int, unique: str) -> None:
        """Move one of the `heads` aside until `due_us`. `unique` keeps equal jobs apart in the sorted set."""
        self.take(job)
        self._call(b"ZADD", _postponed(job.queue), _score(due_us), b"%s %s" % (unique.encode(), job.content))

    def set_failures(self, job: Job, count: int) -> None:
        """Record how many attempts at a job have failed."""
        if count:
            self._call(b"HSET", _ATTEMPTS, job.digest, b"%d" % count)
        elif job.failures:
            self._call(b"HDEL", _ATTEMPTS, job.digest)

    def has_due_jobs(self) -> bool:
        """Return whether `queue_due_jobs` would move a job."""
        return any(self._due(key, 1) for key in self._sorted_sets())

    def queue_due_jobs(self) -> None:
        """Move jobs whose time has come to the end of their queues."""
        for key, (queue, is_ours) in self._sorted_sets().items():
            for member in self._due(key, MOVES_MAX):
                self._call(b"ZREM", key, member)
                if is_ours:
                    _push(self._call, queue, member.partition(b" ")[2])
                else:
                    _push(self._call, layouts.destination(self._worker, member, queue), member)

    def _sorted_sets(self) -> dict[bytes, tuple[Queue, bool]]:
        ours = {_postponed(queue): (queue, True) for queue in layouts.queues(self._worker)}
        return {**ours, **{key: (queue, False) for key, queue in layouts.schedules(self._worker).items()}}

    def _due(self, key: bytes, count: int) -> list[bytes]:
        return list(self._call(b"ZRANGEBYSCORE", key, b"-inf", _score(self._now_us), b"LIMIT", b"0", b"%d" % count))


def _push(call: Call, queue: Queue, content: bytes) -> None:
    call(b"LPUSH" if queue.is_reversed else b"RPUSH", queue.key, content)


def _score(time_us: int) -> bytes:
    return b"%d.%06d" % divmod(time_us, 1_000_000)


def _postponed(queue: Queue) -> bytes:
    return b"spare:postponed:" + queue.key


def _unreported(worker: str) -> bytes:
    return b"spare:dead:unreported:" + worker.encode()
