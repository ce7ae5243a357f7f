"""Where RQ, Celery, Sidekiq and a custom command keep their jobs in Redis, and what a job says about itself. No I/O.

A service can put anything into a queue, so every function here accepts any bytes as a job.
"""

import json
import re
from datetime import UTC, datetime
from itertools import accumulate
from typing import Any, NamedTuple

from exec_wrapper.protocol.description import Worker

RQ, CELERY, SIDEKIQ = "rq", "celery", "sidekiq"
_CELERY_PRIORITIES = (b"", b"\x06\x163", b"\x06\x166", b"\x06\x169")
"""Celery has one list for each of four ranges of priorities. These end their keys."""
_LEVELS_MAX = 500
"""A deeper job is not parsed. The parser's own limit depends on the stack and on the version of Python."""
_STRING = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"?', re.DOTALL)
_BRACKET = re.compile(rb"[][{}]")


class Queue(NamedTuple):
    """A Redis list of jobs."""

    key: bytes
    is_reversed: bool
    """Whether the next job is the last element of the list, and not the first."""


def queues(worker: Worker) -> list[Queue]:
    """Return the worker's queues, the most urgent first."""
    names = [name.encode() for name in worker.queues]
    if worker.preset == CELERY:
        return [Queue(name + priority, True) for priority in _CELERY_PRIORITIES for name in names]
    if worker.preset == SIDEKIQ:
        return [Queue(b"queue:" + name, True) for name in names]
    if worker.preset == RQ:
        return [Queue(b"rq:queue:" + name, False) for name in names]
    return [Queue(name, worker.take_from == "right") for name in names]


def schedules(worker: Worker) -> dict[bytes, Queue]:
    """Return the sorted sets in which the service puts jobs for later, each with the queue that they are for.

    The score of a job is the time at which it is due, in seconds.
    """
    if worker.preset == CELERY:
        return {}
    if worker.preset == SIDEKIQ:
        return dict.fromkeys((b"schedule", b"retry"), queues(worker)[0])
    pattern = b"rq:scheduled:%s" if worker.preset == RQ else b"%s:delayed"
    return {pattern % worker.queues[index].encode(): queue for index, queue in enumerate(queues(worker))}


def destination(worker: Worker, job: bytes, default: Queue) -> Queue:
    """Return the queue for a job from one of the `schedules`. All queues of Sidekiq share theirs."""
    name = _text(job, "queue") if worker.preset == SIDEKIQ else ""
    return Queue(b"queue:" + name.encode(errors="replace"), True) if name else default


def not_before_us(worker: Worker, job: bytes) -> int:
    """Return when a job in a queue is due, or 0. Celery queues a job with a countdown at once."""
    return _celery_time_us(job, "eta") if worker.preset == CELERY else 0


def has_expired(job: bytes, now_us: int) -> bool:
    """Return whether a job is a task that Celery would discard, because it is too late for it."""
    return 0 < _celery_time_us(job, "expires") < now_us


def data_key(queue_key: bytes, job: bytes) -> bytes:
    """Return the key of a job's function and arguments, if its queue has only its id, as RQ's has. Otherwise empty."""
    return b"rq:job:" + job if queue_key.startswith(b"rq:queue:") else b""


def _celery_time_us(job: bytes, header: str) -> int:
    try:
        moment = datetime.fromisoformat(_text(job, "headers", header))
        return round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000_000)
    except (ValueError, OverflowError):
        return 0


def title(worker: Worker, job: bytes) -> str:
    """Return the name and id that the library has given to a job. Its arguments may be private, and are left out."""
    if worker.preset == RQ:
        return job.decode(errors="replace")
    if worker.preset == CELERY:
        return f"{_text(job, 'headers', 'task')} {_text(job, 'headers', 'id')}"
    if worker.preset == SIDEKIQ:
        return f"{_text(job, 'wrapped') or _text(job, 'class')} {_text(job, 'jid')}"
    return ""


def _text(job: bytes, *path: str) -> str:
    """Return the string at `path` in a JSON document; empty if there is none."""
    if _is_too_deep(job):
        return ""
    try:
        value: Any = json.loads(job.decode(errors="surrogatepass"))
        for name in path:
            value = value[name]
    except (ValueError, LookupError, TypeError):
        return ""
    return value if isinstance(value, str) else ""


def _is_too_deep(job: bytes) -> bool:
    if job.count(b"[") + job.count(b"{") <= _LEVELS_MAX:
        return False
    brackets = _BRACKET.findall(_STRING.sub(b"", job))
    return any(level > _LEVELS_MAX for level in accumulate(1 if bracket in b"[{" else -1 for bracket in brackets))
