"""Runs the recoveries and drills that admins start, one at a time, and keeps their results."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from replica_manager.admin.commands import Interrupted
from replica_manager.admin.connections import via
from replica_manager.admin.drill_report import summary_rows
from replica_manager.admin.drills import run_drill
from replica_manager.admin.hostile_text import masked_text
from replica_manager.admin.operations import operations_of
from replica_manager.api.models import DrillRequest, Finding, Operation, RecoveryRequest
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, RequestRefused
from replica_manager.protocol.reasons import display_reason
from replica_manager.system.manual import locate_pages

OPERATIONS_MAX = 20
PROGRESS_LINES_MAX = 50
RECOVERY_MARGIN_S = 300.0
"""Time without progress that is allowed in addition to one boot per server."""

Report = Callable[[str], None]


class Outcome(NamedTuple):
    """What an operation has done."""

    is_success: bool
    rows: Sequence[tuple[str, str]]
    """The label and text of each finding."""
    title: str = ""
    """Replaces the title, which names what was asked for."""


Action = Callable[[Report], Outcome]


class Busy(ControlError):
    """Raised when an operation is requested while another one runs. Nothing was changed."""


class Operations:
    """The recent operations. Only the newest one can be running."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._recent: deque[Operation] = deque(maxlen=OPERATIONS_MAX)

    def recent(self) -> list[Operation]:
        """Return the operations, newest first."""
        with self._lock:
            return list(self._recent)

    def start(self, title: str, action: Action, client: str) -> Operation:
        """Run `action` in a thread, which does not keep the process from exiting. `client` goes into the audit log.

        Raises:
            Busy: another operation is running.
        """
        with self._lock:
            last = self._recent[0] if self._recent else None
            if last and last.state == "running":
                raise Busy(f"another operation is running ({last.title})", "wait until it has finished")
            number, now_us = last.id + 1 if last else 1, time.time_ns() // 1000
            started = Operation(id=number, title=title, started_at_us=now_us, state="running", progress=[], result=[])
            self._recent.appendleft(started)
        threading.Thread(target=self._run, args=(title, action, client), daemon=True).start()
        return started

    def _run(self, title: str, action: Action, client: str) -> None:
        progress: deque[str] = deque(maxlen=PROGRESS_LINES_MAX)

        def report(line: str) -> None:
            progress.append(masked_text(line))
            self._update(progress=list(progress))

        try:
            with via(f"dashboard {client}"):
                outcome = Outcome(*action(report))
            is_success, rows, title = outcome.is_success, outcome.rows, outcome.title or title
            state = "succeeded" if is_success else "failed"
        except ControlError as error:
            state = "refused" if isinstance(error, RequestRefused) else "failed"
            state = "interrupted" if isinstance(error, Interrupted) else state
            rows = [("reason", str(error)), *(("next step", line) for line in locate_pages(error.hint).splitlines())]
        except Exception:  # otherwise the operation would count as running forever
            logging.getLogger(__name__).exception("an operation failed")
            state, rows = "failed", [("reason", "internal error; see the dashboard's log and `spare status`")]
        result = [Finding(label=label, text=masked_text(text)) for label, text in rows]
        self._update(title=title, state=state, result=result)

    def _update(self, **changes: object) -> None:
        with self._lock:
            self._recent[0] = self._recent[0].model_copy(update=changes)


def recovery(config: Config, request: RecoveryRequest) -> Action:
    """Return the action that runs a proactive recovery."""

    def run(report: Report) -> Outcome:
        limit_s = config.timeouts.boot_ms / 1000 * len(config.server) + RECOVERY_MARGIN_S
        is_resilient = request.kind == "resilient"
        outcome = operations_of(config).recover(config, report, limit_s, is_resilient=is_resilient, is_fixed=False)
        renewed = ", ".join(f"server {server}" for server in sorted(outcome.renewed)) or "no server"
        skipped = [("skipped", f"server {server}: {display_reason(why)}") for server, why in outcome.given_up.items()]
        rows = [("recovery", str(outcome.number or outcome.recovery)), ("renewed", renewed), *skipped]
        if outcome.recovery != request.kind:
            rows.append(("note", f"the cell ran a {outcome.recovery} recovery in place of a {request.kind} one"))
        return Outcome(not skipped, rows, f"{outcome.recovery.capitalize()} recovery")

    return run


def drill(config: Config, request: DrillRequest) -> Action:
    """Return the action that runs a drill."""

    def run(report: Report) -> Outcome:
        outcome = run_drill(config, request.kind, request.domain, report)
        return Outcome(outcome.is_masked, summary_rows(outcome))

    return run
