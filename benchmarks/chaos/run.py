"""Runs a schedule: starts its cell, injects the faults of each step, and reads the writes from the disks."""

import hashlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.chaos.cell_under_test import FAULTY_VARIANT, ROUNDING, CellUnderTest, cell_text, rounding_servers
from benchmarks.chaos.databases import count_key_value
from benchmarks.chaos.event_tail import EventTail
from benchmarks.chaos.evidence import observe, wrong_convictions
from benchmarks.chaos.fault_kinds import KINDS, Mechanism
from benchmarks.chaos.injection import Injected, Injector
from benchmarks.chaos.key_value_load import KeyValueLoad, KeyValueSettings
from benchmarks.chaos.load import Load
from benchmarks.chaos.runner import REPORT_FILE, Run, reported, require_passed
from benchmarks.chaos.schedule import Schedule, StepPart
from benchmarks.chaos.verdict import fault_lines, report_of
from benchmarks.harness.cell import build_image, report_checkpoint
from benchmarks.harness.environment import UNKNOWN, commit
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report, can_plot, pyplot, save_figure
from benchmarks.harness.run_directory import alone_in, replace_cell
from benchmarks.linearizability.model import Operation
from replica_manager.admin.commands import Checkpoint
from replica_manager.admin.operations import take_checkpoint
from replica_manager.config.member_addresses import framed_address
from replica_manager.protocol.control_errors import ControlError
from replica_manager.system.processes import wait_for
lazy from benchmarks.chaos.auction_databases import count_auction
lazy from benchmarks.chaos.auction_load import AuctionLoad, AuctionSettings

POLL_S = 0.1
LOOK_S = 0.4
CALM_S = 2.0
"""How long the cell must have full redundancy and no repair. A repair starts shortly after its cause."""
PROGRESS_INTERVAL_S = 10.0
CHECKPOINT_S = 600.0
DURABLE_S = 120.0
CHECKPOINT_TRIES = 5
STEPS_SKIPPED = "the remaining steps were skipped, because the cell might not tolerate more faults"


@dataclass(frozen=True, slots=True)
class ChaosSettings:
    """The settings of one run."""

    schedule: Schedule
    directory: Path
    images: Path
    plot: bool | None = None
    """Whether to plot the throughput. None: only if matplotlib is installed."""
    skips_passed: bool = False
    """Whether to return the existing report if this schedule has already passed with the same code."""


def run_chaos(settings: ChaosSettings, report: Report) -> dict[str, Any]:
    """Run a schedule; write and return the report.

    Raises:
        ChaosFailed: the cell failed a check, or a fault did not take effect.
        DirectoryInUse: another run is using this directory.
        ControlError, ImageError, NetworkError: the cell cannot be started; nothing is left behind.
    """
    directory = settings.directory
    with alone_in(directory):
        if settings.skips_passed and (passed := passed_report(directory / REPORT_FILE, settings.schedule, commit())):
            report("this schedule has already passed with the same code; skipping the run")
            return passed
        _build_images(settings, report)
        document = reported(directory, lambda: _run(settings, report), fault_lines)
        if settings.plot if settings.plot is not None else can_plot():
            draw(document, directory / "throughput.png")
    require_passed(directory, document)
    return document


def _run(settings: ChaosSettings, report: Report) -> dict[str, Any]:
    config = replace_cell(settings.directory, cell_text(settings.schedule, settings.images), report)
    cell = CellUnderTest(settings.schedule, config)
    try:
        cell.down(report, purge=True)
        cell.up(report)
        cell.keep_one_rounding(report)
        return _Run(settings, cell, report).execute()
    finally:
        report("removing the cell")
        cell.down(report, purge=True)


def _build_images(settings: ChaosSettings, report: Report) -> None:
    if settings.schedule.cell.driver == "subprocess":
        return
    build_image(FAULTY_VARIANT[settings.schedule.cell.service], settings.images, report)
    if rounding_servers(settings.schedule):
        build_image(ROUNDING, settings.images, report)


