"""Executes the gateway's `work` messages for daemons, and the answers to their calls."""

import json
import logging
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from exec_wrapper.adapters.container.server import Launch
from exec_wrapper.adapters.daemons import parking, rules
from exec_wrapper.adapters.daemons.backlog import Backlog
from exec_wrapper.adapters.daemons.group import Group
from exec_wrapper.adapters.daemons.kept import Ending, KeptDaemon
from exec_wrapper.adapters.daemons.rules import Life, Step
from exec_wrapper.adapters.daemons.scratch import remove_temporary_files
from exec_wrapper.adapters.errors import JobFailed, RequestFailed, RequestTimeout, StartFailed
from exec_wrapper.adapters.http.disk_guard import DiskGuard
from exec_wrapper.adapters.http.processes import ServiceProcess
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.adapters.outside.execution import Execution, Job
from exec_wrapper.adapters.outside.keeper import Keeper
from exec_wrapper.adapters.outside.ledger import Verdict
from exec_wrapper.adapters.outside.records import new_id
from exec_wrapper.adapters.supervisor import Supervisor
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import Process
from exec_wrapper.protocol.operator_requests import SERVER
from exec_wrapper.protocol.wire import BACKGROUND_SKIPPED, DAEMON_FAILING, Notice
from exec_wrapper.service_adapter import RequestContext
from exec_wrapper.stores.redis import RedisStore
from exec_wrapper.stores.redis.server import NAME as REDIS

_logger = logging.getLogger(__name__)

_CHANGES_MAX = 256
"""More than a rewind ever undoes."""
_LAUNCH_PAUSE_S = 0.05
_VOID_TEXT = "the outcome was void"


class _Known(NamedTuple):
    """A daemon of the description or of the container. `number` counts from 1."""

    number: int
    spec: Process
    parked: int | None
    """Its index in `Container.lasting`, if the container starts it."""


class _BeforeCommand(NamedTuple):
    """A frozen daemon at the beginning of a command. That holds until its next run."""

    last_run: int
    cursor: int
    backlog: Backlog
    deleted_files: set[str]


