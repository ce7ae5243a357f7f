"""Runs the same requests on three instances, one after the other, and compares the results.

    warm          executes every request, without lanes; its results are the reference
    state-filled  executes every request, and loads the warm instance's snapshot before requests 1, 5, 17, 65, ...
    woken         alternates between applying the warm instance's updates and executing, like a passive replica

With live traffic, a further instance repeats each request at once, so that a divergence shows while the operator works.

The messages that answer a request's calls, empty the outbox and run jobs are requests too, and are compared likewise.

An instance that diverges is reset to the warm instance's state, so that one cause is not reported again for every later
request. If the differing bytes do not reveal the cause, a fourth instance repeats the request after restarts.
"""

import re
import secrets
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from exec_wrapper.protocol.description import NO_READS_VARIABLE, OUTSIDE_STORE, Description
from exec_wrapper.protocol.http_messages import ERROR_HEADER, WORK_NOT_FINISHED
from exec_wrapper.protocol.operator_requests import JOB, OperatorRequest
from exec_wrapper.protocol.wire import SEED_BYTES, STRAY_CHANGE, UNLISTED_CALL, WARM_UP_FAILED
from exec_wrapper.stores.service_encoding import split_update
from images.services.web_presets import PHP_SESSIONS
from replica_manager.records.events.wording import counted
from replica_manager.records.state_files.state_file import StateFile
from replica_manager.services.errors import InstanceFailed, InstanceStartFailed
from replica_manager.services.instance import Instance
from replica_manager.services.rehearsal.diagnosis import (
    Diagnosis,
    Observation,
    cause_from_evidence,
    cause_from_trials,
    compare_replies,
)
from replica_manager.services.rehearsal.findings import Cause, Difference, Excerpt, Finding, Result
from replica_manager.services.rehearsal.messages import encode_request, printable, request_line, split_reply
from replica_manager.services.rehearsal.outside import CannedGateway
from replica_manager.services.rehearsal.replica import Execution, Replica, Request, Transcript

WARM, FILLED, WOKEN, LIVE = "warm", "state-filled", "woken", "live"
DIVERGENCES_MAX: Final = 20
_WARNINGS_PER_CAUSE_MAX: Final = 5
_STRETCH_COUNT: Final = 8
"""The requests are split into this many ranges. The woken instance alternately applies and executes a range."""
_SNAPSHOT_FACTOR: Final = 4
"""Snapshots are taken after 4, 16, 64, ... requests, because the length of a crawl is not known in advance."""
_TRIAL_COUNT: Final = 3
_REAL_TIME_GAP_S: Final = 2.0
"""A replay is at least this much later than the first execution, so that a clock in whole seconds differs."""
_BACKGROUND_WAIT_S: Final = 1.0
_LIVE_LINE_CHARACTERS: Final = 36
_JOB_ROUNDS_MAX: Final = 20
"""After one request. Jobs may queue further jobs without end."""
_ALL_EXPIRED_US: Final = 2 * 3600 * 1_000_000
"""Later than the deadline of any call."""
_SCRATCH: Final = "/var/tmp"  # noqa: S108 - for mkdtemp; /tmp may be in memory, and a state may be large


class InitialState(NamedTuple):
    """A state to start from, instead of the image's initial state."""

    parts: Iterable[bytes]
    state_format: int
    timestamp_us: int
    """The agreed time of the newest request in the state."""

    @classmethod
    def of(cls, file: StateFile) -> "InitialState":
        """Return the state in a file, which must stay open."""
        return cls(map(file.part, range(file.part_count)), file.head.state_format, file.head.service_time_us)


