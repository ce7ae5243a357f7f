"""Runs the same requests on three instances, one after the other, and compares the results.

    warm          executes every request, without lanes; its results are the reference
    state-filled  executes every request, and loads the warm instance's snapshot before requests 1, 5, 17, 65, ...
    woken         alternates between applying the warm instance's updates and executing, like a passive replica

A kept server has two lives instead, with a graceful restart after the traffic. `state-filled` executes both, and loads
a snapshot before each. `woken` applies the first, and executes the second. Any other server that could work outside a
request runs on a further instance as a kept one; see `confirmation`.

`state-filled` refuses writes outside the stores as a cell does, unless the warm instance has already shown some.

With live traffic, a further instance repeats each request at once, so that a divergence shows while the operator works.

The messages that answer a request's calls, empty the outbox and run jobs are requests too, and are compared likewise.

So are a listener's visits. For a request without a listener's tag, the rehearsal is the listener: it takes the reply
from the stream, and hangs up if that has no end.

An instance that diverges is reset to the warm instance's state, so that one cause is not reported again for every later
request. A kept server would not survive that, so it goes on with its own state.
If the differing bytes do not reveal the cause, a fourth instance repeats the request after restarts.
Findings with the same symptom are counted as one, and examined once.

A *number* is the position of a request in the transcript. A *step* is a client's request with the calls and jobs that
follow it. A daemon's *life* lasts from its start to its stop. Only an instance that has executed all of a life so far
has the daemon in memory; the others apply its updates.
"""

import hashlib
import re
import secrets
import tempfile
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from exec_wrapper.protocol import streams
from exec_wrapper.protocol.description import KEEPS_SERVER_VARIABLE, NO_READS_VARIABLE, OUTSIDE_STORE, Description
from exec_wrapper.protocol.http_messages import WORK_NOT_FINISHED, find_refusal, parse_request
from exec_wrapper.protocol.image_interface import GUARD_VARIABLE
from exec_wrapper.protocol.operator_requests import JOB, PREFIX, SERVER, OperatorRequest
from exec_wrapper.protocol.outside_messages import DAEMON
from exec_wrapper.protocol.wire import (
    BACKGROUND_SKIPPED,
    CONTINUATION_PREFIX,
    SEED_BYTES,
    STRAY_CHANGE,
    UNLISTED_CALL,
    UNREPLICATED_FILE,
    WARM_UP_FAILED,
)
from exec_wrapper.stores.files.names import is_disposable
from exec_wrapper.stores.service_encoding import split_update
from replica_manager.intake.http_replies import error_reply
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.records.events.wording import counted
from replica_manager.records.state_files.state_file import StateFile
from replica_manager.services.errors import InstanceFailed, InstanceStartFailed
from replica_manager.services.instance import Instance
from replica_manager.services.rehearsal import places
from replica_manager.services.rehearsal.confirmation import Confirmation, needs_confirmation
from replica_manager.services.rehearsal.daemons import DaemonRuns
from replica_manager.services.rehearsal.diagnosis import (
    Diagnosis,
    Observation,
    cause_from_evidence,
    cause_from_trials,
    compare_replies,
    context_of,
    differing_headers,
    part_in_question,
)
from replica_manager.services.rehearsal.findings import (
    DIAGNOSTIC,
    FILES_MAX,
    KEPT,
    Cause,
    Difference,
    Excerpt,
    Finding,
    Result,
    grouped,
    refusal_hint,
)
from replica_manager.services.rehearsal.messages import (
    VISIT,
    Reply,
    encode_request,
    printable,
    request_line,
    split_reply,
)
from replica_manager.services.rehearsal.outside import CannedGateway
from replica_manager.services.rehearsal.progress import Progress
from replica_manager.services.rehearsal.replica import Execution, Replica, Request, Transcript
from replica_manager.services.rehearsal.report import announcement
from replica_manager.services.rehearsal.server_runs import DAY_OF_PAUSES_S, START_S, ServerRuns
from replica_manager.services.rehearsal.session import Session, outcome_of
from replica_manager.services.rehearsal.streamed_replies import StreamedReplies, fetch_reply, tag_of, untagged

WARM, FILLED, WOKEN, LIVE = "warm", "state-filled", "woken", "live"
DIVERGENCES_MAX: Final = 20
_ERRATIC: Final = (Cause.RANDOM, Cause.MEMORY, Cause.ORDER, Cause.DURATION, Cause.CLOCK)
"""A divergence with such a cause may be absent from a rehearsal by chance."""
_SYMPTOMS_MAX: Final = 200
_WARNINGS_PER_CAUSE_MAX: Final = 5
_RESETS_MAX: Final = 4
"""An instance stops when known findings have made it reload its state this often, because each time takes a restart."""
_EXPERIMENTS_PER_CAUSE: Final = 2
"""When this many experiments on one subject have shown the same cause, it is assumed for the other symptoms."""
_STRETCH_COUNT: Final = 8
"""The requests are split into this many ranges. The woken instance alternately applies and executes a range."""
_SNAPSHOT_FACTOR: Final = 4
"""Snapshots are taken after 4, 16, 64, ... requests, because the length of a crawl is not known in advance."""
_TRIAL_COUNT: Final = 3
_CONFIRMATION_COUNT: Final = 8
"""A random choice between two values matches this many times in a row in only one of 256 cases."""
_REAL_TIME_GAP_S: Final = 2.0
"""A replay is at least this much later than the first execution, so that a clock in whole seconds differs."""
_BACKGROUND_WAIT_S: Final = 1.0
_LIVE_LINE_CHARACTERS: Final = 36
_JOB_ROUNDS_MAX: Final = 20
"""After one request. Jobs may queue further jobs without end."""
_ALL_EXPIRED_US: Final = 2 * 3600 * 1_000_000
"""Later than the deadline of any call."""
_SCRATCH: Final = "/var/tmp"  # noqa: S108 - for mkdtemp; /tmp may be in memory, and a state may be large
_AT_STOP: Final = "because the server was stopping"
"""Ends the notice about a call that only the rehearsal's own stop has prevented."""
_PAGES_MAX: Final = 8
"""This many of the last pages are requested again before and after a kept server's restart."""
_NO_WEBSOCKET: Final = error_reply(501, 'a WebSocket needs server = "kept"', is_last=True)
_SERVER_RUN: Final = f"{JOB} {SERVER}"


