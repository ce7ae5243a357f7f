"""Executes the gateway's `work` messages. Each takes one step for one worker, and names that step with a token.

Taking a job from its queue and the job's changes are one update, and an attempt that fails is undone. A job therefore
commits once. An attempt can fail in ways that leave no update at all, for example if the replicas disagree about it.
So a failure is counted by a request of its own, which the gateway orders and which runs none of the service's code.
"""

import hashlib
import json
import logging
import re
from collections.abc import Callable, Sequence
from functools import partial

from exec_wrapper.adapters.errors import JobFailed, RequestFailed
from exec_wrapper.adapters.outside.outbox import SHOWN_MAX
from exec_wrapper.adapters.workers import layouts
from exec_wrapper.adapters.workers.queues import Call, DeadJob, DeadList, Job, WorkerQueues
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import Command, Worker
from exec_wrapper.protocol.operator_requests import EXIT_STATUS_HEADER
from exec_wrapper.protocol.wire import JOB_DEAD, Notice
from exec_wrapper.service_adapter import RequestContext
from exec_wrapper.stores.redis.protocol import CommandFailed
from exec_wrapper.stores.store import StoreError

_logger = logging.getLogger(__name__)

RunCommand = Callable[[Command, Sequence[str], str, RequestContext, int], http.HttpReply]
INTERRUPTED = "interrupted after an outside call that may have taken effect"
RETRY_S_MAX = 3600
"""The wait before the next attempt stops doubling here."""
_DUE = "due"
"""The token of the step that moves due jobs to their queues. The step that reports a dead job has the job's id."""
_OUTPUT_BYTES_MAX = 16 << 20
_LOGGED_BYTES_MAX = 8192
_TEXT_CHARACTERS_MAX = 300

HELD = http.error_reply(503, "busy", "A request is waiting for an outside call. Nothing was changed; try again.")


class Workers:
    """The workers of a description."""

    def __init__(
        self, workers: Sequence[Worker], call: Call, run_command: RunCommand, notify: Callable[[Notice], None]
    ) -> None:
        """`call` takes the agreed time, a database and a Redis command. `run_command` is that of `Service`."""
        self._workers = {worker.command.name: worker for worker in workers}
        self._call = call
        self._run_command = run_command
        self._notify = notify

    def waiting(self, timestamp_us: int) -> dict[str, str]:
        """Return the token of the next step of each worker that has one. Changes nothing."""
        tokens = {name: self._next(worker, timestamp_us) for name, worker in self._workers.items()}
        return {name: token for name, token in tokens.items() if token}

    def work(self, name: str, token: str, failure: str, context: RequestContext) -> http.HttpReply:
        """Take the step `token`, or count its `failure`, unless the step is past. The reply has the next token.

        Raises:
            RequestFailed: the step has failed, and the caller must undo it.
        """
        worker = self._workers.get(name)
        if worker is None:
            return http.error_reply(404, "unknown-worker", f"The service has no worker {name!r}.")
        try:
            self._step(worker, token, _printable(failure), context)
            body = json.dumps({"next": self._next(worker, context.timestamp_us)})
        except CommandFailed as error:
            raise JobFailed(_printable(f"Redis has refused a command: {error}")) from error
        except StoreError as error:
            raise RequestFailed(str(error)) from error
        return http.HttpReply(200, b"OK", [b"Content-Type: application/json"], [body.encode()])

    def dead_list(self, timestamp_us: int, database: int) -> DeadList:
        """Return the dead list in a database, for a request with this time."""
        return DeadList(partial(self._call, timestamp_us, database), timestamp_us)

    def _queues(self, worker: Worker, timestamp_us: int) -> WorkerQueues:
        return WorkerQueues(worker, partial(self._call, timestamp_us, worker.database), timestamp_us)

    def _next(self, worker: Worker, timestamp_us: int) -> str:
        queues = self._queues(worker, timestamp_us)
        try:
            dead_id = self.dead_list(timestamp_us, worker.database).next_unreported(worker.command.name)
            return dead_id or (_DUE if queues.has_due_jobs() else next((job.token for job in queues.heads()), ""))
        except CommandFailed as error:  # The service has put a value of another type under one of the keys.
            _logger.warning("worker %r cannot read its queues: %s", worker.command.name, error)
            return ""

    def _step(self, worker: Worker, token: str, failure: str, context: RequestContext) -> None:
        """Take the step that `token` names: queue the due jobs, report a dead job, or handle the head of a queue."""
        now_us = context.timestamp_us
        queues = self._queues(worker, now_us)
        dead_list = self.dead_list(now_us, worker.database)
        if token == _DUE:
            queues.queue_due_jobs()
        elif token and token == dead_list.next_unreported(worker.command.name):
            dead_list.mark_reported(worker.command.name)
            dead = dead_list.find(token)
            if dead is not None and not failure:
                self._report(worker, dead, context)
        # A more urgent job may have arrived while this one was parked. A custom command would take that one instead.
        for job in queues.heads() if worker.preset else queues.heads()[:1]:
            if job.token != token:
                continue
            if failure:
                self._count_failure(worker, job, failure, context)
            elif (due_us := layouts.not_before_us(worker, job.content)) > now_us:
                queues.postpone(job, due_us, _new_id(context))
            else:
                self._attempt(worker, job, context)

    def _attempt(self, worker: Worker, job: Job, context: RequestContext) -> None:
        queues = self._queues(worker, context.timestamp_us)
        dead_list = self.dead_list(context.timestamp_us, worker.database)
        # If the request is abandoned after an effect, its changes up to that call are kept. The job must then be in
        # the dead list: it has left its queue, and another attempt could repeat the effect.
        dead = _dead_job(worker, job, INTERRUPTED, context)
        dead_list.add(dead, job.content)
        queues.set_failures(job, 0)
        if worker.preset:
            queues.take(job)
            self._run(worker, [], job.content, context)
        else:
            copies = queues.copies(job)
            self._run(worker, [], b"", context)
            if queues.copies(job) >= copies:  # It would be started again at once, for ever.
                raise JobFailed("the command has exited with status 0, but has left the job in its queue")
        dead_list.delete(dead)

    def _count_failure(self, worker: Worker, job: Job, failure: str, context: RequestContext) -> None:
        queues = self._queues(worker, context.timestamp_us)
        if job.failures + 1 < worker.attempts_max:
            wait_s = min(worker.retry_s << job.failures, RETRY_S_MAX)
            queues.set_failures(job, job.failures + 1)
            queues.postpone(job, context.timestamp_us + wait_s * 1_000_000, _new_id(context))
        else:
            queues.set_failures(job, 0)
            queues.take(job)
            dead_list = self.dead_list(context.timestamp_us, worker.database)
            dead_list.add(_dead_job(worker, job, failure, context), job.content)

    def _report(self, worker: Worker, dead: DeadJob, context: RequestContext) -> None:
        """Tell the operator about a dead job. Also tell its library, so that nobody waits for the job's result."""
        names = " ".join(filter(None, (dead.id, dead.title)))
        self._notify(Notice(JOB_DEAD, f"{dead.worker}: {names}: {dead.error}"))
        if worker.preset in (layouts.RQ, layouts.CELERY):
            content = self.dead_list(context.timestamp_us, worker.database).content(dead)
            self._run(worker, [dead.error], content, context)

    def _run(self, worker: Worker, arguments: list[str], job: bytes, context: RequestContext) -> None:
        command = worker.command
        reply = self._run_command(command, arguments, job.decode(errors="replace"), context, _OUTPUT_BYTES_MAX)
        output = b"".join(reply.body or ())[-_LOGGED_BYTES_MAX:].decode(errors="replace").strip()
        status = int(http.header_value(reply.header_lines, EXIT_STATUS_HEADER.lower()) or 0)
        if output:
            _logger.log(logging.WARNING if status else logging.INFO, "output of worker %r:\n%s", command.name, output)
        if status:
            # Replicas vote on this text, and the addresses of objects differ between them.
            last_line = re.sub(r"\b0x[0-9a-f]{6,}", "0x...", output.rpartition("\n")[2])
            raise JobFailed(_printable(last_line) or f"the command has exited with status {status}")


