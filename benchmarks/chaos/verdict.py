"""Builds the report of a schedule, and checks the effect of each fault. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from benchmarks.chaos.outcome import Outcome, results_of

_TABLE_ROW = "  {:>4}  {:<17}  {:<6}  {:>14}  {:>13}  {:>15}"


def report_of(
    faults: Sequence[Mapping[str, Any]], wrong_convictions: Sequence[Mapping[str, Any]], outcome: Outcome
) -> dict[str, Any]:
    """Return the report. Its key `problems` has one sentence for each failed check."""
    problems = list(_fault_problems(faults))
    if convicted := ", ".join(str(conviction["domain"]) for conviction in wrong_convictions):
        problems.append(f"correct domains were declared faulty: {convicted}")
    return results_of(outcome, problems) | {
        "wrong_convictions": len(wrong_convictions),
        "wrongly_convicted": list(wrong_convictions),
        "faults": list(faults),
    }


def _fault_problems(faults: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for fault in faults:
        name = f"{fault['kind']} on {fault['target']}"
        if not fault["evidence"]:
            yield f"no event shows that {name} took effect"
        if fault["redundancy_restored_s"] is None:
            yield f"redundancy was not restored after {name}"


def fault_lines(document: Mapping[str, Any]) -> list[str]:
    """Return the beginning of the summary that the command prints."""
    return [
        f"Faults injected under load: {len(document['faults'])}",
        _TABLE_ROW.format("step", "fault", "target", "detected after", "longest stall", "redundant after"),
        *map(_fault_line, document["faults"]),
        f"  {document['wrong_convictions']} domains were wrongly declared faulty",
        f"  {document['unordered_reads']} reads were answered without ordering",
    ]


def _fault_line(fault: Mapping[str, Any]) -> str:
    detected, stall = _quantity(fault["detected_ms"], "ms"), _quantity(fault["stable_ms"], "ms")
    restored = _quantity(fault["redundancy_restored_s"], "s")
    return _TABLE_ROW.format(fault["step"], fault["kind"], fault["target"], detected, stall, restored)


def _quantity(value: float | None, unit: str) -> str:
    return "-" if value is None else f"{value:g} {unit}"