class InitialState(NamedTuple):
    """A state to start from, instead of the image's initial state."""

    parts: Iterable[bytes]
    state_format: int
    timestamp_us: int
    """The agreed time of the newest request in the state."""
    is_loaded: bool = False
    """The instances already start with it."""

    @classmethod
    def of(cls, file: StateFile) -> InitialState:
        """Return the state in a file, which must stay open."""
        return cls(map(file.part, range(file.part_count)), file.head.state_format, file.head.service_time_us)


class _Stopped(Exception):
    """Raised to stop a rehearsal early when continuing would reveal nothing new. The findings so far are reported."""


class _Repetitive(Exception):
    """Raised to stop one instance that only repeats known findings, or has lost its kept server."""


class Retest(NamedTuple):
    """What a rehearsal knows if it repeats an earlier one with other settings."""

    known: Sequence[Finding] = ()
    """Their causes are not examined again."""
    targets: Sequence[Finding] = ()
    """The rehearsal stops when all of these have recurred."""
    is_certain: bool = False
    """The settings remove what the targets are about, so these cannot vanish by chance."""


class _Unexplained(NamedTuple):
    """A divergence whose cause must be found by repeating the request on restarted instances."""

    finding: Finding
    differences: list[Difference]


class Rehearsal:
    """One rehearsal. During `run`, the traffic uses `description`, `send` and `warn`."""

    description: Description

    def __init__(
        self,
        make_instance: Callable[[], Instance],
        report: Callable[[str], None] = lambda _: None,
        gateway: CannedGateway | None = None,
        session: Session | None = None,
        retest: Retest | None = None,
        report_progress: Callable[[str], None] | None = None,
    ) -> None:
        """`make_instance` instantiates the image, and `session` keeps the traffic.

        `report` gets a line for each stage and finding. `report_progress`, which defaults to it, gets one whenever
        there has been none for a while.
        """
        self._given_session, self._retest = session, retest or Retest()
        self._is_recording = True
        self._step = 0
        self._steps = [0]
        """For each number, the step to which it belongs. Settings can change the numbers, but not the steps."""
        self._seed = secrets.token_bytes(SEED_BYTES)
        self._resets: Counter[str] = Counter()
        self._make_instance = make_instance
        self._progress = Progress(report, report_progress or report)
        self._report = self._progress.tell
        self._gateway = gateway or CannedGateway()
        self._origins = [(0, "")]
        """For each number, that of the client's request or job to which it belongs, and its description."""
        self._origin = self._origins[0]
        self._result = Result()
        self._unexplained: list[_Unexplained] = []
        self._timestamp_us = 0
        self._live: Replica | None = None
        self._is_listening = False
        self._daemons = DaemonRuns(self._poll, self._run_daemon, self._pass_time)
        self._life = 0
        self._lives: dict[int, int] = {}
        """For each request that needs a daemon's memory, and for each start, the number of that start."""
        self._starts: dict[str, int] = {}
        """For each daemon, the number of its latest start."""
        self._server = ServerRuns(self._run_server, self._pass_time)
        self._awaits_server = False
        """Whether a kept server has yet to finish its start."""
        self._server_starts: set[int] = set()
        """The numbers of the runs that belong to such a start."""
        self._pages: dict[str, bytes] = {}
        """The requests that have only read a page, by their lines. The latest is last."""
        self._is_refused = False
        """Whether the guard has refused a write of the request that was last replayed."""
        self._undone: set[str] = set()
        """The lines of the requests that the adapter has answered with a server error."""
        self._streamed = StreamedReplies[int]()
        """Its labels are the indexes of the outcomes."""
        self.on_ring: Callable[[str], None] = lambda _: None
        """Gets the warm instance's rings."""

    def run(self, traffic: Callable[[Rehearsal], object], state: InitialState | None = None) -> Result:
        """Rehearse the requests that `traffic` sends, and each periodic job once.

        Raises:
            InstanceFailed: the service fails to start or restart, or cannot load `state`.
            KeyboardInterrupt: `result` then has the findings so far.
        """
        try:
            self._run_stages(traffic, state)
        except KeyboardInterrupt:
            self._result.is_complete = False
            for finding, _ in self._unexplained:
                finding.evidence = finding.evidence or "none; the rehearsal was interrupted before it found the cause"
            raise
        finally:
            self._result.divergences.sort(key=lambda finding: finding.number)
            self._result.contacts = list(self._gateway.contacts.values())
            self._result.missing_rules = self._gateway.missing_rules()
        return self._result

    @property
    def result(self) -> Result:
        """What `run` returns, or has found before it was interrupted."""
        return self._result

    @property
    def position(self) -> int:
        """The number of the last request."""
        return self._transcript.cursor - 1

    def _run_stages(self, traffic: Callable[[Rehearsal], object], state: InitialState | None) -> None:
        with tempfile.TemporaryDirectory(prefix="spare-rehearsal-", dir=_SCRATCH) as directory:
            self._transcript = Transcript(Path(directory))
            self._session = self._given_session or Session(Path(tempfile.mkdtemp(dir=directory)))
            try:
                self._run_warm(traffic, state)
                self._run_filled()
                self._run_woken()
                self._confirm()
                self._rule_out_chance()
            except _Stopped:
                self._result.is_complete = False
            self._find_causes()

    def send(self, payload: bytes, timestamp_us: int | None = None, seed: bytes | None = None) -> bytes:
        """Execute a request on the warm instance, and return the reply. The default time and seed are as in a cell.

        The reply is empty if the request has no tag and is a long poll.
        """
        line = request_line(payload)
        if line != _SERVER_RUN:  # A cell's recording has the runs that have started its server.
            self._start_server(timestamp_us)
        if not self.description.keeps_server:
            payload = untagged(payload)
        self._timestamp_us = timestamp_us or self._now_us()
        write_count, own_count = self._result.write_count, self._result.own_write_count
        number = self._transcript.cursor
        self._step, self._seed = self._step + 1, seed or secrets.token_bytes(SEED_BYTES)
        context = self._timestamp_us, self._seed
        is_run = self.description.keeps_server and line in (_SERVER_RUN, VISIT)
        reply = self._pass_run(line, payload) if is_run else self._execute_request(line, payload)
        has_written = self._result.write_count > write_count
        outcome = outcome_of(number, line, reply, has_written)
        self._result.outcomes.append(outcome._replace(is_asked=is_run and has_written))
        self._note_replies(payload, reply)
        if outcome.is_safe and outcome.status == 200 and not (has_written or _is_stream(reply)):
            self._pages.pop(line, None)
            self._pages[line] = untagged(payload)
        if self._is_recording:
            self._session.append(payload, *context, reply)
        if self.description.workers and (has_written or self._result.own_write_count > own_count):
            self._run_jobs()
        if self._has_daemons and has_written:
            if any(start < self._transcript.snapshot_cursors[-1] for start in self._starts.values()):
                self._daemons.stop()  # An instance that loads the snapshot can only repeat a new life.
            self._daemons.run()
        if self.description.keeps_server and self.description.daemons:
            self._server.run()
        return reply

    @contextmanager
    def comparing_live(self) -> Iterator[None]:
        """During the block, `send` repeats each request on a second instance, and reports the outcome at once."""
        with self._started(LIVE) as replica:
            replica.fill(1 if self.description.keeps_server else self._transcript.cursor)
            self._live, self._is_listening = replica, True
            try:
                for number in range(replica.wrapper.cursor, self._transcript.cursor):
                    self._compare_live(number)
                self._start_server()
                yield
            finally:
                self._live, self._is_listening = None, False

    def tell(self, line: str) -> None:
        """Show a line to the operator."""
        self._report(line)

    def warn(self, cause: Cause, evidence: str, number: int = 0, request: str = "") -> None:
        """Add a warning, unless it repeats another or its cause already has the maximum number of warnings."""
        self._add_warning(Finding(cause, number, request, places.inner(evidence)))

    # ── the requests of the warm instance ──

    def _execute_request(self, line: str, payload: bytes) -> bytes:
        request = None if self._has_streams else parse_request(payload)
        if request and request.wants_websocket and not find_refusal(self.description.refusals, request):
            self.warn(Cause.STREAM, "a client has asked for a WebSocket", self._transcript.cursor, line)
            if not self.description.keeps_server:
                self._count(line, has_written=False)
                return _NO_WEBSOCKET
        reply, has_written = self._fetch(line, payload)
        self._count(line, has_written)
        return reply

    def _pass_run(self, line: str, payload: bytes) -> bytes:
        """Execute a visit, or a kept server's run from a recording. Only a client's message counts as a request."""
        number, visit = self._transcript.cursor, streams.decode_visit(payload)
        reply, has_written = self._complete(line, payload, is_server_run=True)
        if visit and any(event.kind == streams.DATA for event in streams.events_in(visit.events)):
            self._count("WebSocket", has_written)
            if has_written:
                self._show(number, line, "changed the state")
        else:
            self._result.own_write_count += has_written
        return reply

    def _count(self, line: str, has_written: bool) -> None:
        self._result.request_count += 1
        self._result.write_count += has_written
        method = line.partition(" ")[0]
        self._result.methods[method] = self._result.methods.get(method, 0) + 1

    def _note_replies(self, payload: bytes, reply: bytes) -> None:
        """Record the replies that clients have got in the last step."""
        outcomes = self._result.outcomes
        for index, whole in self._streamed.take(len(outcomes) - 1, payload, reply):
            number, line, _, has_written, *_ = outcomes[index]
            if whole and line != _SERVER_RUN:
                outcomes[index] = outcome = outcome_of(number, line, whole, has_written)
                self._result.record_status(outcome.status, line)
                self._show(number, line, f"{outcome.status}{', changed the state' if has_written else ''}")

    def _show(self, number: int, line: str, result: str) -> None:
        if self._is_listening:
            half = _LIVE_LINE_CHARACTERS // 2
            line = line if len(line) <= _LIVE_LINE_CHARACTERS else f"{line[:half]}...{line[3 - half :]}"
            self._report(f"{number}: {line}: {result}")

    def _serve(self, line: str, payload: bytes) -> bytes:
        """Execute a job, and count it."""
        number = self._transcript.cursor
        reply, has_written = self._complete(line, payload)
        self._count(line, has_written)
        self._result.record_status(status := split_reply(reply).status, line)
        self._show(number, line, f"{status}{', changed the state' if has_written else ''}")
        return reply

    def _fetch(self, line: str, payload: bytes) -> tuple[bytes, bool]:
        """Like `_complete`, but a request without a tag may become a stream too. Its reply is then taken from there."""
        is_taggable = len(payload) + streams.TAG_BYTES <= LARGE_BYTES and not payload.startswith(PREFIX)
        if not (self.description.keeps_server and is_taggable) or tag_of(payload):
            return self._complete(line, payload)
        writes = []

        def order(request: bytes) -> bytes:
            reply, has_written = self._complete(line, request, is_server_run=request.startswith(streams.PREFIX))
            writes.append(has_written)
            return reply

        return fetch_reply(payload, self._transcript.cursor, order, self._pass_time), any(writes)

    def _complete(self, line: str, payload: bytes, is_server_run: bool = False) -> tuple[bytes, bool]:
        """Execute a request with its calls. Return its reply, and whether it has changed the service's stores."""
        number = self._transcript.cursor
        self._origin = number, line
        reply = self._gateway.complete(self._order(payload), number, self._order_next)
        if split_reply(reply).is_failure:
            self._undone.add(line)
            self._warn_of_failure(self._warm, number, split_reply(reply))
        if is_server_run:
            self._gateway.answer_background_calls(number, self._order_next, self._pass_time)
        names = [OUTSIDE_STORE, *(store.name for store in self.description.stores)]
        updates = map(self._transcript.update, range(number, self._transcript.cursor))
        written = {name for update in updates for name in split_update(update, names)}
        if not self._awaits_server:  # A start writes without any traffic, so it proves nothing about that.
            for name in written & self._result.store_writes.keys():
                self._result.store_writes[name] += 1
        if OUTSIDE_STORE in written:
            self._gateway.empty_outbox(number, self._order_next)
        return reply, bool(written - {OUTSIDE_STORE})

    def _now_us(self) -> int:
        return max(time.time_ns() // 1000, self._timestamp_us + 1)

    def _run_jobs(self) -> None:
        tried: set[tuple[str, str]] = set()
        for _ in range(_JOB_ROUNDS_MAX):
            jobs = [job for job in self._poll() if job not in tried and not job[0].startswith(DAEMON)]
            if not jobs:
                return
            tried.update(jobs)
            for worker, token in jobs:
                self._timestamp_us += 1
                reply = self._serve(f"worker {worker}", self._gateway.job(worker, token)(self._timestamp_us))
                if split_reply(reply).status != 200:  # The job was undone, and would block its queue.
                    self._order_next(self._gateway.job(worker, token, "the job has failed in a rehearsal"))

    @property
    def _has_streams(self) -> bool:
        return self.description.keeps_server and not self.description.has_one_worker

    @property
    def _has_daemons(self) -> bool:
        container = self.description.container
        has_any = bool(self.description.daemons or (container and container.runs_daemons and container.lasting))
        return has_any and not self.description.keeps_server

    def _poll(self) -> list[tuple[str, str]]:
        return self._gateway.poll(self._order_next)

    def _pass_time(self, seconds: float) -> float:
        self._timestamp_us += round(seconds * 1e6)
        return self._timestamp_us / 1e6

    def _run_daemon(self, worker: str, token: str) -> bytes | None:
        """Take a daemon's step, and return the body of its reply. Return None if it has failed."""
        self._timestamp_us += 1
        payload = self._gateway.job(worker, token)(self._timestamp_us)
        if not payload.startswith(CONTINUATION_PREFIX):
            self._starts[worker] = self._transcript.cursor
        self._life = self._lives[self._transcript.cursor] = self._starts.get(worker, 0)
        name, write_count = worker.removeprefix(DAEMON), self._result.write_count
        reply = split_reply(self._serve(worker.replace(":", " "), payload))
        writes = self._result.daemon_writes
        writes[name] = writes.get(name, 0) + self._result.write_count - write_count
        if reply.status != 200:
            self._order_next(self._gateway.job(worker, token, printable(reply.body.strip()) or "it has failed"))
        return reply.body if reply.status == 200 else None

    def _order_next(self, make_payload: Callable[[int], bytes]) -> bytes:
        self._timestamp_us += 1
        return self._order(make_payload(self._timestamp_us))

    def _order(self, payload: bytes) -> bytes:
        """Execute a request on the warm and any live instance, add it to the transcript, and return the reply."""
        covered_count = max(self._transcript.snapshot_cursors[-1] - 1, 1)
        is_snapshot_due = self._transcript.cursor - 1 >= _SNAPSHOT_FACTOR * covered_count
        if is_snapshot_due and not self.description.keeps_server:
            self._transcript.add_snapshot(self._warm.wrapper.take_state())
        request = Request(payload, self._timestamp_us, self._seed)
        self._seed = hashlib.sha256(self._seed).digest()  # So that a repeated step runs its jobs with the same seeds.
        number = self._transcript.cursor
        if self._awaits_server:
            self._server_starts.add(number)
        if payload.startswith(CONTINUATION_PREFIX) and not self.description.keeps_server:
            self._lives[number] = self._life
        self._origins.append(self._origin)
        self._steps.append(self._step)
        execution = self._execute(self._warm, number, request)
        self._transcript.append(request, execution)
        self._record_limits(*self._origin, execution.observation)
        self._compare_live(number)
        return execution.reply

    def _compare_live(self, number: int) -> None:
        try:
            if self._live is not None:
                self._replay(self._live, number)
        except _Stopped, _Repetitive:
            self._live = None
            self._report("further requests are served, and compared after Ctrl-C")

    def _clear_outside(self) -> None:
        """End the calls that were open in the given state, and discard its outbox."""
        timestamp_us = self._timestamp_us
        self._timestamp_us += _ALL_EXPIRED_US
        self._gateway.poll(self._order_next)
        self._timestamp_us = timestamp_us
        self._gateway.empty_outbox(0, self._order_next)

    def _closing_requests(self) -> list[bytes]:
        """Return the requests that follow the traffic: each periodic job, and last the home page."""
        jobs = [OperatorRequest(JOB, job.name).encode() for job in self.description.periodic]
        return [*jobs, encode_request("GET", "/", [("Host", self.description.host)])]

    # ── a kept server on the warm instance ──

    def _start_server(self, ready_us: int | None = None) -> None:
        """Start a kept server if necessary, so that it is ready at the given time, or now."""
        if self._awaits_server:
            self._timestamp_us = (ready_us or self._now_us()) - START_S * 1_000_000
            self._server.start()
            self._awaits_server = False

    def _run_server(self, occasion: str, payload: bytes) -> int:
        self._timestamp_us += 1
        reply, has_written = self._complete(occasion, payload, is_server_run=True)
        self._result.own_write_count += has_written
        return split_reply(reply).status

    def _restart_server(self) -> None:
        """Let a day pass, and give the server a second life, in which it serves the last pages again."""
        pages = list(self._pages.items())[-_PAGES_MAX:]
        self._server.run(DAY_OF_PAUSES_S)
        before = [self._visit(*page) for page in pages]
        self._server.stop()
        self._transcript.add_snapshot(self._warm.wrapper.take_state())
        self._awaits_server = True
        self._start_server(self._timestamp_us + 2 * START_S * 1_000_000)  # A stop moves the server's clock ahead.
        after = [self._visit(*page) for page in pages]
        changed = (line for (line, _), old, new in zip(pages, before, after, strict=True) if old != new)
        self._result.forgotten_pages = list(changed)

    def _visit(self, line: str, payload: bytes) -> tuple[int, bytes]:
        """Return the status and the wording of a page. A page that chooses at random gets the same seed each time."""
        self._timestamp_us, self._seed = self._timestamp_us + 1, hashlib.sha256(payload).digest()
        outcome = outcome_of(0, line, self._fetch(line, payload)[0], False)
        return outcome.status, outcome.wording

    # ── the instances ──

    @contextmanager
    def _started(self, name: str) -> Iterator[Replica]:
        """Run an instance during the block. If it fails there, that becomes a divergence and stops the rehearsal."""
        self._progress.begin(f"starting the {name} instance")
        instance = self._make_instance()
        if name == WARM:
            instance.environment[NO_READS_VARIABLE] = "1"
        if name == FILLED and not any(warning.unlisted_data for warning in self._result.warnings):
            instance.environment[GUARD_VARIABLE] = "1"
        with instance, closing(Replica(name, instance, self._transcript)) as replica:
            try:
                yield replica
            except _Repetitive:
                self._result.is_complete = False
            except InstanceFailed as error:
                if isinstance(error, InstanceStartFailed) or not self._transcript.snapshot_cursors:
                    raise
                self._add_divergence(replica, Finding(Cause.FAILURE, 0, "", str(error)))
                raise _Stopped from error

    def _run_warm(self, traffic: Callable[[Rehearsal], object], state: InitialState | None) -> None:
        with self._started(WARM) as self._warm:
            self.description = self._warm.description
            self._result.service = self.description.name
            self._result.is_kept = self._awaits_server = self.description.keeps_server
            self._result.store_writes = dict.fromkeys(places.counted_stores(self.description.stores), 0)
            self._result.disposable_stores = [
                store.name for store in self.description.stores if is_disposable(store.options.get("path", ""))
            ]
            if state is not None:
                if not state.is_loaded:
                    self._warm.wrapper.set_state(1, state.parts, state.state_format)
                self._timestamp_us = state.timestamp_us
            self._transcript.add_snapshot(self._warm.wrapper.take_state())
            self._read_notices(self._warm, 1)  # Those of the warm-up belong to no request.
            if state is not None:
                self._clear_outside()
            traffic(self)
            self._is_recording, step_count = False, self._step
            if not self.description.keeps_server:
                time.sleep(_BACKGROUND_WAIT_S)  # Let background work run, so that the next request detects its changes.
            for payload in self._closing_requests():
                self.send(payload)
            if self._has_daemons:
                self._daemons.finish()
            if self.description.keeps_server:
                self._restart_server()
            elif (container := self.description.container) and not container.runs_daemons:
                for process in container.lasting:
                    evidence = f"the container starts {process.name}; set daemons = true under [container]"
                    self.warn(Cause.DAEMON, evidence)
            del self._result.outcomes[step_count:]
            self._transcript.add_snapshot(self._warm.wrapper.take_state())

    def _run_filled(self) -> None:
        cursors = self._transcript.snapshot_cursors
        with self._started(FILLED) as replica:
            for start, end in pairwise(cursors):
                replica.fill(start)
                self._compare_state(replica)
                for number in range(start, end):
                    self._replay(replica, number)
                self._compare_state(replica)

    def _run_woken(self) -> None:
        end = self._transcript.cursor
        # The length of a range, rounded up. The instance applies the even ranges, and executes the odd ones.
        length = -(-(end - 1) // _STRETCH_COUNT)
        second_life = self._transcript.snapshot_cursors[1]
        with self._started(WOKEN) as replica:
            replica.fill(1)
            for number in range(1, end):
                if number >= second_life if self.description.keeps_server else (number - 1) // length % 2:
                    self._replay(replica, number)
                else:
                    self._apply(replica, number)
            self._compare_state(replica)

    def _confirm(self) -> None:
        """Find what a replaceable server writes outside its requests."""
        container = self.description.container
        if needs_confirmation(self.description) and container and container.runs_daemons and container.lasting:
            self.warn(Cause.UNCONFIRMED, "its writes cannot be told from those of the container's own daemons")
        elif needs_confirmation(self.description):
            self._progress.begin(f"starting the {KEPT} instance, to see whether the server works outside requests")
            instance = self._make_instance()
            instance.environment[KEEPS_SERVER_VARIABLE] = "1"
            with instance, closing(Replica(KEPT, instance, self._transcript)) as replica:
                self._run_confirmation(replica)
        self._result.compared.add(self._sighting(KEPT, 0))

    def _run_confirmation(self, replica: Replica) -> None:
        gateway = replace(self._gateway, contacts={})
        confirmation = Confirmation(
            replica, gateway, lambda line: self._progress.note(f"the {KEPT} instance is at {line}")
        )
        try:
            replica.fill(1)
            confirmation.run(self._session, self._closing_requests(), self._undone)
        except InstanceFailed as error:
            if not confirmation.refutations:
                self.warn(Cause.UNCONFIRMED, str(error))
        for finding in confirmation.refutations:
            self._add_divergence(replica, self._locate(finding, finding.subjects))

    def _rule_out_chance(self) -> None:
        """Repeat the request of each known divergence that has vanished, on restarted instances."""
        known, targets, is_certain = self._retest
        erratic = (finding for finding in known if finding.cause in _ERRATIC)
        doubtful = (finding for finding in erratic if not (is_certain and finding in targets))
        gone = grouped(finding for finding in doubtful if not self._has_recurred(finding))
        if not gone:
            return
        with self._started(DIAGNOSTIC) as replica:
            for finding in gone:
                step = min(step for _, step in finding.sightings)
                numbers = range(number := self._steps.index(step, 1), number + 1)
                if self.description.keeps_server:  # Its memory comes from all requests of its life.
                    numbers = range(1, bisect_right(self._steps, step))
                replica.fill(numbers.start)
                for _ in range(_CONFIRMATION_COUNT):
                    replica.restart()
                    has_reloaded = True in [self._replay(replica, number) for number in numbers]
                    if self._has_recurred(finding):
                        break
                    if has_reloaded:
                        replica.fill(numbers.start)

    def _find_causes(self) -> None:
        if not self._unexplained or self._is_futile():
            return
        found: dict[str, list[Diagnosis]] = {}
        with self._started(DIAGNOSTIC) as replica:
            for finding, differences in self._unexplained:
                known = found.setdefault(finding.subject, [])
                with suppress(InstanceFailed):  # The finding keeps its provisional cause.
                    if not known or known.count(known[-1]) < _EXPERIMENTS_PER_CAUSE:
                        known.append(self._experiment(replica, finding.number, differences))
                    finding.cause, finding.evidence = known[-1]

    def _experiment(self, replica: Replica, number: int, differences: list[Difference]) -> Diagnosis:
        """Repeat a request after several restarts, and infer the cause from whether the results agree."""
        self._report(f"repeating request {number} after restarts")
        if not replica.instance.is_running:
            replica.restart()
        replica.fill(number)
        results = set()
        for _ in range(_TRIAL_COUNT):
            replica.restart()
            execution = replica.execute(self._transcript.request(number))
            results.add((part_in_question(execution.reply, differences), execution.update))
            if len(results) > 1:
                return cause_from_trials(False, differences)
        is_like_warm = results.pop()[1] == self._transcript.update(number)
        return cause_from_trials(True, differences, None if self._has_strays(differences) else is_like_warm)

    # ── one step ──

    def _note_progress(self, replica: Replica, number: int) -> None:
        if not self._is_listening:
            total = "" if replica is self._warm else f" of {self._transcript.cursor - 1}"
            self._progress.note(f"the {replica.name} instance is at request {number}{total}")

    def _execute(self, replica: Replica, number: int, request: Request) -> Execution:
        self._note_progress(replica, number)
        try:
            execution = replica.execute(request)
        except InstanceFailed as error:
            self._recover(replica, number, error)
            execution = replica.execute(request)
        if number in self._server_starts:  # What a start writes outside the stores, the next start writes again.
            replica.note_start()
            execution = execution._replace(observation=execution.observation._replace(written=frozenset()))
        self._read_notices(replica, number)
        return execution

    def _read_notices(self, replica: Replica, number: int) -> None:
        self._result.compared |= {self._sighting(replica.name, 0), self._sighting(replica.name, number)}
        notices = replica.wrapper.take_notices()
        for notice in notices:
            if notice.kind == STRAY_CHANGE:
                last = self._origins[number - 1][1]
                evidence = "after this request or an earlier one, " + re.sub(r" \(pid \d+\)", "", notice.text)
                finding = Finding(Cause.BACKGROUND, number - 1, last, evidence, detail=STRAY_CHANGE)
                self._add_divergence(replica, self._locate(finding, places.labels_in(notice.text)))
            elif notice.kind == UNREPLICATED_FILE:
                self._warn_of_refusal(places.inner(notice.text), number)
            elif notice.kind == BACKGROUND_SKIPPED and replica is self._warm and not notice.text.endswith(_AT_STOP):
                self.warn(Cause.DAEMON, notice.text, *self._origin)
            elif notice.kind == streams.RING and replica is self._warm:
                self.on_ring(notice.text)
            elif notice.kind == UNLISTED_CALL and replica is self._warm:
                self._gateway.note_call(notice.text, self._origin[0])
        # A later warm-up, with the state that was given, overrides that of the start.
        if failure := {notice.kind: notice.text for notice in notices}.get(WARM_UP_FAILED):
            self.warn(Cause.WARM_UP, failure)

    def _apply(self, replica: Replica, number: int) -> None:
        self._note_progress(replica, number)
        replica.lives.discard(self._lives.get(number, 0))
        try:
            replica.apply_until(number + 1)
            self._result.compared.add(self._sighting(replica.name, number))
        except InstanceFailed as error:
            self._recover(replica, number, error)
            replica.fill(number + 1)

    def _recover(self, replica: Replica, number: int, error: InstanceFailed) -> None:
        """Record why an instance failed, restart it, and restore the state before request `number`."""
        if isinstance(error, InstanceStartFailed):
            raise error
        if not self._add_divergence(replica, Finding(Cause.FAILURE, number, self._origins[number][1], str(error))):
            self._count_reset(replica)
        if self.description.keeps_server and replica is not self._warm:
            raise _Repetitive
        replica.restart()
        replica.fill(number)

    def _replay(self, replica: Replica, number: int) -> bool:
        """Execute and compare a request. Return whether the replica had to load the warm instance's next state."""
        if (life := self._lives.get(number)) == number:
            replica.lives.add(number)
        elif life is not None and life not in replica.lives:
            self._apply(replica, number)
            return False
        request, expected = self._transcript.request(number), self._transcript.execution(number)
        if replica is not self._live:
            time.sleep(min(max(expected.observation.end_s + _REAL_TIME_GAP_S - time.time(), 0), _REAL_TIME_GAP_S))
        self._is_refused = False
        actual = self._execute(replica, number, request)
        differences = compare_replies(expected.reply, actual.reply)
        if has_other_update := actual.update != expected.update:
            changes = replica.compare_updates(expected.update, actual.update)
            differences += [change._replace(place=places.place_of(change.place)) for change in changes]
        if self._is_refused:
            differences = []
        elif (reply := split_reply(actual.reply)).is_failure and not split_reply(expected.reply).is_failure:
            self._warn_of_failure(replica, number, reply)
        is_new = bool(differences) and self._add_difference(replica, number, differences, expected, actual)
        if self.description.keeps_server:
            replica.has_own_state |= has_other_update
            if self._is_refused:
                raise _Repetitive
            return False
        if has_other_update:
            if not is_new:
                self._count_reset(replica)
            replica.fill(number + 1)
        return has_other_update

    def _count_reset(self, replica: Replica) -> None:
        """Count a reload for a known finding. After too many, stop this instance; for the warm one, stop all."""
        self._resets[replica.name] += 1
        if self._resets[replica.name] > _RESETS_MAX and replica.name != DIAGNOSTIC:
            raise _Stopped if replica is self._warm else _Repetitive

    def _compare_state(self, replica: Replica) -> None:
        """Compare a replica's state with the warm one. All updates were equal, so a difference has bypassed them."""
        if not replica.has_own_state and (differences := replica.compare_state()):
            number = replica.wrapper.cursor - 1
            cause = Cause.BACKGROUND if self._has_strays(differences) else Cause.UNCAPTURED
            evidence = f"the states differ after {counted(number, 'request')}, although the updates were equal"
            finding = Finding(cause, number, "", evidence, excerpts=list(map(Excerpt.of, differences)), detail="state")
            self._add_divergence(replica, self._locate(finding, [difference.place for difference in differences]))

    # ── findings ──

    def _add_difference(
        self, replica: Replica, number: int, differences: list[Difference], expected: Execution, actual: Execution
    ) -> bool:
        """Record that two executions differ, and return whether that is new.

        A difference in a log or a cache is examined only if there is no other, since it says nothing about those.
        """
        stores, request = self.description.stores, self._origins[number][1]
        essential = [change for change in differences if not is_disposable(places.file_of(change.place, stores))]
        main = essential or differences
        diagnosis = cause_from_evidence(main, expected.observation, actual.observation)
        if number in self._lives or self.description.keeps_server:  # No experiment can restart these.
            diagnosis = diagnosis or (Cause.RANDOM, "two copies of the daemon or the kept server differ")
        cause, evidence = diagnosis or (Cause.RANDOM, "")
        finding = Finding(cause, number, request, evidence, excerpts=list(map(Excerpt.of, differences)))
        self._locate(finding, [change.place for change in main + differences])
        headers = [places.HEADER + name for name in differing_headers(expected.reply, actual.reply)]
        is_head = headers and finding.subject == places.HEAD
        finding.subjects = headers + finding.subjects[1:] if is_head else finding.subjects + headers
        finding.files += sorted(expected.observation.read | actual.observation.read)[:FILES_MAX]
        finding.detail = f"{cause.value} {context_of(main[0], request)}" if essential and not is_head else ""
        earlier = next((known for known in self._retest.known if known.symptom == finding.symptom), None)
        if earlier is not None and diagnosis is None:
            finding.cause, finding.evidence = diagnosis = earlier.cause, earlier.evidence
        return self._add_divergence(replica, finding, () if diagnosis else main)

    def _locate(self, finding: Finding, labels: Sequence[str]) -> Finding:
        stores = self.description.stores
        finding.subjects = list(dict.fromkeys(places.subject_of(label, stores) for label in labels))
        finding.files = list(dict.fromkeys(filter(None, (places.file_of(label, stores) for label in labels))))
        return finding

    def _add_divergence(self, replica: Replica, finding: Finding, unexplained: Sequence[Difference] = ()) -> bool:
        """Record a divergence, and return whether it is new. Raises `_Stopped` if the rehearsal has seen enough.

        `unexplained` has the differences whose cause `_find_causes` must still find.
        """
        divergences = self._result.divergences
        finding.instances, finding.sightings = [replica.name], {self._sighting(replica.name, finding.number)}
        finding.evidence = places.inner(finding.evidence)
        finding.detail = finding.detail if finding.subjects else places.generalize(finding.evidence)
        known = next((other for other in divergences if _is_repetition(other, finding)), None)
        if known is not None:
            known.absorb(finding)
        else:
            if not any(other.subject == finding.subject for other in divergences):
                self._report(announcement(finding, is_first=not divergences, is_explained=not unexplained))
            divergences.append(finding)
            if unexplained:
                self._unexplained.append(_Unexplained(finding, list(unexplained)))
        is_full = known is None and (len(grouped(divergences)) >= DIVERGENCES_MAX or len(divergences) >= _SYMPTOMS_MAX)
        if is_full or self._is_futile():
            raise _Stopped
        return known is None

    def _add_warning(self, finding: Finding) -> None:
        finding.sightings = {self._sighting(WARM, finding.number)}
        finding.detail = f"{finding.cause.value} {'' if finding.subjects else places.generalize(finding.evidence)}"
        kind = finding.cause, bool(finding.unlisted_data)  # Warnings about caches must leave room for those about data.
        similar = [other for other in self._result.warnings if (other.cause, bool(other.unlisted_data)) == kind]
        known = next((other for other in similar if other.symptom == finding.symptom), None)
        if known is not None:
            known.absorb(finding)
        elif len(similar) < (DIVERGENCES_MAX if finding.unlisted_data else _WARNINGS_PER_CAUSE_MAX):
            self._result.warnings.append(finding)

    def _sighting(self, instance: str, number: int) -> tuple[str, int]:
        """Return the instance and step of a finding. Trials have no live instance, so it counts as state-filled."""
        name = instance if instance in (WARM, WOKEN, KEPT) else FILLED
        return name, self._steps[min(number, len(self._steps) - 1)]

    def _has_strays(self, differences: Sequence[Difference]) -> bool:
        subjects = {places.subject_of(change.place, self.description.stores) for change in differences}
        strays = (finding for finding in self._result.divergences if finding.detail == STRAY_CHANGE)
        return any(subjects & set(stray.subjects) for stray in strays)

    def _has_recurred(self, target: Finding) -> bool:
        return any(map(target.resembles, self._result.problems))

    def _is_futile(self) -> bool:
        """Return whether this is a trial whose targets have all recurred."""
        return bool(self._retest.targets) and all(map(self._has_recurred, self._retest.targets))

    def _record_limits(self, number: int, request: str, observation: Observation) -> None:
        for program in sorted(observation.static_programs):
            self.warn(Cause.STATIC_BINARY, program, number, request)
        for path in sorted(observation.written):
            subjects = [places.unlisted_subject(path)]
            self._add_warning(Finding(Cause.UNLISTED_FILE, number, request, path, subjects=subjects, files=[path]))
        if observation.has_called_outside:
            self.warn(Cause.OUTSIDE_CALL, "", number, request)

    def _warn_of_refusal(self, path: str, number: int) -> None:
        self._is_refused = True
        subjects = [places.unlisted_subject(path)]
        self._add_warning(Finding(Cause.REFUSED_WRITE, *self._origins[number], path, subjects=subjects, files=[path]))

    def _warn_of_failure(self, replica: Replica, number: int, reply: Reply) -> None:
        number, request = self._origins[number]
        cause = Cause.UNFINISHED if reply.body == b"".join(WORK_NOT_FINISHED.body or ()) else Cause.FAILED_REQUEST
        evidence = replica.cause_of_failure(reply) + refusal_hint(request, reply.errors)
        if not self._has_streams and "endless-reply" in reply.errors:
            cause = Cause.STREAM
        elif not self.description.keeps_server and "service-timeout" in reply.errors:
            evidence += '; a long poll needs server = "kept"'
        self.warn(cause, evidence, number, request)


def _is_stream(reply: bytes) -> bool:
    return bool(streams.token_in(reply)) or "text/event-stream" in "".join(split_reply(reply).headers("content-type"))


def _is_repetition(known: Finding, finding: Finding) -> bool:
    is_same_request = (known.number, known.request, known.subject) == (finding.number, finding.request, finding.subject)
    return known.symptom == finding.symptom or bool(is_same_request and known.excerpts and finding.excerpts)
