"""The part of the demo in which a replica lies and the cell renews its domains, and the search for other faults."""

import time
from collections.abc import Iterator
from typing import Any

import msgspec

from benchmarks.harness.report import Report
from replica_manager.admin.disputes import Dispute, list_disputes, read_dispute
from replica_manager.admin.drills import plan_drill, run_drill, summary_lines
from replica_manager.admin.recovery import recover_and_wait
from replica_manager.lab.cell import LocalCell, wait_for
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.records.events.alarms import alarm_of
from replica_manager.system.host_load import slowdown

POLL_S = 0.5
REQUEST_WAIT_S = 600.0
"""A wrapped site on an emulated machine can take minutes for its first request."""
BEFORE_CHARACTERS, AFTER_CHARACTERS, LINE_CHARACTERS = 24, 20, 54
"""How much of a reply is shown around the difference, and of the request line, so that a line fits 80 columns."""


class Milestones:
    """When each step of the demo was reached."""

    def __init__(self) -> None:
        """Start the clock."""
        self._started_s = time.monotonic()
        self.times_s: dict[str, float] = {}

    def note(self, name: str) -> None:
        """Record that the step `name` is reached now."""
        self.times_s[name] = round(time.monotonic() - self._started_s, 1)


def show_lie(cell: LocalCell, milestones: Milestones, report: Report) -> dict[str, Any]:
    """Let a replica lie, show the differing bytes as soon as it is outvoted, and wait for its replacement."""
    shown: list[dict[str, Any]] = []

    def on_progress(line: str) -> None:
        report(line)
        if not shown and (dispute := _outvoted_lie(cell)) is not None:
            milestones.note("lie_visible")
            shown.append({"sequence": dispute.summary.sequence, "lines": list(difference_lines(dispute))})
            for text in shown[0]["lines"]:
                report(f"  {text}")

    await_redundancy(cell)
    report("drill: one replica will now lie to a client")
    drill = run_drill(cell.config, "lie", None, on_progress, wait_s=REQUEST_WAIT_S)
    for line in summary_lines(drill):
        if line.lstrip().startswith(("requests", "slowest")):
            report(line)
    milestones.note("restored")
    return {"drill": msgspec.to_builtins(drill), "lie": shown[0] if shown else None}


def _outvoted_lie(cell: LocalCell) -> Dispute | None:
    """Return the drill's dispute through the queries that the dashboard uses; None until the lie is outvoted."""
    told = [event["data"]["sequence"] for event in cell.events("drill_injected")]
    found = [one for one in list_disputes(cell.config) if one.sequence in told[-1:] and one.outvoted]
    dispute = read_dispute(cell.config, found[0].sequence) if found else None
    return dispute if dispute is not None and dispute.differences else None


def difference_lines(dispute: Dispute) -> Iterator[str]:
    """Yield the request, and what each side replied around the first difference."""
    line = dispute.summary.request_line
    method, _, target = line.partition(" ")
    shortened = f"{method} /...{target[len(method) + 5 - LINE_CHARACTERS :]}"
    yield f"{'request':<12}{line if len(line) <= LINE_CHARACTERS else shortened}"
    first = dispute.differences[0]
    for label, excerpt in (("agreed", first.expected), (f"{first.actual_domains[0]} said", first.actual)):
        before, after = excerpt.before.rpartition("\n")[2], excerpt.after.partition("\n")[0]
        yield f"{label:<12}{before[-BEFORE_CHARACTERS:]}{(excerpt.changed + after)[:AFTER_CHARACTERS]}"


def show_recovery(cell: LocalCell, milestones: Milestones, report: Report) -> dict[str, Any]:
    """Run a proactive recovery, and wait until the cell is at rest again."""
    await_redundancy(cell)
    report("proactive recovery: each server replaces its oldest domain")
    outcome = recover_and_wait(cell.config, is_resilient=False, report=report, limit_s=_boot_s(cell), is_fixed=False)
    await_redundancy(cell)
    milestones.note("recovered")
    return {"recovery": dict(outcome)}


def await_redundancy(cell: LocalCell) -> None:
    """Wait until each server has one active and one passive domain, and no repair, recovery or drill runs.

    Raises:
        RequestRefused: the time for a replacement has passed; the error says what is missing.
    """

    def is_at_rest() -> bool:
        try:
            return cell.is_whole() and bool(plan_drill(cell.config, "crash"))
        except RequestRefused:
            return False

    if not wait_for(is_at_rest, 2 * _boot_s(cell) * slowdown(), POLL_S):
        plan_drill(cell.config, "crash")


def _boot_s(cell: LocalCell) -> float:
    return cell.config.timeouts.boot_ms / 1000


def unplanned_faults(cell: LocalCell, drill: str | None) -> dict[str, list[str]]:
    """Return the domains that were proven faulty and the disputed requests, except for the lie of `drill`.

    If `drill` is None, every drill's lie is excepted, because a visitor may have started more in the dashboard.
    """
    drills = [event["data"] for event in cell.events("drill_injected")]
    lies = {one["sequence"]: one["domain"] for one in drills if one["fault"] == "lie" and drill in (None, one["drill"])}
    changes, disputes = cell.events("role_changed"), cell.events("request_disputed")
    convicted = {event["data"]["domain"] for event in changes if alarm_of(event["kind"], event["data"])}
    disputed = {
        event["data"]["sequence"]: event["text"]
        for event in disputes
        if event["data"]["dissenters"] != [lies.get(event["data"]["sequence"])]
    }
    # A drill's lie is always ordered, so no disputed read is planned.
    texts = [*disputed.values(), *(event["text"] for event in cell.events("read_disputed"))]
    return {"convictions": sorted(convicted - set(lies.values())), "disputed_requests": texts}
