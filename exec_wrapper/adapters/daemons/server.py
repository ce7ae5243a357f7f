"""Runs a kept server: a daemon that also gets the clients' requests. See docs/internals/rules/kept-servers.md.

Its record is a `Life`, as for any daemon. Every request changes the history, since the server may remember it (J1).
"""

import logging
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from http import HTTPStatus

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.adapters.daemons.companions import Companions
from exec_wrapper.adapters.daemons.connection import NO_REPLY, ClientConnection
from exec_wrapper.adapters.daemons.kept import Ending, KeptDaemon
from exec_wrapper.adapters.daemons.lost_writes import LostWrites
from exec_wrapper.adapters.daemons.parking import is_cron
from exec_wrapper.adapters.daemons.rules import Life
from exec_wrapper.adapters.daemons.runs import Daemons
from exec_wrapper.adapters.daemons.steps import Steps, Suspended
from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.adapters.http.disk_guard import DiskGuard
from exec_wrapper.adapters.http.exchange import accepts_connections
from exec_wrapper.adapters.http.service import own_request
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.adapters.outside import losses
from exec_wrapper.adapters.outside.execution import Execution
from exec_wrapper.adapters.outside.keeper import Keeper
from exec_wrapper.adapters.outside.ledger import INTERRUPTED, Verdict
from exec_wrapper.adapters.outside.records import new_id
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import Request
from exec_wrapper.protocol.image_interface import OUTSIDE_DOMAIN_VARIABLE
from exec_wrapper.protocol.operator_requests import RESET, RESTART, RESTART_JOB, RESUME, RUN, SERVER
from exec_wrapper.protocol.wire import WARM_UP_FAILED, Notice
from exec_wrapper.service_adapter import RequestContext

_logger = logging.getLogger(__name__)

Wish = http.HttpRequest | str
"""A request for the server, the argument of the job `SERVER`, `RESTART_JOB`, `ANSWER` or `PRECEDE`."""
ANSWER = "answer"
"""The wish of a gateway that brings the answer to a call."""
PRECEDE = "precede"
"""Like `RUN`, but as the first part of a command or a job, so that the clock has reached the time of its changes."""
_STOPS = (RESTART, RESTART_JOB)
_TICKS = (RUN, RESUME)
_DONE, _HAS_MORE, _HAS_FAILED = (
    http.HttpReply(*status, [], []) for status in ((200, b"OK"), (202, b"Accepted"), (409, b"Conflict"))
)
_DOWN = http.error_reply(503, "service-down", "The service has stopped, and starts again soon. Nothing was changed.")
_DOWN.header_lines.append(b"Retry-After: 1")
_APART_US = 1000
"""Between a reply and the next request, even if the clock is ahead. Programs make names from its milliseconds."""
_RETRY_PAUSE_US = 200_000
_RETRIES: dict[int, int] = {HTTPStatus.SERVICE_UNAVAILABLE: 50}
_CONTAINER_RETRIES = {**_RETRIES, HTTPStatus.BAD_GATEWAY: 300}
"""How often a start requests a page again, by its status. A server may listen before its application is ready."""
_LOST = "too few replicas had its memory, as after a power cut or a request on which they differed"


