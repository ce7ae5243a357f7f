"""Runs a kept server: a daemon that also gets the clients' requests. See docs/internals/rules/kept-servers.md.

Its record is a `Life`, as for any daemon. Every request changes the history, since the server may remember it (J1).
"""

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.adapters.daemons.clients import DOWN, Clients, Run
from exec_wrapper.adapters.daemons.companions import Companions
from exec_wrapper.adapters.daemons.connection import NO_REPLY
from exec_wrapper.adapters.daemons.kept import Ending, KeptDaemon
from exec_wrapper.adapters.daemons.lost_writes import LostWrites
from exec_wrapper.adapters.daemons.parking import is_cron
from exec_wrapper.adapters.daemons.rules import Life
from exec_wrapper.adapters.daemons.runs import Daemons
from exec_wrapper.adapters.daemons.server_start import ServerStart
from exec_wrapper.adapters.daemons.steps import STRETCH_US, Steps, Suspended
from exec_wrapper.adapters.daemons.streams import visits
from exec_wrapper.adapters.daemons.streams.leases import Leases
from exec_wrapper.adapters.daemons.streams.stream import OnReply
from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.adapters.http.disk_guard import DiskGuard
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.adapters.outside import losses
from exec_wrapper.adapters.outside.execution import Execution
from exec_wrapper.adapters.outside.keeper import Keeper
from exec_wrapper.adapters.outside.ledger import INTERRUPTED, Verdict
from exec_wrapper.adapters.outside.records import new_id
from exec_wrapper.adapters.supervisor import NEVER
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.image_interface import OUTSIDE_DOMAIN_VARIABLE
from exec_wrapper.protocol.operator_requests import RESET, RESTART, RESTART_JOB, RESUME, RUN, SERVER
from exec_wrapper.protocol.streams import KEY, RING, STREAMS_MAX, Visit, tag_in
from exec_wrapper.protocol.wire import Notice
from exec_wrapper.service_adapter import RequestContext

Wish = http.HttpRequest | Visit | str
"""A request for the server, a visit, the argument of the job `SERVER`, `RESTART_JOB`, `ANSWER` or `PRECEDE`."""
ANSWER = "answer"
"""The wish of a gateway that brings the answer to a call."""
PRECEDE = "precede"
"""Like `RUN`, but as the first part of a command or a job, so that the clock has reached the time of its changes."""
_STOPS = (RESTART, RESTART_JOB)
_TICKS = (RUN, RESUME)
_DONE, _HAS_MORE, _HAS_FAILED = (
    http.HttpReply(*status, [], []) for status in ((200, b"OK"), (202, b"Accepted"), (409, b"Conflict"))
)
_FILES_MAX = 2 * STREAMS_MAX + 96
"""The kernel's default hard limit. The server inherits it, and its nginx needs two files for each stream."""
_LOST = "too few replicas had its memory, as after a power cut or a request on which they differed"


