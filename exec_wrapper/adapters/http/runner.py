"""Executes ordered requests on a service: those of clients, management commands, jobs, and groups.

If the service cannot complete a request, or the request's changes cannot be replicated, the adapter undoes the request
and returns a fixed error reply with an empty update. Any client can send such a request, and it fails on every correct
replica, so it must not stop the domain. A change that no request has caused is undone too, because no vote covers it.

The ledger (`outside.ledger`) sees each request first. It returns a `Verdict`, which has the reply and the changes to
its own records, or an `Execution` that the service must run. A *group* is several clients' writes, its *members*, that
are ordered as one request, the *envelope*.
"""

import hashlib
import json
import logging
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import cast

from exec_wrapper.adapters.daemons import clients, lost_writes
from exec_wrapper.adapters.daemons.rules import Step
from exec_wrapper.adapters.daemons.runs import Daemons, is_for_daemon
from exec_wrapper.adapters.daemons.server import ANSWER, PRECEDE, KeptServer, Wish
from exec_wrapper.adapters.errors import Parked, RequestFailed, RequestTimeout, WorkerCrashed
from exec_wrapper.adapters.http.outage import Outage
from exec_wrapper.adapters.http.service import own_request
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.adapters.outside.execution import Execution, Request
from exec_wrapper.adapters.outside.keeper import Keeper
from exec_wrapper.adapters.outside.ledger import BUSY, Verdict
from exec_wrapper.adapters.workers.workers import Workers, operate_dead_jobs
from exec_wrapper.protocol import groups
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import OUTSIDE_STORE
from exec_wrapper.protocol.operator_requests import (
    EXIT_STATUS_HEADER,
    JOB,
    PREFIX,
    RESTART_JOB,
    SCHEDULE,
    SERVER,
    OperatorRequest,
    decode_operator_request,
)
from exec_wrapper.protocol.streams import decode_visit, is_opened
from exec_wrapper.protocol.wire import (
    BACKGROUND_SKIPPED,
    DAEMON_LOST,
    DAEMONS,
    PLANS_RESTARTS,
    REQUESTS_FAILING,
    SERVER_ERROR,
    Notice,
)
from exec_wrapper.service_adapter import Outcome, RequestContext
from exec_wrapper.stores.redis import RedisStore
from exec_wrapper.stores.redis.protocol import CommandFailed
from exec_wrapper.stores.redis.server import DATABASES
from exec_wrapper.stores.redis.server import NAME as REDIS
from exec_wrapper.stores.store import UnsupportedChange

_logger = logging.getLogger(__name__)

Work = Callable[[RequestContext], http.HttpReply]
_RESTART = OperatorRequest(JOB, RESTART_JOB).encode()
_PRECEDE = OperatorRequest(JOB, SERVER, [PRECEDE]).encode()
_FAILURE = re.compile(rb"HTTP/1.1 (?:([45]\d\d [ -~]{0,40})|(?:.+\r\n)+(%s: [1-9]\d*))" % EXIT_STATUS_HEADER)
_GROUP_REPLY_BYTES = 256 * 1024
"""A group ends early once its replies have this size."""

WINDOW = 20
FAILURES_MIN = 5
"""The share of failures is high from this many of the last `WINDOW` requests."""
_FAILURES = (
    http.CRASHED,
    http.TIMED_OUT,
    http.WORK_NOT_FINISHED,
    http.DISK_FULL,
    http.UNSUPPORTED,
    http.ENDLESS_REPLY,
    http.UNREPLICATED,
    lost_writes.UNREPLICATED,
    clients.NOT_ADMITTED,
    clients.NOT_CONTINUED,
)


def _cause_of(failure: http.HttpReply) -> str:
    return (http.header_value(failure.header_lines, http.ERROR_HEADER.lower()) or b"").decode()