class _Run(Run):
    """One run of a schedule."""

    def __init__(self, settings: ChaosSettings, cell: CellUnderTest, report: Report) -> None:
        self._settings = settings
        self._schedule = settings.schedule
        self._cell = cell
        tail = EventTail(cell.paths, cell.servers, settings.directory / "runner-events.jsonl")
        super().__init__(settings.directory, self._make_load(), tail, 2 * len(cell.servers), report)
        self._injector = Injector(cell, self._load, self._tail)
        self._injected: list[tuple[int, Injected]] = []
        self._restored_since_s = 0.0

    def _make_load(self) -> Load:
        directory, part, config = self._settings.directory, self._schedule.load, self._cell.config
        if self._schedule.cell.service == "rubis":
            log = directory / "proxy.log"
            return AuctionLoad(
                AuctionSettings(config.path, part.clients, part.think_time_scale, self._schedule.seed, log)
            )
        addresses = [found for server in config.server if (found := framed_address(config, server.id)) is not None]
        settings = KeyValueSettings(
            addresses,
            self._cell.clients_namespace,
            part.clients,
            part.pause_s,
            self._schedule.seed,
            directory / "history.jsonl",
        )
        return KeyValueLoad(settings)

    def _clean_up(self, timeout_s: float) -> None:
        self._undo_all()

    def _undo_all(self) -> None:
        for _, injected in self._injected:
            self._injector.undo(injected)

    # -- steps -------------------------------------------------------------------------------------------------

    def _take_steps(self) -> None:
        for number, step in enumerate(self._schedule.step, 1):
            names = ", ".join(f"{fault.kind} on {fault.target}" for fault in step.fault)
            left_s = sum(later.lead_s + later.redundancy_s for later in self._schedule.step[number - 1 :])
            self._place = head = f"step {number} of {len(self._schedule.step)}"
            self._report(f"{head}: {names} (at most {left_s / 60:.0f} min left)")
            time.sleep(step.lead_s)
            self._load.require_running()
            problem = self._take_step(number, step)
            if problem:
                self._outcome.errors.append(f"{head}: {problem}; {STEPS_SKIPPED}")
                break
        else:
            time.sleep(self._schedule.settle_s)
        self._undo_all()

    def _take_step(self, number: int, step: StepPart) -> str:
        """Run one step. Return the reason why the run cannot continue, or an empty string."""
        view = self._cell.look()
        try:
            targets = [self._cell.resolve(part.target, view) for part in step.fault]
            faults = []
            for part, target in zip(step.fault, targets, strict=True):
                faults.append(self._injector.inject(part, target, view))
                self._injected.append((number, faults[-1]))
        except (LookupError, ControlError, LoadFailed, OSError) as error:
            return f"a fault could not be injected: {error}"
        limit_s = time.monotonic() + step.evidence_s
        self._wait(faults, limit_s, lambda: self._has_shown(faults))
        self._report_evidence(faults)
        limit_s = faults[0].at_s + step.redundancy_s
        self._restored_since_s = math.inf
        if not self._wait(faults, limit_s, lambda: self._is_redundant(faults)):
            return f"full redundancy was not restored within {step.redundancy_s:g} s ({self._status_text()})"
        for fault in faults:
            fault.restored_s = round(self._restored_since_s - fault.at_s, 2)
            fault.last_event = len(self._tail.events)
        self._report(f"  full redundancy restored {self._restored_since_s - faults[0].at_s:.1f} s after the fault")
        return ""

    def _wait(self, faults: Sequence[Injected], deadline_s: float, condition: Callable[[], bool]) -> bool:
        """Wait for `condition`, undoing faults as they become due. Return false if the deadline passes first."""
        reported_s = time.monotonic()
        while True:
            for fault in faults:
                is_shown = KINDS[fault.part.kind].ends_when_shown and self._effect(fault).evidence
                if fault.undo is not None and (is_shown or time.monotonic() >= fault.undo_at_s):
                    self._injector.undo(fault)
            self._note_exits(faults)
            self._tail.read()
            if condition():
                return True
            now_s = time.monotonic()
            if now_s > deadline_s:
                return False
            if now_s - reported_s >= PROGRESS_INTERVAL_S:
                reported_s = now_s
                self._report(f"  {self._status_text()}; waiting up to {deadline_s - now_s:.0f} s more")
            time.sleep(POLL_S)

    def _note_exits(self, faults: Sequence[Injected]) -> None:
        """Record unexpected server exits, which indicate a bug. The supervisor restarts them, so the run continues."""
        # A server with a full disk is expected to exit. It logs that first, so the fault may already be undone when the
        # exit is seen.
        may_end = {fault.target.server for fault in faults if KINDS[fault.part.kind].ends_when_shown}
        for server in self._cell.servers:
            if self._cell.has_exited_unexpectedly(server) and server not in may_end:
                self._tail.record("server_ended", server=f"s{server}")
                self._report(f"  s{server} exited unexpectedly; see {self._cell.paths.log('server', server)}")
                self._outcome.errors.append(f"server {server} exited unexpectedly")

    def _has_shown(self, faults: Sequence[Injected]) -> bool:
        """Return whether an event proves each fault. If a passive replica has yet to misbehave, send a write."""
        unseen = [fault for fault in faults if not self._effect(fault).evidence]
        commanded = [fault.part for fault in unseen if KINDS[fault.part.kind].mechanism is Mechanism.REQUEST]
        if any(part.target.endswith(".passive") for part in commanded):
            # A passive replica receives the fault command in one refresh and acts on it in the next. The users alone
            # could need minutes for that many writes.
            try:
                self._load.write_once()
            except LoadFailed as error:
                self._outcome.errors.append(str(error))
        return not unseen

    def _effect(self, injected: Injected) -> Any:
        events = self._tail.events[injected.first_event : injected.last_event]
        return observe(KINDS[injected.part.kind], injected.target, injected.at_us, events)

    def _report_evidence(self, faults: Sequence[Injected]) -> None:
        for fault in faults:
            effect = self._effect(fault)
            shown = "NOT DETECTED"
            if effect.evidence:
                shown = f"detected after {effect.detected_ms:g} ms (event {effect.evidence[0]})"
            self._report(f"  {fault.part.kind} on {fault.target.name}: {shown}")

    def _is_redundant(self, faults: Sequence[Injected]) -> bool:
        """Return whether the cell has had full redundancy for at least `CALM_S`."""
        if not self._is_restored(faults):
            self._restored_since_s = math.inf
            return False
        self._restored_since_s = min(self._restored_since_s, time.monotonic())
        return time.monotonic() - self._restored_since_s >= CALM_S

    def _is_restored(self, faults: Sequence[Injected]) -> bool:
        """Return whether all faults are undone, lost domains are replaced, and each server has two and no repair."""
        if any(fault.undo is not None for fault in faults):
            return False
        time.sleep(LOOK_S)
        view = self._cell.look()
        if view.state != "serving":
            return False
        present = {row.domain for row in view.domains() if row.role in ("active", "passive")}
        waiting = [domain for fault in faults for domain in fault.to_be_replaced if domain in present]
        # A passive replica that has executed requests counts as present, but a repair is about to replace it. A fault
        # injected into it now might have no effect.
        is_repairing = any(answer.repair for answer in view.answers.values())
        return not waiting and not is_repairing and len(present) == 2 * len(self._cell.servers)

    def _status_text(self) -> str:
        view = self._cell.look()
        servers = ", ".join(f"s{number} {answer.state}" for number, answer in view.answers.items())
        silent = "".join(f", s{number} not responding" for number in view.silent)
        domains = ", ".join(f"{row.domain} {row.role}" for row in view.domains() if row.role != "retired")
        return f"{servers}{silent}; {domains}"

    # -- final checks ------------------------------------------------------------------------------------------

    def _inspect(self) -> None:
        """Compare the states, power the cell off, and count the writes on its disks."""
        try:
            point = self._checkpoint()
            self._outcome.state_digests = point.digests
            self._wait_until_durable(point.point)
            self._cell.power_off()
            self._report(f"reading the disks of {len(point.digests)} domains")
            self._outcome.accounts = self._load.ledger.audit(self._count(sorted(point.digests)))
        except (ControlError, LoadFailed, OSError, AssertionError) as error:
            self._outcome.errors.append(f"the databases could not be compared: {error}")

    def _document(self, history: Sequence[Operation]) -> dict[str, Any]:
        faulty = {
            name
            for _, fault in self._injected
            for name in (fault.target.name, *fault.to_be_replaced)
            if KINDS[fault.part.kind].is_lie
        }
        rows = [self._row(number, fault) for number, fault in self._injected]
        return report_of(rows, wrong_convictions(self._tail.events, faulty), self._outcome) | {
            "unordered_reads": self._cell.unordered_reads,
            "schedule": self._schedule.name,
            "schedule_digest": schedule_digest(self._schedule),
            "seed": self._schedule.seed,
        }

    def _checkpoint(self) -> Checkpoint:
        """Compare the states of all domains. Retry, because another checkpoint or a repair may be in progress."""
        for attempt in range(CHECKPOINT_TRIES):
            try:
                point = take_checkpoint(self._cell.config, CHECKPOINT_S)
                break
            except ControlError:
                if attempt + 1 == CHECKPOINT_TRIES:
                    raise
                time.sleep(1.0)
        report_checkpoint(point, self._report)
        return point

    def _wait_until_durable(self, point: int) -> None:
        def is_durable() -> bool:
            # A passive replica syncs its state only after its next refresh, and that needs more writes.
            self._load.write_once()
            rows = self._cell.look().newest.servers
            return bool(rows) and all(row.durable >= point for row in rows)

        if not wait_for(is_durable, DURABLE_S, 0.05):
            raise ControlError(f"not all domains have synced their state up to position {point} to disk")

    def _count(self, domains: Sequence[str]) -> Mapping[str, Counter[str]]:
        if self._schedule.cell.service == "rubis":
            # The other rows are those of the data set.
            sent = self._load.ledger.statuses
            counted = count_auction(self._cell.config, domains)
            return {domain: Counter({token: counts[token] for token in sent}) for domain, counts in counted.items()}
        return count_key_value(self._cell.config, domains)

    def _row(self, number: int, injected: Injected) -> dict[str, Any]:
        effect, tally = self._effect(injected), self._load.tally
        at_s = injected.at_s - tally.began_s
        end = None if injected.restored_s is None else math.floor(at_s + injected.restored_s) + 1
        return {
            "step": number,
            "kind": injected.part.kind,
            "target": injected.target.name,
            "at_s": round(at_s, 2),
            "evidence": list(effect.evidence),
            "detected_ms": effect.detected_ms,
            "stable_ms": effect.stable_ms,
            "redundancy_restored_s": injected.restored_s,
            "throughput_rps": tally.per_second[max(0, math.floor(at_s)) : end],
        }