class KeptServer:
    """The server of one replica. All its attributes are equal on the replicas that have the same history."""

    def __init__(self, upkeep: Upkeep, keeper: Keeper, daemons: Daemons, on_reply: OnReply) -> None:
        self._on_reply = on_reply
        self._upkeep, self._keeper, self._ledger, self._daemons = upkeep, keeper, keeper.ledger, daemons
        self._start = ServerStart(upkeep)
        self._due_us = 0
        """When it has work to do, even if nothing else happens."""
        self._leap_us = 0
        """Shortly before the last command or job, whose changes it must not see at an earlier time (J4)."""
        self._lag_us = 0
        """How far its clock stays behind while a call is open, because it has made that call while catching up."""
        self._companions: Companions
        self._had_cron = False
        """Whether it ran cron when it was last stopped."""
        self._parked = ""
        """The id under which the ledger has parked its first open call."""
        self._request: http.HttpRequest | None = None
        self._error: http.HttpReply | None = None
        """Between runs, these two are those of the client that waits for that call (J7)."""
        self._lost: LostWrites
        self._clients, self._bell = Clients(upkeep.description), visits.Bell()
        files_now, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(files_now, min(_FILES_MAX, files_max)), files_max))

    def close(self) -> None:
        """Close all connections."""
        self._close_client()
        self._clients.streams.close()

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

    def decide(self, wish: Wish, execution: Execution, result_bytes_max: int) -> Verdict | None:
        """Return the verdict, unless the server has to `run`."""
        life, is_held = self._daemons.life(SERVER), execution.is_tentative and self._ledger.is_held
        if is_held and not isinstance(wish, Visit):  # Any request may change the server's memory.
            return self._ledger.finish(execution, _DONE, has_changes=True)
        verdict = Verdict(_DONE, {}) if is_held else self._decide(wish, execution, life)
        if verdict is None or not (isinstance(wish, Visit) or wish in _TICKS):
            return verdict
        leases = self._leases(wish, execution.ordered, life)
        if isinstance(wish, Visit):
            reply = visits.answer(wish, leases, execution.ordered, visits.batch_bytes(result_bytes_max), not is_held)
            verdict = verdict._replace(reply=reply)
        return verdict._replace(writes={**verdict.writes, **leases.writes()})

    def _leases(self, wish: Wish, context: RequestContext, life: Life) -> Leases:
        leases = Leases(self._keeper.store, context, life.number)
        if isinstance(wish, Visit):
            visits.begin(wish, leases)
        leases.expire()
        return leases

    def ring(self, context: RequestContext) -> None:
        """After a request, call the listeners that should visit."""
        if KEY in self._keeper.store:
            life, table = self._daemons.life(SERVER), self._clients.streams
            leases = Leases(self._keeper.store, context, life.number)
            may_run = life.history and table and not self._ledger.is_held
            held, due_us = (table.waiting_listeners, self._due_us) if may_run else (set(), NEVER)
            for ring in self._bell.rings(leases, held, life.number, due_us, context):
                self._upkeep.notices.append(Notice(RING, ring.encode()))

    def _decide(self, wish: Wish, execution: Execution, life: Life) -> Verdict | None:
        now_us = execution.ordered.timestamp_us
        if wish == RESET:
            return self.end(_DONE, now_us, _LOST)
        is_parked = bool(life.history) and not self._lacks_server() and self._ledger.is_parked(self._parked)
        if execution.resume:  # The life that has made the call may have ended.
            is_awaited = is_parked and execution.resume.id == self._parked
            return None if is_awaited else self._ledger.fail(execution, INTERRUPTED)
        if life.history:
            has_work = now_us >= self._due_us or self._daemons.has_missed_change(SERVER)
            has_work |= bool(self._clients.streams.waiting_listeners)
            if _only_passes_time(wish) and not has_work and is_parked == bool(self._parked):
                return Verdict(_DONE, {})
            return Verdict(_HAS_MORE, {}) if wish in _STOPS and is_parked else None
        if wish == RESTART_JOB:
            return _verdict(_HAS_FAILED if life.failure else _DONE, rules.held(life, now_us))
        if wish == RESTART or isinstance(wish, Visit) or not (wish == RESUME or rules.is_due(life, now_us)):
            return Verdict(DOWN if isinstance(wish, http.HttpRequest) else _DONE, {})
        return None

    def end(self, reply: http.HttpReply, now_us: int, failure: str) -> Verdict:
        """End the life as after a crash (J6)."""
        self._daemons.kill(SERVER)
        if failure != _LOST:
            self._start.report_end(failure)
        return _verdict(reply, self._daemons.ended(SERVER, self._daemons.life(SERVER), now_us, failure))

    def run(self, wish: Wish, execution: Execution, result_bytes_max: int) -> Verdict:
        """Start the server if necessary, and let it catch up with the agreed time. Then carry out the wish.

        Raises:
            RequestFailed: the caller must undo the changes, and `end` the life.
        """
        context, life = execution.ordered, self._daemons.life(SERVER)
        now_us, is_new = context.timestamp_us, not life.history or self._lacks_server()
        if is_new:
            life = self._begin(life, context)
        server, table = self._daemons.kept(SERVER), self._clients.streams
        server.follow_clock(now_us)
        server.budget = rules.next_budget(server.budget, server.cut_us, now_us)
        server.sequence = context.sequence
        steps = Steps(server, DiskGuard(self._upkeep.description))
        run = Run(server, steps, self._leases(wish, context, life), now_us, result_bytes_max)
        table.has_changed = False
        table.drop_orphans(run.leases, now_us)
        reply, ending, has_answer = self._work(wish, execution, run)
        self._note_ending(server, ending, now_us)
        reply = self._hand_over(wish, run, ending, context) or reply
        call = None if ending.has_exited else next(((one.call, one.rule) for one in server.calls), None)
        if self._parked and not (has_answer or server.has_parked_call):  # No other call may get its answer.
            self._parked, has_answer = "", True
        verdict, self._parked = self._ledger.end_server_run(execution, reply, call, self._parked)
        verdict.writes.update(run.leases.writes())
        server.has_parked_call = bool(self._parked)
        if self._lost.in_background and not self._ledger.refuses_writes:
            verdict.writes[losses.REFUSING] = b"1"
        has_changed = is_new or ending.has_exited or has_answer or table.has_changed or bool(verdict.writes)
        has_changed |= life != rules.recovered(life, now_us)
        has_changed |= server.has_connected  # The id of a connection comes from the seed of its run.
        if (wish == PRECEDE or _only_passes_time(wish)) and not (has_changed or self._upkeep.state.read_early()):
            server.sequence -= wish == PRECEDE  # It sees nothing of the request that follows, which may be undone.
            return verdict._replace(keeps_changes=False)  # J4
        server.history = new_id(context, 0)
        life = rules.recovered(life, now_us)._replace(history=server.history, reached_us=now_us)
        if ending.has_exited:
            life = self._after_exit(life._replace(reached_us=server.time_us), wish, now_us, ending.failure)
        return verdict._replace(writes={**verdict.writes, rules.key_of(SERVER): m.pack(life)})

    def _work(self, wish: Wish, execution: Execution, run: Run) -> tuple[http.HttpReply | None, Ending, bool]:
        """Take all steps of a run. Return the reply, the ending, and whether the server has got an answer."""
        server, steps = run.server, run.steps
        starts_daemons = self._start.is_over and wish in _TICKS and bool(self._companions.startable())
        is_start = starts_daemons or not self._start.is_over
        steps.allow(self._start.timeout_ms if is_start else self._upkeep.description.request_timeout_ms)
        with self._stepping(server, execution, is_guarded=not is_start, is_restart=is_start or wish in _STOPS):
            if starts_daemons:  # No timer may fire in this run, since its writes outside the stores would pass.
                self._companions.start()
                has_answer, ending = self._pass_answer(server, execution), steps.finish()
            else:
                has_answer, ending = self._catch_up(wish, steps, execution)
            reply, ending = self._carry_out(wish, run, ending)
            while server.calls and not ending.has_exited and not self._keeper.fits_call(server.calls[0].call):
                server.refuse_calls("the call is too large to be stored")
                reply, ending = self._carry_out(ANSWER, run, steps.finish(), reply)
            if not ending.has_exited:
                self._companions.reap()
            self._lost.check_background()
            failure = "" if wish in _STOPS or ending.is_cut else self._start.first_exit(server)
            if failure := failure or self._lost.of_open_file:
                reply, ending = reply or NO_REPLY, self._clients.stop_server(steps, ending)._replace(failure=failure)
                self._close_client()
                self._lost.check_background()
        if self._lost.in_background and wish in _STOPS and ending.has_exited:
            reply, ending = _HAS_FAILED, ending._replace(failure=ending.failure or self._lost.in_background)
        return reply, ending, has_answer

    def _note_ending(self, server: KeptDaemon, ending: Ending, now_us: int) -> None:
        if ending.is_cut and not (self._start.is_over or server.calls):  # The start goes on in the next run.
            self._upkeep.service.report_start(True)
        server.cut_us = now_us if ending.is_cut else None
        self._due_us = 0 if ending.is_cut else server.time_us + ending.due_us
        if self._start.is_over:
            self._due_us = min(self._due_us, self._companions.due_us)

    def _hand_over(self, wish: Wish, run: Run, ending: Ending, context: RequestContext) -> http.HttpReply | None:
        """Record the streams' output. Return the reply if the wish is a visit."""
        table, batch_bytes = self._clients.streams, visits.batch_bytes(run.result_bytes_max)
        if self._lost.has_any:  # Any later message might acknowledge the write that was lost (H7).
            table.cut_all()
        if ending.has_exited:
            table.hang_up()
        table.hand_over(run.leases, context.timestamp_us, batch_bytes, self._on_reply)
        if isinstance(wish, http.HttpRequest) and table and (tag := tag_in(wish.lines)):
            self._bell.note_client(tag.listener, context.timestamp_us)
        if not isinstance(wish, Visit):
            return None
        if wish.events:
            self._bell.note_client(wish.listener, context.timestamp_us)
        return visits.answer(wish, run.leases, context, batch_bytes, has_taken_input=True)

    def _begin(self, life: Life, context: RequestContext) -> Life:
        """Start the server. If the last life had cron, the daemons start with it, and the clock catches up (J8)."""
        self.close()
        self._had_cron, self._parked = False, ""
        description = self._upkeep.description
        self._clients, self._start = Clients(description), ServerStart(self._upkeep)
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
        may_lag = (wish == ANSWER or _only_passes_time(wish)) and self._request is None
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
            self._close_client()
            self._parked = ""
        if (is_abandoned or execution.resume) and server.has_parked_call:
            server.answer_first_call(execution.take_answer() or m.NO_ANSWER)
        return is_abandoned or execution.resume is not None

    def _carry_out(
        self, wish: Wish, run: Run, ending: Ending, reply: http.HttpReply | None = None
    ) -> tuple[http.HttpReply | None, Ending]:
        """Return no reply if a client must wait for a call. `reply` is one that this run has already produced."""
        if isinstance(wish, http.HttpRequest):
            self._request = wish
        if self._request is not None:
            with suppress(Suspended):
                return self._answer(run, self._request, ending)
            self._error = self._lost.check_request() or self._error
            return None, ending._replace(is_cut=True)
        if wish in _STOPS and not ending.has_exited:
            return self._stop(run.steps)
        if not (self._start.is_over or ending.has_exited or ending.is_cut):
            with suppress(Suspended):
                self._start.complete(run, self._clients)
            ending = run.steps.finish()
        if isinstance(wish, Visit) and wish.events:
            self._clients.streams.take_input(wish, run.now_us, self._ledger.refuses_writes)
        ending = self._clients.settle(run.steps, ending)
        return reply or (_HAS_MORE if ending.is_cut else _DONE), ending

    def _answer(self, run: Run, request: http.HttpRequest, ending: Ending) -> tuple[http.HttpReply, Ending]:
        if not self._start.is_over:  # What a start writes outside the stores, the next start writes again.
            if not self._start.complete(run, self._clients):
                self._close_client()
                return NO_REPLY, run.steps.finish()
            self._upkeep.service.unreplicated.begin_guard()
        if self._clients.present is None and not ending.is_cut:
            self._lost.check_background()
        if self._lost.in_background and not request.head().startswith(losses.SAFE_METHODS):
            self._close_client()
            return losses.REFUSED, ending
        reply, earlier_error = self._clients.serve(request, run), self._error
        self._close_client()
        ending = run.steps.finish()
        return self._lost.check_request() or earlier_error or reply, self._clients.settle(run.steps, ending)

    def _stop(self, steps: Steps) -> tuple[http.HttpReply, Ending]:
        """Stop the daemons, which may take further runs, and then the server (J8)."""
        server, companions = self._daemons.kept(SERVER), self._companions
        has_cron = is_cron(server.programs)
        if has_cron and not rules.may_stop_cron(server.time_us):
            return _HAS_MORE, self._clients.settle(steps, steps.finish())
        companions.signal_stop()
        ending = self._clients.settle(steps, steps.finish())
        while not ending.has_exited and companions.signal_stop():  # A shell dies of it, and leaves its child.
            ending = self._clients.settle(steps, steps.finish())
        companions.reap()
        if not ending.has_exited and (companions.are_stopping or server.calls):
            return _HAS_MORE, ending
        self._had_cron = has_cron
        ending = self._clients.stop_server(steps, ending)
        return _HAS_FAILED if ending.failure or companions.has_failed else _DONE, ending

    def _after_exit(self, life: Life, wish: Wish, now_us: int, failure: str) -> Life:
        """The server's last writes stay, as on an ordinary machine."""
        self._daemons.kill(SERVER)
        life = life._replace(is_cron=self._had_cron)
        if wish not in _STOPS:
            self._start.report_end(failure)
            return self._daemons.ended(SERVER, life, now_us, failure)
        life = self._daemons.ended(SERVER, life._replace(is_stopping=True), now_us, failure)
        return rules.held(life, now_us) if wish == RESTART_JOB else life._replace(not_before_us=0)

    def _close_client(self) -> None:
        self._clients.close_present()
        self._request = self._error = None

    @contextmanager
    def _stepping(self, server: KeptDaemon, execution: Execution, is_guarded: bool, is_restart: bool) -> Iterator[None]:
        upkeep, service, context = self._upkeep, self._upkeep.service, execution.ordered
        service.shim.set_run_time(context.timestamp_us)
        self._lost = LostWrites(upkeep, server)
        is_far_behind = context.timestamp_us - max(server.time_us, self._due_us) > STRETCH_US
        with (
            service.starting() if is_restart or is_far_behind else nullcontext(),
            server.keeping_sessions(),
            upkeep.exits.open_for(execution, server.calls),
            service.unreplicated.guarded(is_guarded),
            service.shim.request(server.time_us, context.seed),
        ):
            yield
        if not service.are_databases_running():
            raise RequestFailed("a database has exited")


def _only_passes_time(wish: Wish) -> bool:
    return wish in _TICKS or (isinstance(wish, Visit) and not wish.events)


def _verdict(reply: http.HttpReply, life: Life) -> Verdict:
    return Verdict(reply, {rules.key_of(SERVER): m.pack(life)})