class KeptServer:
    """The server of one replica. All its attributes are equal on the replicas that have the same history."""

    def __init__(self, upkeep: Upkeep, keeper: Keeper, daemons: Daemons) -> None:
        self._upkeep, self._keeper, self._ledger, self._daemons = upkeep, keeper, keeper.ledger, daemons
        self._processes = [spec for spec in upkeep.description.processes if not spec.is_database]
        self._start_ms = max(spec.ready_timeout_ms for spec in self._processes)
        self._due_us = 0
        """When it has work to do, even if nothing else happens."""
        self._served_us = 0
        """Its time at its last reply."""
        self._leap_us = 0
        """Shortly before the last command or job, whose changes it must not see at an earlier time (J4)."""
        self._lag_us = 0
        """How far its clock stays behind while a call is open, because it has made that call while catching up."""
        self._has_listened = False
        self._pages: list[Request] = []
        """Those that its start has yet to request."""
        self._retries: dict[int, int] = {}
        self._warm_up_failure = ""
        self._companions: Companions
        self._had_cron = False
        """Whether it ran cron when it was last stopped."""
        self._parked = ""
        """The id under which the ledger has parked its first open call."""
        self._request: http.HttpRequest | None = None
        self._connection: ClientConnection | None = None
        self._error: http.HttpReply | None = None
        """Between runs, these three are those of the client that waits for that call (J7)."""
        self._lost: LostWrites

    def is_lost(self, wish: Wish) -> bool:
        """Return whether this replica must abstain, because it lacks the server that has made the state (J2)."""
        return wish != RESET and OUTSIDE_DOMAIN_VARIABLE not in os.environ and self._lacks_server()

    def _lacks_server(self) -> bool:
        history = self._daemons.life(SERVER).history
        return bool(history) and self._daemons.own_history(SERVER) != history

    def must_precede(self, now_us: int) -> bool:
        """Note a command or a job at this time, and return whether the wish `PRECEDE` must be carried out first."""
        life = self._daemons.life(SERVER)
        if not life.history or OUTSIDE_DOMAIN_VARIABLE in os.environ:
            return False
        is_busy = not self._lacks_server() and self._daemons.kept(SERVER).cut_us is not None
        if is_busy or self._ledger.is_held or now_us - life.reached_us <= 2 * rules.LAG_US:
            self._leap_us = now_us - rules.LAG_US
            return False
        return True

    def decide(self, wish: Wish, execution: Execution) -> Verdict | None:
        """Return the verdict, unless the server has to `run`."""
        life, now_us = self._daemons.life(SERVER), execution.ordered.timestamp_us
        if execution.is_tentative and self._ledger.is_held:  # Any request may change the server's memory.
            return self._ledger.finish(execution, _DONE, has_changes=True)
        if wish == RESET:
            return self.end(_DONE, now_us, _LOST)
        is_parked = bool(life.history) and not self._lacks_server() and self._ledger.is_parked(self._parked)
        if execution.resume:  # The life that has made the call may have ended.
            is_awaited = is_parked and execution.resume.id == self._parked
            return None if is_awaited else self._ledger.fail(execution, INTERRUPTED)
        if life.history:
            has_work = now_us >= self._due_us or self._daemons.has_missed_change(SERVER)
            if wish in _TICKS and not has_work and is_parked == bool(self._parked):
                return Verdict(_DONE, {})
            return Verdict(_HAS_MORE, {}) if wish in _STOPS and is_parked else None
        if wish == RESTART_JOB:
            return _verdict(_HAS_FAILED if life.failure else _DONE, rules.held(life, now_us))
        if wish == RESTART or not (wish == RESUME or rules.is_due(life, now_us)):
            return Verdict(_DOWN if isinstance(wish, http.HttpRequest) else _DONE, {})
        return None

    def end(self, reply: http.HttpReply, now_us: int, failure: str) -> Verdict:
        """End the life as after a crash (J6)."""
        self._daemons.kill(SERVER)
        if failure != _LOST and not self._has_listened:
            self._report_start(f"the server does not start: {failure}")
        return _verdict(reply, self._daemons.ended(SERVER, self._daemons.life(SERVER), now_us, failure))

    def run(self, wish: Wish, execution: Execution, body_bytes_max: int) -> Verdict:
        """Start the server if necessary, and let it catch up with the agreed time. Then carry out the wish.

        Raises:
            RequestFailed: the caller must undo the changes, and `end` the life.
        """
        context, life = execution.ordered, self._daemons.life(SERVER)
        now_us, is_new = context.timestamp_us, not life.history or self._lacks_server()
        if is_new:
            life = self._begin(life, context)
        server = self._daemons.kept(SERVER)
        server.follow_clock(now_us)
        server.budget = rules.next_budget(server.budget, server.cut_us, now_us)
        server.sequence = context.sequence
        starts_daemons = self._has_listened and wish in _TICKS and bool(self._companions.startable())
        is_guarded, is_restart = self._has_listened and not starts_daemons, not self._has_listened or wish in _STOPS
        with self._stepping(server, execution, is_guarded, is_restart) as steps:
            if starts_daemons:  # No timer may fire in this run, since its writes outside the stores would pass.
                self._companions.start()
                has_answer, ending = self._pass_answer(server, execution), steps.finish()
            else:
                has_answer, ending = self._catch_up(wish, steps, execution)
            reply, ending = self._carry_out(wish, steps, ending, body_bytes_max)
            while server.calls and not ending.has_exited and not self._keeper.fits_call(server.calls[0].call):
                server.refuse_calls("the call is too large to be stored")
                reply, ending = self._carry_out(ANSWER, steps, steps.finish(), body_bytes_max, reply)
            if not ending.has_exited:
                self._companions.reap()
            self._lost.check_background()
            failure = "" if wish in _STOPS or ending.is_cut else self._exit()
            if failure := failure or self._lost.of_open_file:
                reply, ending = reply or NO_REPLY, steps.stop(ending)._replace(failure=failure)
                self.close_client()
                self._lost.check_background()
        if self._lost.in_background and wish in _STOPS and ending.has_exited:
            reply, ending = _HAS_FAILED, ending._replace(failure=ending.failure or self._lost.in_background)
        if ending.is_cut and not (self._has_listened or server.calls):  # The start goes on in the next run.
            self._upkeep.service.report_start(True)
        server.cut_us = now_us if ending.is_cut else None
        self._due_us = 0 if ending.is_cut else server.time_us + ending.due_us
        if self._has_listened:
            self._due_us = min(self._due_us, self._companions.due_us)
        call = None if ending.has_exited else next(((one.call, one.rule) for one in server.calls), None)
        if self._parked and not (has_answer or server.has_parked_call):  # No other call may get its answer.
            self._parked, has_answer = "", True
        verdict, self._parked = self._ledger.end_server_run(execution, reply, call, self._parked)
        server.has_parked_call = bool(self._parked)
        if self._lost.in_background and not self._ledger.refuses_writes:
            verdict.writes[losses.REFUSING] = b"1"
        is_unchanged = not (is_new or ending.has_exited or has_answer) and life == rules.recovered(life, now_us)
        if wish in (*_TICKS, PRECEDE) and is_unchanged and not (verdict.writes or self._upkeep.state.read_early()):
            server.sequence -= wish == PRECEDE  # It sees nothing of the request that follows, which may be undone.
            return verdict._replace(keeps_changes=False)  # J4
        server.history = new_id(context, 0)
        life = rules.recovered(life, now_us)._replace(history=server.history, reached_us=now_us)
        if ending.has_exited:
            life = self._after_exit(life._replace(reached_us=server.time_us), wish, now_us, ending.failure)
        return verdict._replace(writes={**verdict.writes, rules.key_of(SERVER): m.pack(life)})

    def _begin(self, life: Life, context: RequestContext) -> Life:
        """Start the server. If the last life had cron, the daemons start with it, and the clock catches up (J8)."""
        self.close_client()
        self._has_listened, self._had_cron, self._parked, self._served_us = False, False, "", 0
        description = self._upkeep.description
        self._pages, self._warm_up_failure = [*description.warm_up] or [Request("/")] * bool(description.container), ""
        self._retries = dict(_CONTAINER_RETRIES if description.container else _RETRIES)
        server = self._daemons.start(SERVER, life, context)
        if not life.not_before_us:  # A graceful restart takes no time on its clock, so schedulers skip nothing.
            server.time_us = rules.first_time_us(life, context.timestamp_us, catches_up=True)
        server.time_us, self._leap_us, self._lag_us = max(server.time_us, life.reached_us), 0, 0
        self._companions = Companions(description.daemons, self._daemons, server)
        if life.is_cron:
            self._companions.start()
        return rules.begun(life, context.timestamp_us)

    def _catch_up(self, wish: Wish, steps: Steps, execution: Execution) -> tuple[bool, Ending]:
        """Fire the timers that are due, and pass on an answer at its time. Return whether there was one (J4)."""
        server, now_us = self._daemons.kept(SERVER), execution.ordered.timestamp_us
        may_lag = wish in (*_TICKS, ANSWER) and self._request is None
        leap_us = max(min(self._leap_us, now_us), now_us - rules.CATCH_UP_US_MAX)
        self._leap_us = 0
        ending = steps.catch_up(leap_us, now_us - self._lag_us * may_lag) if server.calls else None
        has_answer = self._pass_answer(server, execution)
        if ending is None or has_answer:
            ending = steps.catch_up(leap_us, now_us, stops_at_call=may_lag)
            self._lag_us = max(now_us - rules.LAG_US - server.time_us, 0)
        return has_answer, ending

    def _pass_answer(self, server: KeptDaemon, execution: Execution) -> bool:
        """Answer the parked call, if this run brings its answer or the ledger has given it up."""
        is_abandoned = bool(self._parked) and not self._ledger.is_parked(self._parked)
        if is_abandoned:
            self.close_client()
            self._parked = ""
        if (is_abandoned or execution.resume) and server.has_parked_call:
            server.answer_first_call(execution.take_answer() or m.NO_ANSWER)
        return is_abandoned or execution.resume is not None

    def _carry_out(
        self, wish: Wish, steps: Steps, ending: Ending, body_bytes_max: int, reply: http.HttpReply | None = None
    ) -> tuple[http.HttpReply | None, Ending]:
        """Return no reply if a client must wait for a call. `reply` is one that this run has already produced."""
        if isinstance(wish, http.HttpRequest):
            self._request = wish
        if self._request is not None:
            with suppress(Suspended):
                return self._answer(steps, self._request, body_bytes_max, ending)
            self._error = self._lost.check_request() or self._error
            return None, ending._replace(is_cut=True)
        if wish in _STOPS and not ending.has_exited:
            return self._stop(steps)
        if not (self._has_listened or ending.has_exited or ending.is_cut):
            with suppress(Suspended):
                self._await_start(steps)
            ending = steps.finish()
        return reply or (_HAS_MORE if ending.is_cut else _DONE), ending

    def _answer(
        self, steps: Steps, request: http.HttpRequest, body_bytes_max: int, ending: Ending
    ) -> tuple[http.HttpReply, Ending]:
        if not self._has_listened:  # What a start writes outside the stores, the next start writes again.
            if not self._await_start(steps):
                self.close_client()
                return NO_REPLY, steps.finish()
            self._upkeep.service.unreplicated.begin_guard()
        if self._connection is None and not ending.is_cut:
            self._lost.check_background()
        if self._lost.in_background and not request.head().startswith(losses.SAFE_METHODS):
            self.close_client()
            return losses.REFUSED, ending
        earlier_error = self._error
        reply, ending = self._serve(steps, request, body_bytes_max), steps.finish()
        return self._lost.check_request() or earlier_error or reply, ending

    def _stop(self, steps: Steps) -> tuple[http.HttpReply, Ending]:
        """Stop the daemons, which may take further runs, and then the server (J8)."""
        server, companions = self._daemons.kept(SERVER), self._companions
        has_cron = is_cron(server.programs)
        if has_cron and not rules.may_stop_cron(server.time_us):
            return _HAS_MORE, steps.finish()
        companions.signal_stop()
        ending = steps.finish()
        companions.reap()
        if not ending.has_exited and (companions.are_stopping or server.calls):
            return _HAS_MORE, ending
        self._had_cron = has_cron
        ending = steps.stop(ending)
        return _HAS_FAILED if ending.failure or companions.has_failed else _DONE, ending

    def _after_exit(self, life: Life, wish: Wish, now_us: int, failure: str) -> Life:
        """The server's last writes stay, as on an ordinary machine."""
        self._daemons.kill(SERVER)
        life = life._replace(is_cron=self._had_cron)
        if wish not in _STOPS:
            if not self._has_listened:
                self._report_start(f"the server does not start: {failure}")
            return self._daemons.ended(SERVER, life, now_us, failure)
        life = self._daemons.ended(SERVER, life._replace(is_stopping=True), now_us, failure)
        return rules.held(life, now_us) if wish == RESTART_JOB else life._replace(not_before_us=0)

    def _serve(self, steps: Steps, request: http.HttpRequest, body_bytes_max: int) -> http.HttpReply:
        steps.allow(self._upkeep.description.request_timeout_ms)
        server = self._daemons.kept(SERVER)
        if self._connection is None:
            if 0 <= server.time_us - self._served_us < _APART_US:
                server.leap(self._served_us + _APART_US)
            with suppress(RequestFailed):  # It has just exited, or is about to listen again.
                self._connection = ClientConnection(self._upkeep.description, request)
        reply = self._connection.read_reply(steps, body_bytes_max) if self._connection else _DOWN
        self._served_us = server.time_us
        self.close_client()
        return reply

    def close_client(self) -> None:
        """Close the connection of the present client, if there is one."""
        if self._connection is not None:
            self._connection.close()
        self._request = self._connection = self._error = None

    def _exit(self) -> str:
        """Describe the exit of one of the server's processes, if there was one. The others must then stop (J6)."""
        exits = zip(self._processes, self._daemons.kept(SERVER).statuses, strict=True)
        texts = (f"process {spec.name} has exited with status {status}" for spec, status in exits if status is not None)
        return next(texts, "")

    def _await_start(self, steps: Steps) -> bool:
        """Wait until every process listens, and request the warm-up pages. Return False if a process exits first."""
        steps.allow(self._start_ms)
        for address in filter(None, (spec.ready_address for spec in self._processes)):
            while not ((is_idle := steps.work()) and accepts_connections(address)):
                if is_idle and self._exit():
                    return False
                if is_idle and not steps.wait():
                    raise RequestFailed(f"it does not listen at {address}")
        while self._pages and not self._exit():
            self._request_next_page(steps)
        if self._exit():
            return False
        self._has_listened = True
        self._report_start(self._warm_up_failure)
        return True

    def _request_next_page(self, steps: Steps) -> None:
        """A page that waits for a call is not repeated, since that call may be an effect."""
        description, server, page = self._upkeep.description, self._daemons.kept(SERVER), self._pages.pop(0)
        with closing(ClientConnection(description, own_request(page, description))) as connection:
            status = connection.read_reply(steps, 0).status
        if self._retries.get(status):
            self._retries[status] -= 1
            self._pages.insert(0, page)
            steps.pause(_RETRY_PAUSE_US)
            if server.calls and server.may_pause():
                raise Suspended
        elif status >= HTTPStatus.INTERNAL_SERVER_ERROR and description.warm_up:
            self._warm_up_failure = f"the warm-up request for {page.path} returned status {status}"

    def _report_start(self, failure: str) -> None:
        if failure:
            _logger.warning("%s", failure)
        self._upkeep.notices.append(Notice(WARM_UP_FAILED, failure))

    @contextmanager
    def _stepping(
        self, server: KeptDaemon, execution: Execution, is_guarded: bool, is_restart: bool
    ) -> Iterator[Steps]:
        upkeep, context = self._upkeep, execution.ordered
        service, steps = upkeep.service, Steps(server, DiskGuard(upkeep.description))
        steps.allow(upkeep.description.request_timeout_ms if self._has_listened else self._start_ms)
        service.shim.set_run_time(context.timestamp_us)
        self._lost = LostWrites(upkeep, server)
        with (
            service.starting() if is_restart else nullcontext(),
            server.keeping_sessions(),
            upkeep.exits.open_for(execution, server.calls),
            service.unreplicated.guarded(is_guarded),
            service.shim.request(server.time_us, context.seed),
        ):
            yield steps
        if not service.are_databases_running():
            raise RequestFailed("a database has exited")


def _verdict(reply: http.HttpReply, life: Life) -> Verdict:
    return Verdict(reply, {rules.key_of(SERVER): m.pack(life)})
