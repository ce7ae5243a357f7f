"""Builds the report of a Byzantine chaos run, and checks the effect of each fault. Pure."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from benchmarks.chaos.outcome import Outcome, results_of
from benchmarks.linearizability.model import Operation

MAY_LOSE_REPLIES = ("power-cut",)
"""The faults that may lose replies, which exist only in memory. Each such write must still have happened once."""
_TABLE_ROW = "  {:<20} {:<6} {:>12}  {:<19}  {}"


@dataclass(slots=True)
class Step:
    """One injected fault."""

    kind: str
    target: str
    began_ns: int
    ended_ns: int | None = None
    """When every server had caught up again; None if that never happened."""
    evidence: Mapping[str, int] = field(default_factory=dict)
    failures: Counter[str] = field(default_factory=Counter)
    has_changed_view: bool = False
    has_switched: bool = False
    wrongly_accused: list[str] = field(default_factory=list)


def report_of(steps: Sequence[Step], history: Sequence[Operation], outcome: Outcome) -> dict[str, Any]:
    """Return the report. Its key `problems` has one sentence for each failed check."""
    excused = sum(step.failures["reply_lost"] for step in steps if step.kind in MAY_LOSE_REPLIES)
    return results_of(outcome, _problems(steps), excused) | {
        "replies_lost_in_power_cut": excused,
        "faults": [_row(step, history) for step in steps],
    }


def _row(step: Step, operations: Sequence[Operation]) -> dict[str, Any]:
    waits_ns = [
        operation.replied_ns - operation.invoked_ns
        for operation in operations
        if operation.replied_ns is not None and operation.replied_ns >= step.began_ns
        if step.ended_ns is None or operation.invoked_ns <= step.ended_ns
    ]
    return {
        "kind": step.kind,
        "target": step.target,
        "evidence": dict(step.evidence),
        "longest_wait_ms": round(max(waits_ns) / 1e6) if waits_ns else None,
        "switched": step.has_switched,
        "changed_view": step.has_changed_view,
        "caught_up_s": step.ended_ns and round((step.ended_ns - step.began_ns) / 1e9, 1),
        "wrongly_accused": step.wrongly_accused,
    }


def _problems(steps: Sequence[Step]) -> Iterator[str]:
    for step in steps:
        if not step.evidence or not all(step.evidence.values()):
            yield f"nothing shows that {step.kind} took effect: {dict(step.evidence)}"
        if step.ended_ns is None:
            yield f"not every server caught up after {step.kind}"
        if step.wrongly_accused:
            yield f"correct servers were accused during {step.kind}: {', '.join(step.wrongly_accused)}"


def fault_lines(document: Mapping[str, Any]) -> list[str]:
    """Return the beginning of the summary that the command prints."""
    lost = document["replies_lost_in_power_cut"]
    return [
        f"Faults injected under load, mode = {document['mode']}: {len(document['faults'])}",
        _TABLE_ROW.format("fault", "target", "longest wait", "reaction", "evidence"),
        *map(_fault_line, document["faults"]),
        *([f"  {lost} requests were executed, but the power cut lost their replies"] if lost else []),
    ]


def _fault_line(fault: Mapping[str, Any]) -> str:
    wait = "-" if fault["longest_wait_ms"] is None else f"{fault['longest_wait_ms']} ms"
    reactions = [text for key, text in (("switched", "switch"), ("changed_view", "view change")) if fault[key]]
    evidence = "; ".join(f"{count} {name}" for name, count in fault["evidence"].items())
    return _TABLE_ROW.format(fault["kind"], fault["target"], wait, ", ".join(reactions) or "-", evidence)