def _dead_job(worker: Worker, job: Job, error: str, context: RequestContext) -> DeadJob:
    return DeadJob(
        id=_new_id(context),
        worker=worker.command.name,
        title=_printable(layouts.title(worker, job.content))[:100],
        attempts=job.failures + 1,
        error=error,
        died_us=context.timestamp_us,
        size=len(job.content),
        key=job.queue.key.decode(),
        is_reversed=job.queue.is_reversed,
    )


def _new_id(context: RequestContext) -> str:
    return "job-" + hashlib.sha256(b"spare job\0" + context.seed).hexdigest()[:16]


def _printable(text: str) -> str:
    return re.sub(r"[^ -~]", "?", text.strip()[:_TEXT_CHARACTERS_MAX])


def operate_dead_jobs(
    dead_lists: Sequence[DeadList], action: str, ids: Sequence[str], reply: http.HttpReply, may_change: bool
) -> http.HttpReply:
    """List, retry or delete dead jobs, and add them to the `reply` of `Outbox.operate` for the same arguments.

    They appear as failed items of the kind "job". Without `may_change`, a request that would change a job gets `HELD`.
    Jobs that a retry would not run stay dead, and are listed in "given_up".
    """
    result = json.loads(b"".join(reply.body or ()))
    known = {job_id: dead_list for dead_list in dead_lists for job_id in dead_list.ids()}
    wanted = set(ids or (["all"] if action == "list" else []))
    selected = [known[job_id].find(job_id) for job_id in known if wanted & {"all", "failed", job_id}]
    jobs = sorted(filter(None, selected), key=lambda job: job.died_us)
    result["unknown"] = sorted(set(result["unknown"]) - set(known))
    if action == "list":
        result["failed"] += len(known)
        result["items"] = [*map(_item, jobs), *result["items"]][:SHOWN_MAX]
    elif jobs and not may_change:
        return HELD
    else:
        # An operator who retries all failed mail must not repeat a payment along the way.
        jobs = [job for job in jobs if action == "delete" or job.error != INTERRUPTED or job.id in wanted]
        given_up = [job.id for job in jobs if action == "retry" and known[job.id].is_given_up(job)]
        if given_up:
            result["given_up"] = given_up
            jobs = [job for job in jobs if job.id not in given_up]
        result["changed"] += [job.id for job in jobs]
        for job in jobs:
            if action == "retry":
                known[job.id].retry(job)
            else:
                known[job.id].delete(job)
    return reply._replace(body=[json.dumps(result).encode()])


def _item(job: DeadJob) -> dict[str, object]:
    names = {"id": job.id, "kind": "job", "state": "failed", "worker": job.worker, "name": job.title}
    return {**names, "created_us": job.died_us, "attempts": job.attempts, "error": job.error, "size": job.size}