class Daemons:
    """The daemons of one replica. It is an `Upkeep.Memory`."""

    def __init__(self, upkeep: Upkeep, keeper: Keeper) -> None:
        """Park those that the container starts. Call this before the application starts."""
        self._upkeep, self._keeper, self._service = upkeep, keeper, upkeep.service
        description, container = upkeep.description, upkeep.description.container
        lasting = parking.park(description, self._service.shim)
        specs: list[tuple[Process, int | None]] = []
        if not description.keeps_server:
            specs += [(spec, None) for spec in description.daemons]
        for index, daemon in enumerate(lasting):
            assert container is not None
            grace_s = container.stop_grace_s
            spec = Process(daemon.name, [], root=container.root, stop_signal=daemon.stop_signal, stop_grace_s=grace_s)
            specs.append((spec, index))
        self._known = {spec.name: _Known(number, spec, index) for number, (spec, index) in enumerate(specs, 1)}
        self._of_gateway = list(self._known)
        self._application = [spec for spec in description.processes if not spec.is_database]
        if description.keeps_server:
            first = self._application[0]
            grace_s = container.stop_grace_s if container else first.stop_grace_s
            self._known[SERVER] = _Known(len(specs) + 1, replace(first, stop_grace_s=grace_s), None)
        self._kept: dict[str, KeptDaemon] = {}
        self.companion_lives: dict[str, Life] = {}
        """Those of the daemons beside a kept server, which have no records."""
        self._own_leftovers: dict[str, list[str]] = {}  # The pid files and sockets to remove when a daemon is killed.
        self._changes: deque[int] = deque(maxlen=_CHANGES_MAX)
        """The sequence numbers of the last updates."""
        self._may_have_lost_files: list[str] = []
        self._before_command: dict[str, _BeforeCommand] = {}
        self._alarm, self._alarm_version = "", -1
        self._service.on_command = self._note_command

    def __bool__(self) -> bool:
        """Whether the service has any."""
        return bool(self._known)

    # ── what happens to the state ──

    def note_update(self, sequence: int) -> None:
        """A request has changed the state."""
        self._changes.append(sequence)

    def forget_from(self, sequence: int) -> None:
        """The requests from this one on are undone. A daemon that has run since may remember their changes (Z2)."""
        while self._changes and self._changes[-1] >= sequence:
            self._changes.pop()
        for name in [name for name, daemon in self._kept.items() if daemon.sequence >= sequence]:
            self.kill(name)
        for name in self._kept:
            if (before := self._unchanged_since_command(name)) and before.cursor >= sequence:
                before.backlog.drop()
        self._may_have_lost_files = list(self._kept)

    def _note_command(self) -> None:
        sequence = self._upkeep.state.cursor()
        for name, daemon in self._kept.items():
            earlier = self._unchanged_since_command(name)  # The undo of that command may be yet to be examined.
            deleted_files = earlier.deleted_files if earlier else daemon.deleted_files()
            backlog = Backlog(daemon.process_ids())
            self._before_command[name] = _BeforeCommand(daemon.sequence, sequence, backlog, deleted_files)

    def _unchanged_since_command(self, name: str) -> _BeforeCommand | None:
        before = self._before_command.get(name)
        return before if before and before.last_run == self._kept[name].sequence else None

    def has_missed_change(self, name: str) -> bool:
        """Return whether another request has changed the state since the last run of a daemon."""
        return name not in self._kept or (bool(self._changes) and self._changes[-1] > self._kept[name].sequence)

    def kept(self, name: str) -> KeptDaemon:
        """Return a daemon for which `own_history` is not None."""
        return self._kept[name]

    def kill(self, name: str) -> None:
        """End the processes of a daemon, if it has any."""
        if (daemon := self._kept.pop(name, None)) is not None:
            daemon.kill()
        self._before_command.pop(name, None)
        self._service.cache_files.remove_of_daemon(name)
        for inner in self._own_leftovers.pop(name, ()):
            assert self._service.container is not None
            self._service.container.tree.remove(inner)

    def own_history(self, name: str) -> str | None:
        """Return the history of this replica's daemon, or None if it has none.

        If an undo or an update has replaced a file that the daemon has open, this first kills the daemon.
        """
        if name in self._may_have_lost_files:
            self._may_have_lost_files.remove(name)
            if name in self._kept:
                before = self._unchanged_since_command(name)
                if self._kept[name].deleted_files().difference(before.deleted_files if before else ()):
                    self.kill(name)
        return self._kept[name].history if name in self._kept else None

    # ── the records ──

    def life(self, name: str) -> Life:
        """Return the record of a daemon."""
        return rules.read_life(self._keeper.store, name)

    def end_subscriptions(self) -> None:
        """Before a request, drop those of the daemons that have no life. That is a part of its update (Z10)."""
        if isinstance(redis := self._upkeep.state.stores.get(REDIS), RedisStore):
            redis.retain(known.number for name, known in self._known.items() if self.life(name).history)

    def waiting(self, timestamp_us: int) -> dict[str, str]:
        """Return the token of the next step of each daemon that has one."""
        lives = ((name, self.life(name)) for name in self._of_gateway)
        return {m.DAEMON + name: life.token for name, life in lives if rules.is_due(life, timestamp_us)}

    def prepare_restart(self, timestamp_us: int) -> Verdict:
        """Have all daemons stop in their next runs. The status is 202 until they have, and 409 after a crash."""
        lives = {name: rules.before_restart(self.life(name), timestamp_us) for name in self._known}
        status = (200, b"OK")
        if any(life.history for life in lives.values()):
            status = (202, b"Accepted")
        elif any(life.failure for life in lives.values()):
            status = (409, b"Conflict")
        changed = {rules.key_of(name): m.pack(life) for name, life in lives.items() if life != self.life(name)}
        return Verdict(http.HttpReply(*status, [], []), dict(changed))

    def take_notices(self, repeats: bool = False) -> list[Notice]:
        """Return the condition about failing daemons, if it has changed."""
        if self._alarm_version == self._keeper.store.version and not repeats:
            return []
        lives = {name: self.life(name) for name in self._known} | self.companion_lives
        texts = filter(None, (rules.alarm_of(name, life) for name, life in lives.items()))
        earlier, self._alarm, self._alarm_version = self._alarm, "; ".join(texts), self._keeper.store.version
        return [Notice(DAEMON_FAILING, self._alarm)] if self._alarm != ("" if repeats else earlier) else []

    # ── steps ──

    def plan(self, execution: Execution) -> tuple[Step, Verdict | None]:
        """Return the step for a message, and its verdict unless it needs `run` or the daemon is lost."""
        job, now_us = execution.request.job, execution.ordered.timestamp_us
        assert job is not None
        name, ledger = job.worker.removeprefix(m.DAEMON), self._keeper.ledger
        if name not in self._of_gateway:
            unknown = http.error_reply(404, "unknown-worker", "There is no such daemon.")
            return Step.NOTHING, ledger.fail(execution, unknown)
        life = self.life(name)
        step = rules.choose_step(life, job.token, job.failure, now_us, self.own_history(name))
        if step not in (Step.NOTHING, Step.FAIL):
            return step, None
        writes = {}
        if step is Step.FAIL:
            self.kill(name)
            life = self.ended(name, life, now_us, job.failure)
            writes[rules.key_of(name)] = m.pack(life)
        verdict = ledger.end_run(execution, _reply(life.token if rules.is_due(life, now_us) else "", 0), None, "")
        return step, verdict._replace(writes={**verdict.writes, **writes})

    def ended(self, name: str, life: Life, now_us: int, failure: str, own_us: int = 0) -> Life:
        """Return the record after the end of a life, and report its `failure`."""
        failure = {_VOID_TEXT: "the replicas differ, or one has not kept it"}.get(failure, failure)
        if failure:
            text = f"daemon {name} is restarted as after a crash, so a job in hand may be lost: {failure}"
            if name == SERVER:
                text = f"the server is restarted as after a crash, so what it had only in memory is lost: {failure}"
            text += f" (life {life.number // 2 + 1})"
            _logger.warning("%s", text)
            self._upkeep.notices.append(Notice(BACKGROUND_SKIPPED, text))
        return rules.ended(life, now_us, failure, own_us)

    def run(self, execution: Execution, step: Step) -> Verdict:
        """Start or continue a daemon. The stores then have its changes, and `state.read_early` has read them.

        Raises:
            RequestFailed: the daemon was killed, and the caller must undo its changes.
            UnsupportedChange: likewise.
        """
        job, context = execution.request.job, execution.ordered
        assert job is not None
        name, now_us = job.worker.removeprefix(m.DAEMON), context.timestamp_us
        before = life = self.life(name)
        if step is Step.START:
            life = rules.begun(life, now_us)
        life = rules.recovered(life, now_us)._replace(is_stopping=life.is_stopping or job.token.startswith(m.STOP))
        try:
            daemon = self.start(name, life, context) if step is Step.START else self._kept[name]
            has_changed = step is Step.START or self.has_missed_change(name)
            self._pass_signals(name)
            daemon.follow_clock(now_us)
            if life.is_stopping:  # A script may have started cron after a wait.
                life = life._replace(is_cron=life.is_cron or parking.is_cron(daemon.programs))
            elif not daemon.calls and daemon.is_ahead(rules.last_time_us(life, now_us)) and life == before:
                return self._keeper.ledger.end_run(execution, _reply(life.token, rules.WAIT_MS_MIN), None, life.token)
            self.end_subscriptions()
            with daemon.keeping_sessions(), ExitStack() as stack:
                stack.callback(self._service.cache_files.note_daemon, name)
                ending = self._run(daemon, execution, life, has_changed)
            if step is Step.START and not ending.has_exited:  # A script may have started cron.
                life = life._replace(is_cron=parking.is_cron(daemon.programs))
            changes = self._upkeep.state.read_early()
            has_written = bool(changes or execution.deferred or daemon.calls or execution.resume)
            has_written |= self._service.shim.take_notification()
        except BaseException:
            self.kill(name)
            raise
        if has_written or life != before or ending.has_exited:
            life = life._replace(history=new_id(context, 0), reached_us=daemon.signal_us or daemon.time_us)
        daemon.history = life.history
        daemon.sequence = context.sequence
        daemon.cut_us = now_us if ending.is_cut else None
        call = next(((opened.call, opened.rule) for opened in daemon.calls), None)
        if ending.has_exited:
            self.kill(name)
            life, call = self.ended(name, life, now_us, ending.failure, daemon.time_us), None
        pause_ms = 0 if ending.is_cut else rules.wait_ms(ending.due_us, has_changed or has_written)
        reply = _reply(life.token if life.history else "", pause_ms)
        verdict = self._keeper.ledger.end_run(execution, reply, call, life.token)
        if life == before:
            return verdict
        return verdict._replace(writes={**verdict.writes, rules.key_of(name): m.pack(life)})

    def _pass_signals(self, name: str) -> None:
        """Queue the signals that the application has sent to parked daemons. A daemon that is starting gets none."""
        if self._known[name].parked is not None:
            for index, number in parking.take_signals(self._upkeep.description):
                for target in (kept for kept in self._kept if self._known[kept].parked == index):
                    if self._kept[target].history:  # Otherwise it has no handlers yet, and finds its work anyway.
                        self._kept[target].signals.add(number)
                    if number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
                        text = f"the container has stopped daemon {target}, but the cell starts it again"
                        self._upkeep.notices.append(Notice(BACKGROUND_SKIPPED, text))

    def _run(self, daemon: KeptDaemon, execution: Execution, life: Life, has_changed: bool) -> Ending:
        """Deliver the answer to the daemon's call, if it waits for one, and let it run up to the agreed time."""
        upkeep, context, description = self._upkeep, execution.ordered, self._upkeep.description
        exits, disk = upkeep.exits, DiskGuard(description)
        deadline_s = time.monotonic() + description.request_timeout_ms / 1000
        await_server = self._service.await_served(deadline_s)

        def check() -> None:
            disk.check()
            if time.monotonic() > deadline_s:
                raise RequestTimeout("the daemon has not become idle in time")

        daemon.budget = rules.next_budget(daemon.budget, daemon.cut_us, context.timestamp_us)
        answer = execution.take_answer() or m.NO_ANSWER  # Without one, the call has expired or was abandoned.
        # If the clock walks, each timer fires at its exact time. If it leaps, earlier timers fire late (Z3).
        walks = not daemon.calls and rules.may_walk(daemon.time_us, context.timestamp_us, has_changed)
        leap_us = context.timestamp_us - (0 if daemon.calls else rules.LAG_US)
        leap_us = daemon.time_us if walks or not daemon.history else leap_us  # A new cron catches up (Z9).
        last_us = rules.last_time_us(life, context.timestamp_us)
        self._service.shim.set_run_time(context.timestamp_us)
        page = self._service.shim.request(daemon.time_us, context.seed)
        guard = self._service.unreplicated.guarded(bool(daemon.history))  # An entry point writes its configuration.
        with exits.open_for(execution, daemon.calls), guard, page:
            if daemon.calls:
                daemon.answer_first_call(answer)
            while True:
                ending = daemon.run(leap_us, last_us, life.is_stopping, check, lambda: await_server(check))
                if ending.has_exited or not daemon.calls or self._keeper.fits_call(daemon.calls[0].call):
                    break
                call = daemon.calls.pop(0)
                exits.answer(call, exits.refuse_call(call.call, "the call is too large to be stored"))
        if not self._service.are_databases_running():
            raise RequestFailed("a database has exited")
        return ending

    def start(self, name: str, life: Life, context: RequestContext) -> KeptDaemon:
        """Start the first process of a daemon. It is held until its first run."""
        self.kill(name)
        if name == SERVER:
            remove_temporary_files(self._upkeep.description)
            self._service.cache_files.remove_all()
        (number, spec, index), launcher = self._known[name], self._service.launcher
        launch = None if index is None else self._await_launch(index)
        container = self._service.container
        if container:
            absent = [inner for inner in container.spec.leftovers if not os.path.lexists(container.tree.resolve(inner))]
            self._own_leftovers[name] = absent

        def spawn(tag: int, supervisor: Supervisor) -> "Iterator[subprocess.Popen[bytes]]":
            if launch is not None:
                yield launcher.repeat(spec, launch, tag, supervisor)
                return
            yield from self.spawn(self._application if name == SERVER else [spec], tag, supervisor)

        time_us = rules.first_time_us(life, context.timestamp_us, life.is_cron)
        detaches = bool(container and index is not None and container.spec.lasting[index].detaches)
        budget, skipped_ids = rules.first_budget(life), rules.skipped_ids(life, number - 1, len(self._known))
        group = Group(spec, detaches)
        if name == SERVER:
            group = Group(spec, detaches, self._application, self._upkeep.description.http_address)
        try:
            self._kept[name] = KeptDaemon(self._upkeep, number, group, spawn, time_us, budget, skipped_ids)
        except StartFailed as error:
            raise JobFailed(str(error)) from error
        return self._kept[name]

    def spawn(self, specs: list[Process], tag: int, supervisor: Supervisor) -> "Iterator[subprocess.Popen[bytes]]":
        """Start processes of the description under a supervisor. Raises `JobFailed`."""
        launcher = self._service.launcher
        try:
            for spec in specs:
                ServiceProcess(spec, launcher).prepare()
                yield launcher.spawn(spec, spec.command, spec.preload, tag, supervisor=supervisor)
        except StartFailed as error:
            raise JobFailed(str(error)) from error

    def _await_launch(self, index: int) -> Launch:
        """Wait until the container has tried to start the daemon, which may be a while after its server."""
        description = self._upkeep.description
        deadline_s = time.monotonic() + description.request_timeout_ms / 2000
        while (launch := parking.parked_launch(description, index)) is None:
            if time.monotonic() > deadline_s:
                raise JobFailed("the container has not started it as it did during the build")
            time.sleep(_LAUNCH_PAUSE_S)
        return launch


def is_for_daemon(job: Job | None) -> bool:
    """Return whether a `work` message, or the answer to a call, is for a daemon."""
    return job is not None and job.worker.startswith(m.DAEMON)


def _reply(token: str, wait_ms: int) -> http.HttpReply:
    body = json.dumps({"next": token, "wait_ms": wait_ms})
    return http.HttpReply(200, b"OK", [b"Content-Type: application/json"], [body.encode()])