class _Stopped(Exception):
    """Raised to stop a rehearsal early when continuing would reveal nothing new. The findings so far are reported."""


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
    ) -> None:
        """`make_instance` returns a new instance of the service's image; `report` receives progress lines."""
        self._make_instance = make_instance
        self._report = report
        self._gateway = gateway or CannedGateway()
        self._origins = [(0, "")]
        """For each number, that of the client's request or job to which it belongs, and its description."""
        self._origin = self._origins[0]
        self._result = Result()
        self._unexplained: list[_Unexplained] = []
        self._timestamp_us = 0
        self._live: Replica | None = None

    def run(self, traffic: Callable[["Rehearsal"], object], state: InitialState | None = None) -> Result:
        """Rehearse the requests that `traffic` sends, and each periodic job once.

        Raises:
            InstanceFailed: the service fails to start or restart, or cannot load `state`.
        """
        with tempfile.TemporaryDirectory(prefix="spare-rehearsal-", dir=_SCRATCH) as directory:
            self._transcript = Transcript(Path(directory))
            try:
                self._run_warm(traffic, state)
                self._run_filled()
                self._run_woken()
            except _Stopped:
                self._result.is_complete = False
            self._run_trials()
        self._result.divergences.sort(key=lambda finding: finding.number)
        self._result.contacts = list(self._gateway.contacts.values())
        self._result.missing_rules = self._gateway.missing_rules()
        return self._result

    def send(self, payload: bytes, timestamp_us: int | None = None, seed: bytes | None = None) -> bytes:
        """Execute a request on the warm instance and return the reply. By default, time and seed are chosen as in a
        cell.
        """
        self._timestamp_us = timestamp_us or max(time.time_ns() // 1000, self._timestamp_us + 1)
        write_count = self._result.write_count
        reply = self._serve(request_line(payload), payload, seed)
        if self.description.workers and self._result.write_count > write_count:
            self._run_jobs()
        return reply

    @contextmanager
    def comparing_live(self) -> Iterator[None]:
        """During the block, `send` repeats each request on a second instance, and reports the outcome at once."""
        with self._started(LIVE) as replica:
            replica.fill(self._transcript.cursor)
            self._live = replica
            try:
                yield
            finally:
                self._live = None

    def tell(self, line: str) -> None:
        """Show a line to the operator."""
        self._report(line)

    def warn(self, cause: Cause, evidence: str, number: int = 0, request: str = "") -> None:
        """Add a warning, unless it is a duplicate or its cause already has the maximum number of warnings."""
        known = [warning.evidence for warning in self._result.warnings if warning.cause is cause]
        if len(known) < _WARNINGS_PER_CAUSE_MAX and (evidence not in known or not evidence):
            self._result.warnings.append(Finding(cause, number, request, evidence))

    # ── the requests of the warm instance ──

    def _serve(self, line: str, payload: bytes, seed: bytes | None = None) -> bytes:
        """Execute a client's request or a job, with its calls."""
        number = self._transcript.cursor
        self._origin = number, line
        reply = self._gateway.complete(self._order(payload, seed), number, self._order_next)
        names = [OUTSIDE_STORE, *(store.name for store in self.description.stores)]
        updates = map(self._transcript.update, range(number, self._transcript.cursor))
        written = {name for update in updates for name in split_update(update, names)}
        self._record_result(number, line, reply, written - {OUTSIDE_STORE})
        if OUTSIDE_STORE in written:
            self._gateway.empty_outbox(number, self._order_next)
        if self._live is not None:
            half, writes = _LIVE_LINE_CHARACTERS // 2, ", changed the state" if written - {OUTSIDE_STORE} else ""
            line = line if len(line) <= _LIVE_LINE_CHARACTERS else f"{line[:half]}...{line[3 - half :]}"
            self._report(f"{number}: {line}: {split_reply(reply).status}{writes}")
        return reply

    def _run_jobs(self) -> None:
        tried: set[tuple[str, str]] = set()
        for _ in range(_JOB_ROUNDS_MAX):
            jobs = [job for job in self._gateway.poll(self._order_next) if job not in tried]
            if not jobs:
                return
            tried.update(jobs)
            for worker, token in jobs:
                self._timestamp_us += 1
                reply = self._serve(f"worker {worker}", self._gateway.job(worker, token)(self._timestamp_us))
                if split_reply(reply).status != 200:  # The job was undone, and would block its queue.
                    self._order_next(self._gateway.job(worker, token, "the job has failed in a rehearsal"))

    def _order_next(self, make_payload: Callable[[int], bytes]) -> bytes:
        self._timestamp_us += 1
        return self._order(make_payload(self._timestamp_us))

    def _order(self, payload: bytes, seed: bytes | None = None) -> bytes:
        request = Request(payload, self._timestamp_us, seed or secrets.token_bytes(SEED_BYTES))
        number = self._transcript.cursor
        if number - 1 >= _SNAPSHOT_FACTOR * max(self._transcript.snapshot_cursors[-1] - 1, 1):
            self._transcript.add_snapshot(self._warm.wrapper.take_state())
        self._origins.append(self._origin)
        execution = self._execute(self._warm, number, request)
        self._transcript.append(request, execution)
        self._record_limits(*self._origin, execution.observation)
        if self._live is not None:
            self._replay(self._live, number)
        return execution.reply

    def _clear_outside(self) -> None:
        """End the calls that were open in the given state, and discard its outbox."""
        timestamp_us = self._timestamp_us
        self._timestamp_us += _ALL_EXPIRED_US
        self._gateway.poll(self._order_next)
        self._timestamp_us = timestamp_us
        self._gateway.empty_outbox(0, self._order_next)

    # ── the instances ──

    @contextmanager
    def _started(self, name: str) -> Iterator[Replica]:
        self._report(f"starting the {name} instance")
        instance = self._make_instance()
        if name == WARM:
            instance.environment[NO_READS_VARIABLE] = "1"
        with instance, closing(Replica(name, instance, self._transcript)) as replica:
            try:
                yield replica
            except InstanceFailed as error:
                if isinstance(error, InstanceStartFailed) or not self._transcript.snapshot_cursors:
                    raise
                self._add_divergence(replica, Finding(Cause.FAILURE, 0, "", str(error)))
                raise _Stopped from error

    def _run_warm(self, traffic: Callable[["Rehearsal"], object], state: InitialState | None) -> None:
        with self._started(WARM) as self._warm:
            self.description = self._warm.description
            self._result.service = self.description.name
            listed = (store.name for store in self.description.stores if store.options.get("path") != PHP_SESSIONS)
            self._result.store_writes = dict.fromkeys(listed, 0)
            if state is not None:
                self._warm.wrapper.set_state(1, state.parts, state.state_format)
                self._timestamp_us = state.timestamp_us
            self._transcript.add_snapshot(self._warm.wrapper.take_state())
            self._read_notices(self._warm, 1)  # Those of the warm-up belong to no request.
            if state is not None:
                self._clear_outside()
            traffic(self)
            time.sleep(_BACKGROUND_WAIT_S)  # Let background work run, so that the next request detects its changes.
            for job in self.description.periodic:
                self.send(OperatorRequest(JOB, job.name).encode())
            self.send(encode_request("GET", "/", [("Host", self.description.host)]))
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
        length = -(-(end - 1) // _STRETCH_COUNT)
        with self._started(WOKEN) as replica:
            replica.fill(1)
            for number in range(1, end):
                if (number - 1) // length % 2:
                    self._replay(replica, number)
                else:
                    self._apply(replica, number)
            self._compare_state(replica)

    def _run_trials(self) -> None:
        if not self._unexplained:
            return
        causes: dict[tuple[str, str], Diagnosis] = {}
        with self._started("diagnostic") as replica:
            for finding, differences in self._unexplained:
                # Rows and files that differ only in their numbers have one cause, and each trial takes restarts.
                path, place = finding.request.partition("?")[0], differences[0].place
                key = (re.sub(r"\d+", "", path), re.sub(r"\d+", "", place))
                with suppress(InstanceFailed):  # The finding keeps its provisional cause.
                    if key not in causes:
                        causes[key] = cause_from_trials(self._is_repeatable(replica, finding.number), differences)
                    finding.cause, finding.evidence = causes[key]

    def _is_repeatable(self, replica: Replica, number: int) -> bool:
        self._report(f"repeating request {number} after restarts")
        if not replica.instance.is_running:
            replica.restart()
        replica.fill(number)
        results = set()
        for _ in range(_TRIAL_COUNT):
            replica.restart()
            results.add(replica.execute(self._transcript.request(number))[:2])
            if len(results) > 1:
                return False
        return True

    # ── one step ──

    def _execute(self, replica: Replica, number: int, request: Request) -> Execution:
        try:
            execution = replica.execute(request)
        except InstanceFailed as error:
            self._recover(replica, number, error)
            execution = replica.execute(request)
        self._read_notices(replica, number)
        return execution

    def _read_notices(self, replica: Replica, number: int) -> None:
        notices = replica.wrapper.take_notices()
        for notice in notices:
            if notice.kind == STRAY_CHANGE:
                last = self._origins[number - 1][1]
                evidence = "after this request or an earlier one, " + re.sub(r" \(pid \d+\)", "", notice.text)
                self._add_divergence(replica, Finding(Cause.BACKGROUND, number - 1, last, evidence))
            elif notice.kind == UNLISTED_CALL and replica is self._warm:
                self._gateway.note_call(notice.text, self._origin[0])
        # A later warm-up, with the state that was given, overrides that of the start.
        if failure := {notice.kind: notice.text for notice in notices}.get(WARM_UP_FAILED):
            self.warn(Cause.WARM_UP, failure)

    def _apply(self, replica: Replica, number: int) -> None:
        try:
            replica.apply_until(number + 1)
        except InstanceFailed as error:
            self._recover(replica, number, error)
            replica.fill(number + 1)

    def _recover(self, replica: Replica, number: int, error: InstanceFailed) -> None:
        """Record why an instance failed, restart it, and restore the state before request `number`."""
        if isinstance(error, InstanceStartFailed):
            raise error
        self._add_divergence(replica, Finding(Cause.FAILURE, number, self._origins[number][1], str(error)))
        replica.restart()
        replica.fill(number)

    def _replay(self, replica: Replica, number: int) -> None:
        request, expected = self._transcript.request(number), self._transcript.execution(number)
        if replica is not self._live:
            time.sleep(min(max(expected.observation.end_s + _REAL_TIME_GAP_S - time.time(), 0), _REAL_TIME_GAP_S))
        actual = self._execute(replica, number, request)
        differences = compare_replies(expected.reply, actual.reply)
        if actual.update != expected.update:
            differences += replica.compare_update(number, actual.update)
            replica.fill(number + 1)
        if differences:
            diagnosis = cause_from_evidence(differences, expected.observation, actual.observation)
            cause, evidence = diagnosis or (Cause.RANDOM, "")
            finding = Finding(cause, number, self._origins[number][1], evidence)
            self._add_divergence(replica, finding, differences, is_explained=diagnosis is not None)

    def _compare_state(self, replica: Replica) -> None:
        """Compare a replica's state with the warm instance's. All updates were equal, so any difference
        bypassed them.
        """
        if differences := replica.compare_state():
            number = replica.wrapper.cursor - 1
            has_background_work = any(finding.cause is Cause.BACKGROUND for finding in self._result.divergences)
            cause = Cause.BACKGROUND if has_background_work else Cause.UNCAPTURED
            evidence = f"the states differ after {counted(number, 'request')}, although the updates were equal"
            self._add_divergence(replica, Finding(cause, number, "", evidence), differences)

    # ── findings ──

    def _add_divergence(
        self, replica: Replica, finding: Finding, differences: Iterable[Difference] = (), is_explained: bool = True
    ) -> None:
        for known in self._result.divergences:
            is_same_request = (known.number, known.request) == (finding.number, finding.request)
            is_same_change = not differences and (known.cause, known.evidence) == (finding.cause, finding.evidence)
            if is_same_change or (is_same_request and bool(known.excerpts) == bool(differences)):
                known.instances += [] if replica.name in known.instances else [replica.name]
                return
        finding.instances, finding.excerpts = [replica.name], list(map(Excerpt.of, differences))
        self._result.divergences.append(finding)
        if self._live is not None:
            place = finding.excerpts[0].place if finding.excerpts else finding.cause.value
            self._report(f"{finding.number}: DIVERGENCE: {printable(place.encode())}")
        if not is_explained:
            self._unexplained.append(_Unexplained(finding, list(differences)))
        if len(self._result.divergences) >= DIVERGENCES_MAX:
            raise _Stopped

    def _record_limits(self, number: int, request: str, observation: Observation) -> None:
        for program in sorted(observation.static_programs):
            self.warn(Cause.STATIC_BINARY, program, number, request)
        for path in sorted(observation.written):
            self.warn(Cause.UNLISTED_FILE, path, number, request)
        if observation.has_called_outside:
            self.warn(Cause.OUTSIDE_CALL, "", number, request)

    def _record_result(self, number: int, request: str, data: bytes, written: set[str]) -> None:
        reply = split_reply(data)
        self._result.record_status(reply.status, request)
        self._result.request_count += 1
        self._result.write_count += bool(written)
        method = request.partition(" ")[0]
        self._result.methods[method] = self._result.methods.get(method, 0) + 1
        for name in written & self._result.store_writes.keys():
            self._result.store_writes[name] += 1
        if reply.status >= 500 and reply.headers(ERROR_HEADER.decode().lower()):
            marker = f"undoing request {self._transcript.cursor - 1}: "  # logged by `GenericAdapter`
            before, _, after = self._warm.instance.console().rpartition(marker)
            evidence = after.partition("\n")[0] if before else printable(reply.body.strip())
            own = [line for line in before.splitlines()[-2:-1] if reply.status == 502 and "exec_wrapper" not in line]
            evidence += "".join(f"; the service's last output: {printable(line.encode())}" for line in own)
            cause = Cause.UNFINISHED if reply.body == b"".join(WORK_NOT_FINISHED.body or ()) else Cause.FAILED_REQUEST
            self.warn(cause, evidence, number, request)