# -- resuming a series of schedules ----------------------------------------------------------------------------
# Detects that a schedule has already passed, so that a series of schedules can resume at the interrupted one.
#
# An interrupted schedule restarts from its first step, because the final check covers all writes to one cell.


def schedule_digest(schedule: Schedule) -> str:
    """Return a digest of the schedule's content, which distinguishes schedules of the same name."""
    return hashlib.sha256(msgspec.json.encode(schedule)).hexdigest()


def passed_report(file: Path, schedule: Schedule, commit: str) -> dict[str, Any] | None:
    """Return the report in `file` if it is complete, is for this schedule and commit, and lists no problem."""
    try:
        document = msgspec.json.decode(file.read_bytes(), type=dict[str, Any])
    except FileNotFoundError, msgspec.DecodeError:
        return None
    wanted = {"commit": commit, "commit_after": commit, "schedule_digest": schedule_digest(schedule), "problems": []}
    has_passed = commit != UNKNOWN and all(document.get(key) == value for key, value in wanted.items())
    return document if has_passed else None


# -- the plot --------------------------------------------------------------------------------------------------


def draw(document: Mapping[str, Any], path: Path) -> None:
    """Plot the report `document` to the PNG file `path`.

    Raises:
        PlotUnavailable: matplotlib is not installed.
        OSError: the file cannot be written.
    """
    figure, axes = pyplot().subplots(figsize=(12, 5), layout="constrained")
    axes.step(range(len(document["throughput_rps"])), document["throughput_rps"], where="post", linewidth=0.8)
    top = max(document["throughput_rps"], default=1) or 1
    for fault in document["faults"]:
        restored_s = fault["redundancy_restored_s"]
        axes.axvline(fault["at_s"], color="tab:red", linewidth=0.8)
        if restored_s is not None:
            axes.axvspan(fault["at_s"], fault["at_s"] + restored_s, color="tab:red", alpha=0.08, linewidth=0)
    for at_s, label in _labels(document["faults"]):
        axes.text(at_s, top, f" {label}", rotation=90, va="top", fontsize=7)
    axes.set(xlabel="seconds", ylabel="replies per second", ylim=(0, top * 1.05))
    axes.set_title(f"{document['schedule']}: faults (lines) and the time until full redundancy (bands)")
    save_figure(figure, path)


def _labels(faults: Sequence[Mapping[str, Any]]) -> Iterator[tuple[float, str]]:
    """Yield one label per step, because the labels of simultaneous faults would overlap."""
    for _, group in itertools.groupby(faults, key=lambda fault: fault["step"]):
        together = list(group)
        yield together[0]["at_s"], " + ".join(f"{fault['kind']} {fault['target']}" for fault in together)
