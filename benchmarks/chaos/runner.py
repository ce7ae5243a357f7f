"""What every chaos run does: starts the load, takes its steps, checks the outcome, and writes the report.

`run` has the steps of a schedule, and `byzantine.run` those of servers that misbehave.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.chaos.event_tail import EventTail
from benchmarks.chaos.key_value_load import KeyValueLoad
from benchmarks.chaos.load import Load
from benchmarks.chaos.outcome import Outcome, result_lines
from benchmarks.harness.environment import commit, environment, machine_after
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report, write_report
from benchmarks.linearizability.checker import check
from benchmarks.linearizability.model import KeyValueModel, Operation
from benchmarks.linearizability.recorded import read_history
from replica_manager.deploy.machine.cell import NotInTime
from replica_manager.protocol.control_errors import ControlError

REPORT_FILE = "report.json"
STOP_S = 30.0
"""How long to wait for the load to stop at the normal end."""
INTERRUPTED_S = 0.5
"""The same after an error or Ctrl-C."""


class ChaosFailed(Exception):
    """Raised when a check of the run has failed. The report lists the problems."""


class Run(ABC):
    """One run on a cell that is already serving."""

    def __init__(self, directory: Path, load: Load, tail: EventTail, domains_wanted: int, report: Report) -> None:
        """Prepare the run. At its end, `domains_wanted` domains must show the same state."""
        self._directory = directory
        self._load = load
        self._tail = tail
        self._report = report
        self._outcome = Outcome(load.tally, domains_wanted)
        self._place = "at the start"
        """What the run is doing, for its errors."""

    @abstractmethod
    def _take_steps(self) -> None:
        """Inject the faults under the running load, and undo them."""

    @abstractmethod
    def _inspect(self) -> None:
        """With the load quiet, add the domains' digests and the audit of the writes to the outcome."""

    @abstractmethod
    def _clean_up(self, timeout_s: float) -> None:
        """End what the steps have left running, however far they got."""

    @abstractmethod
    def _document(self, history: Sequence[Operation]) -> dict[str, Any]:
        """Return the report. `history` is empty if the load records none."""

    def execute(self) -> dict[str, Any]:
        """Take all steps and return the report."""
        began_s = time.monotonic()
        timeout_s = INTERRUPTED_S
        try:
            self._load.start()
            self._take_steps()
            self._place = "at the end"
            self._report("waiting for the last requests")
            self._load.become_quiet()
            self._inspect()
            timeout_s = STOP_S
        except (NotInTime, ControlError, LoadFailed, OSError, LookupError) as error:
            self._outcome.errors.append(f"{self._place}: {error}")
        finally:
            self._clean_up(timeout_s)
            self._load.stop(timeout_s)
            self._tail.read()
            self._tail.write(self._directory / "events.jsonl")
            self._tail.close()
        history: Sequence[Operation] = ()
        if isinstance(self._load, KeyValueLoad):
            self._report("checking that the recorded history is linearizable")
            history = read_history(self._load.settings.history)
            self._outcome.linearizability = check(history, KeyValueModel())
        return self._document(history) | {"duration_s": round(time.monotonic() - began_s, 1)}


def reported(
    directory: Path, run: Callable[[], dict[str, Any]], fault_lines: Callable[[Mapping[str, Any]], list[str]]
) -> dict[str, Any]:
    """Call `run`, and write and return its report, with the machine and a summary that begins with `fault_lines`."""
    file = directory / REPORT_FILE
    if file.exists():
        # If this run ends without a report, the old one must not be mistaken for its result.
        file.replace(file.with_suffix(".former.json"))
    document = environment() | run() | machine_after() | {"commit_after": commit()}
    document["summary"] = "\n".join([*fault_lines(document), *result_lines(document)]) + "\n"
    write_report(directory, document)
    return document


def require_passed(directory: Path, document: Mapping[str, Any]) -> None:
    """Raise `ChaosFailed` if the report lists a problem."""
    if problems := "; ".join(document["problems"]):
        raise ChaosFailed(f"{document['summary']}\nreport: {directory / REPORT_FILE}\nthe run failed: {problems}")