class RecentFailures:
    """Notices when the service fails on a high share of its requests. Lanes may count at the same time."""

    def __init__(self, report: Callable[[str], None], outage: Outage) -> None:
        """`report` gets the cause of each failure while the share is high, and an empty text when it no longer is."""
        self._report, self._outage = report, outage
        self._has_failed: deque[bool] = deque(maxlen=WINDOW)
        self._is_high = False
        self._lock = threading.Lock()

    def count(self, request: bytes, reply: http.HttpReply) -> None:
        """Note the reply to one request."""
        has_failed = reply in _FAILURES
        with self._lock:
            self._has_failed.append(has_failed)
            is_error = self._outage.count(request, reply.status)
            was_high, self._is_high = self._is_high, sum(self._has_failed) >= FAILURES_MIN or self._outage.is_open
            if self._is_high and has_failed:
                self._report(_cause_of(reply))
            elif self._outage.is_open and is_error:
                self._report(SERVER_ERROR + str(reply.status))
            elif was_high and not self._is_high:
                self._report("")


class Runner:
    """Runs one request at a time on the service of an `Upkeep`."""

    def __init__(self, upkeep: Upkeep) -> None:
        description, notify = upkeep.description, upkeep.notices.append
        self._upkeep, self._description, self._state, self._service = upkeep, description, upkeep.state, upkeep.service
        self.result_bytes_max = 2**31
        self.last_write: RequestContext | None = None
        outage = Outage(request.path for request in description.warm_up)
        self.failures = RecentFailures(lambda text: notify(Notice(REQUESTS_FAILING, text)), outage)
        self._workers = Workers(description.workers, self._call_redis, self._service.run_command, notify)
        self._keeper = Keeper(description, self._state.stores, self._waiting_jobs, notify)
        self._ledger = self._keeper.ledger
        self._daemons = upkeep.memory = Daemons(upkeep, self._keeper)
        is_kept = description.keeps_server
        self._server = KeptServer(upkeep, self._keeper, self._daemons, self.failures.count) if is_kept else None
        self._repeats_notices = True

    def close(self) -> None:
        """Release what the `Upkeep` does not own."""
        if self._server:
            self._server.close()

    def take_notices(self) -> list[Notice]:
        """Return what the operator should learn about the service, once."""
        own = [self._upkeep.notices.popleft() for _ in range(len(self._upkeep.notices))]
        repeats, self._repeats_notices = self._repeats_notices, False
        if repeats and self._daemons:
            own.append(Notice(PLANS_RESTARTS, SERVER if self._server else DAEMONS))
        if self._daemons:
            own += self._daemons.take_notices(repeats)
        return own + self._upkeep.exits.take_notices() + self._keeper.take_report()

    def repeat_notices(self) -> None:
        """Have the next `take_notices` report the lasting conditions again."""
        self._repeats_notices = True

    # ── requests ──

    def limit_results(self, bytes_max: int) -> None:
        """See `Rewindable`."""
        self.result_bytes_max = self._keeper.result_bytes_max = bytes_max
        self._upkeep.exits.limit_items(bytes_max)
        self._state.limit_updates(bytes_max)

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """See `ServiceAdapter`."""
        members = groups.decode_envelope(request)
        outcome = self._execute_one(request, context) if members is None else self._execute_group(members, context)
        self._upkeep.notifications.keep(context.sequence)
        self._service.cache_files.settle()
        self._upkeep.lanes.note_update(outcome.update)
        if outcome.update:
            self._daemons.note_update(context.sequence)
        return outcome

    def _execute_one(self, request: bytes, context: RequestContext) -> Outcome:
        """Execute a request that is not an envelope, and note whether the application must then be restarted."""
        context = self._upkeep.with_free_time(context)
        step = self._keeper.begin(request, context)
        if isinstance(step, Verdict):
            has_redis = isinstance(self._state.stores.get(REDIS), RedisStore)  # A directory may have that name too.
            if has_redis and request.startswith(PREFIX) and step.reply.status == 200:
                reply, update = self._carry_out_with_dead_jobs(step, request, context)
            else:
                reply, update = self._carry_out(step, context)
        else:
            is_run = is_for_daemon(step.request.job)
            if self._server and (wish := self._wish(step)):
                result = self._perform_wish(self._server, wish, step)
            else:
                result = self._perform_run(step) if is_run else self._perform(step, request)
            if result is None:
                self._state.skip(context.sequence)
                return Outcome(DAEMON_LOST, b"")
            reply, update = result
            self.last_write = context if update else None
            self._upkeep.is_restart_due |= self._upkeep.exits.has_used_workers or self._service.lacks_workers
        if self._state.cursor() <= context.sequence:
            self._state.skip(context.sequence)
        method, bytes_max = request[:5].partition(b" ")[0], self.result_bytes_max - len(update)
        return Outcome(http.canonical_reply(reply, method, context.timestamp_us, bytes_max), update)

    def prepare_next_request(self) -> None:
        """Use idle time to undo stray changes, and for the preparation that would delay the request after a write.

        Calling this is optional.
        """
        context, self.last_write = self.last_write, None
        are_stores_in_use = self._upkeep.is_snapshot_open or self._upkeep.lanes.is_read_only
        if are_stores_in_use or not self._service.are_databases_running():
            return
        if self._upkeep.is_restart_due:
            self._upkeep.prepare_service()
        if context is not None:
            self._upkeep.undo_strays(self._upkeep.are_databases_quiet)
            self._upkeep.begin_request(context)
            # Unless they are quiet, this also makes the databases skip the statements that the stores just ran.
            self._upkeep.undo_strays(self._upkeep.are_databases_quiet)
        elif self._upkeep.strays.is_check_due():
            self._upkeep.undo_strays()

    def _plan(self, wanted: Request) -> Work | http.HttpReply:
        """Return either the work to run or, if the service is not needed, the reply."""
        if wanted.job is not None:
            return partial(self._workers.work, *wanted.job)
        if wanted.payload.startswith(PREFIX):
            return self._plan_operator_request(decode_operator_request(wanted.payload))
        request = http.parse_request(wanted.payload)
        if request is None:
            return http.MALFORMED
        return http.find_refusal(self._description.refusals, request) or self._sending(request)

    def _plan_operator_request(self, request: OperatorRequest | None) -> Work | http.HttpReply:
        if request is None:
            return http.MALFORMED
        kind, name, arguments, text = request
        if kind == SCHEDULE:
            schedule = json.dumps({job.name: job.interval_s for job in self._description.periodic})
            return http.HttpReply(200, b"OK", [b"Content-Type: application/json"], [schedule.encode()])
        if kind == JOB:
            job = next((job for job in self._description.periodic if job.name == name), None)
            if job is None:
                return http.error_reply(404, "unknown-job", f"The service has no periodic job {name!r}.")
            if job.request is not None:
                return self._sending(own_request(job.request, self._description))
            name, *arguments = job.command
        commands = {command.name: command for command in self._description.commands}
        if name not in commands:
            known = ", ".join(sorted(commands)) or "none"
            message = f"The service has no command {name!r}; it has: {known}."
            return http.error_reply(404, "unknown-command", message)
        command = commands[name]
        return lambda context: self._service.run_command(command, arguments, text, context, self.result_bytes_max)

    def _sending(self, request: http.HttpRequest) -> Work:
        return lambda context: self._service.request(request, context, self.result_bytes_max)

    def _perform(self, execution: Execution, payload: bytes) -> tuple[http.HttpReply, bytes] | None:
        """Return the reply and the update of a request, or None if this replica has lost the kept server."""
        work, context = self._plan(execution.request), execution.ordered
        if payload == _RESTART:
            self._upkeep.prepare_service()
            return self._carry_out(self._daemons.prepare_restart(context.timestamp_us), context)
        if isinstance(work, http.HttpReply):
            return self._carry_out(self._ledger.fail(execution, work), context)
        if self._server and self._server.must_precede(context.timestamp_us):
            own = context._replace(seed=hashlib.sha256(_PRECEDE + context.seed).digest())
            result = self._perform_wish(self._server, PRECEDE, cast(Execution, self._ledger.begin(_PRECEDE, own)))
            if result is None or result[1]:  # An undo of the work must not cost the server's writes and its memory.
                return result and (m.Status(m.BUSY).reply(BUSY), result[1])
        self._upkeep.prepare_service()
        reply, update = self._attempt(execution, partial(self._run, work, execution))
        self._service.resume_application()
        self.failures.count(execution.request.payload, reply)
        if execution.resume:
            self._report_failed_job(execution.request.payload, reply)
        return reply, update

    def _perform_run(self, execution: Execution) -> tuple[http.HttpReply, bytes] | None:
        """Take a daemon's step. Return None if this replica has lost the daemon."""
        self._upkeep.prepare_service()
        step, verdict = self._daemons.plan(execution)
        if verdict is not None:
            return self._carry_out(verdict, execution.ordered)
        if step is Step.LOST:
            return None
        return self._attempt(execution, lambda: self._daemons.run(execution, step), [OUTSIDE_STORE])

    def _wish(self, execution: Execution) -> Wish | None:
        """Return what a request asks of the kept server, if anything."""
        wanted = execution.request
        if wanted.job is not None:
            return None
        if execution.resume and self._ledger.is_parked(execution.resume.id):
            return ANSWER
        if not wanted.payload.startswith(PREFIX):
            request = http.parse_request(wanted.payload)
            return None if request is None or http.find_refusal(self._description.refusals, request) else request
        if visit := decode_visit(wanted.payload):
            return visit
        operator = decode_operator_request(wanted.payload)
        if operator is None or operator.kind != JOB:
            return None
        if operator.name in (SERVER, RESTART_JOB):
            return next(iter(operator.arguments), operator.name)
        page = next((job.request for job in self._description.periodic if job.name == operator.name), None)
        return own_request(page, self._description) if page else None

    def _perform_wish(
        self, server: KeptServer, wish: Wish, execution: Execution
    ) -> tuple[http.HttpReply, bytes] | None:
        """Run the kept server. Return None if this replica has lost it."""
        context = execution.ordered
        self._upkeep.prepare_service()
        if server.is_lost(wish):
            return None

        def fail(error: http.HttpReply) -> Verdict:
            verdict = self._ledger.fail(execution, error)
            ended = server.end(error, context.timestamp_us, _cause_of(error))
            return verdict._replace(writes={**verdict.writes, **ended.writes})

        if (decided := server.decide(wish, execution, self.result_bytes_max)) is not None:
            reply, update = self._carry_out(decided, context)
        else:
            run = partial(server.run, wish, execution, self.result_bytes_max)
            reply, update = self._attempt(execution, run, fail=fail)
        if isinstance(wish, http.HttpRequest) and not (self._ledger.is_held or is_opened(reply)):
            self.failures.count(execution.request.payload, reply)
        server.ring(context)
        return reply, update

    def _attempt(
        self,
        execution: Execution,
        run: Callable[[], Verdict],
        unread: list[str] | None = None,
        fail: Callable[[http.HttpReply], Verdict] | None = None,
    ) -> tuple[http.HttpReply, bytes]:
        """Call `run` and capture the update, or undo a failure. If given, only the `unread` stores are examined."""
        context, fail = execution.ordered, fail or partial(self._ledger.fail, execution)
        self._upkeep.begin_request(execution.request.context)
        try:
            if self._upkeep.start_if_ordered(execution.request.context):
                unread = None
            if not (unread or execution.is_tentative):
                self._daemons.end_subscriptions()
            self._take_notification()
            messages = self._service.shim.database_messages
            verdict = run()
            if not verdict.keeps_changes:
                return self._carry_out(verdict, context)
            if self._take_notification() and not verdict.writes:  # Only a request with an update can be undone (Z10).
                unread = [OUTSIDE_STORE]
                verdict = verdict if self._state.read_early() else verdict._replace(writes=self._ledger.mark(execution))
            self._keeper.write(verdict)
            messages = messages if unread else self._service.shim.database_messages
            update = self._state.capture(context.sequence, unread)
            self._upkeep.captured_messages = messages
        except (RequestFailed, UnsupportedChange) as error:
            _logger.warning("undoing request %d: %s: %s", context.sequence, type(error).__name__, error)
            self._daemons.forget_from(context.sequence)
            return self._carry_out(fail(self._upkeep.undo(error)), context)
        if len(update) + http.ERROR_REPLY_BYTES_MAX > self.result_bytes_max:
            message = "undoing request %d: its update of %d bytes exceeds [limits] frame_bytes_max"
            _logger.warning(message, context.sequence, len(update))
            self._upkeep.rewind(context.sequence)
            return self._carry_out(fail(http.UPDATE_TOO_LARGE), context)
        return verdict.reply, update

    def _take_notification(self) -> bool:
        """Return whether the service has sent one since the last call, and has daemons that may listen."""
        return self._service.shim.take_notification() and bool(self._daemons)

    def _run(self, work: Work, execution: Execution) -> Verdict:
        """Execute a request until it ends or needs an answer. Undo its changes unless the verdict keeps them."""
        try:
            with self._upkeep.exits.open_for(execution):
                reply = work(execution.request.context)
        except Parked:
            return self._keeper.park(execution, self._interrupt(self._ledger.needs_prefix(execution)))
        has_changes = execution.is_tentative and (self._take_notification() or bool(self._state.peek()))
        verdict = self._ledger.finish(execution, reply, has_changes)
        if not verdict.keeps_changes:
            self._upkeep.are_caches_stale = True
            with self._upkeep.paused():
                self._upkeep.discard()
        return verdict

    def _report_failed_job(self, payload: bytes, continued: http.HttpReply) -> None:
        """Report a periodic job that has failed after an outside call. Only the gateway sees that reply."""
        job = decode_operator_request(payload) if payload.startswith(PREFIX) else None
        if job is None or job.kind != JOB:
            return
        if failure := _FAILURE.match(b"".join(continued.body or ())[: http.HEAD_BYTES_MAX]):
            cause = (failure[1] or failure[2]).decode()
            text = f"the periodic job {job.name} has failed after an outside call: {cause}"
            self._upkeep.notices.append(Notice(BACKGROUND_SKIPPED, text))

    def _interrupt(self, needs_changes: bool) -> bytes:
        """Kill whatever waits for an answer, and undo the request. Return the changes that such a crash has left.

        The application stays paused, because the start of a new worker would look like a timer's write.
        """
        self._service.kill_callers()
        self._upkeep.exits.has_used_workers = False
        self._upkeep.end_statements()
        if not self._service.are_databases_running():
            raise RequestFailed("a database has exited")
        changes = self._state.peek() if needs_changes else b""
        self._upkeep.discard()
        return changes

    def _carry_out(self, verdict: Verdict, context: RequestContext) -> tuple[http.HttpReply, bytes]:
        """Apply a verdict; return its reply and update. The service must have left no change in the stores."""
        if not verdict.writes:  # An idle poll touches nothing.
            return verdict.reply, b""
        with self._upkeep.working_on_stores():
            if verdict.prefix:
                self._upkeep.undo_strays()
                self._state.include(verdict.prefix, context.sequence)
                self._upkeep.are_caches_stale = True
            self._keeper.write(verdict)
            return verdict.reply, self._state.capture(context.sequence, [OUTSIDE_STORE])

    def _carry_out_with_dead_jobs(
        self, verdict: Verdict, payload: bytes, context: RequestContext
    ) -> tuple[http.HttpReply, bytes]:
        """Like `_carry_out`, for an operator's request about the outbox, which also covers the dead list."""
        _, action, ids, _ = cast(OperatorRequest, decode_operator_request(payload))
        dead_lists = [self._workers.dead_list(context.timestamp_us, database) for database in range(DATABASES)]
        with self._upkeep.working_on_stores():
            self._upkeep.undo_strays()
            try:
                reply = operate_dead_jobs(dead_lists, action, ids, verdict.reply, not self._ledger.is_held)
            except CommandFailed as error:
                self._upkeep.discard()
                return http.error_reply(500, "job-failed", f"Redis has refused a command: {error}"), b""
            if reply.status == 200:
                self._keeper.write(verdict)
            update = self._state.capture(context.sequence, [REDIS, OUTSIDE_STORE])
        if len(update) + sum(map(len, reply.body or ())) + http.ERROR_REPLY_BYTES_MAX > self.result_bytes_max:
            self._upkeep.rewind(context.sequence)
            return http.UPDATE_TOO_LARGE, b""
        return reply, update

    def _waiting_jobs(self, timestamp_us: int) -> dict[str, str]:
        if self._description.workers and not self._service.are_databases_running():
            self._upkeep.prepare_stores()
        return {**self._workers.waiting(timestamp_us), **self._daemons.waiting(timestamp_us)}

    def _call_redis(self, timestamp_us: int, database: int, *command: bytes) -> object:
        return cast(RedisStore, self._state.stores[REDIS]).call(timestamp_us, *command, database=database)

    # ── groups ──

    def _execute_group(self, members: list[bytes], context: RequestContext) -> Outcome:
        """Execute the members of an envelope with one update. If anything unusual happens, execute none (W2)."""
        outcome = None
        if self._description.http_address and self._ledger.allows_groups and not self._server:
            self._upkeep.prepare_service()
            outcome = self._attempt_group(members, context)
            self._service.resume_application()
        self.last_write = context if outcome else None
        self._upkeep.is_restart_due |= self._upkeep.exits.has_used_workers or self._service.lacks_workers
        if outcome is None:
            self._state.skip(context.sequence)
        return outcome or Outcome(groups.encode_replies([]), b"")

    def _attempt_group(self, members: list[bytes], context: RequestContext) -> Outcome | None:
        """Run the members and capture their update. If that fails or is too large, undo it and return None."""
        try:
            reply = groups.encode_replies(self._run_members(members, context))
            update = self._state.capture_group(context.sequence, hashlib.sha256(context.seed + reply).digest())  # W3
        except (Parked, RequestFailed, UnsupportedChange) as error:
            _logger.info("undoing group %d: %s: %s", context.sequence, type(error).__name__, error)
            self._service.kill_callers()  # They may remember the members that have succeeded.
            self._upkeep.exits.has_used_workers = False
            self._upkeep.end_statements()
            self._upkeep.undo(WorkerCrashed("a member waits for an answer") if isinstance(error, Parked) else error)
            return None
        if len(reply) + len(update) + http.ERROR_REPLY_BYTES_MAX <= self.result_bytes_max:
            return Outcome(reply, update)
        self._service.kill_callers()
        self._upkeep.rewind(context.sequence)
        return None

    def _run_members(self, members: list[bytes], context: RequestContext) -> list[bytes]:
        replies: list[bytes] = []
        self._daemons.end_subscriptions()
        deadline_s = time.monotonic() + self._description.request_timeout_ms / 1000
        free_us, _ = 0, self._service.shim.take_tick_count()
        for member, agreed in zip(members, member_contexts(context, len(members)), strict=True):
            own = self._upkeep.with_free_time(agreed, free_us)
            if self._upkeep.exits.has_used_workers or sum(map(len, replies)) >= _GROUP_REPLY_BYTES:
                break
            if time.monotonic() > deadline_s:  # The cell limits the total time.
                raise RequestTimeout("its members together exceed the time for one request")
            reply = self._run_member(cast(Execution, self._ledger.begin(member, own)))
            free_us = own.timestamp_us + self._service.shim.take_tick_count() + 1
            self.failures.count(member, reply)
            replies.append(http.canonical_reply(reply, b"POST", own.timestamp_us, self.result_bytes_max))
        return replies

    def _run_member(self, execution: Execution) -> http.HttpReply:
        work = self._plan(execution.request)
        if isinstance(work, http.HttpReply):
            return work
        self._upkeep.begin_request(execution.ordered)
        self._upkeep.start_if_ordered(execution.ordered)
        with self._upkeep.exits.open_for(execution):
            reply = work(execution.ordered)
        verdict = self._ledger.finish(execution, reply, has_changes=False)
        assert verdict.keeps_changes, "a group begins only while no request has the hold"
        self._keeper.write(verdict)
        messages = self._service.shim.database_messages
        self._state.gather()
        self._upkeep.captured_messages = messages
        return verdict.reply


def member_contexts(context: RequestContext, count: int) -> Iterator[RequestContext]:
    """Yield a time and a seed for each member of an envelope. The cell has reserved the times before its own."""
    for index in range(count):
        seed = hashlib.sha256(b"member %d " % index + context.seed).digest()
        yield context._replace(timestamp_us=context.timestamp_us - (count - 1 - index) * groups.STEP_US, seed=seed)
