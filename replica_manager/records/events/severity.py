"""The severity of each event. It is derived when events are read, so it also applies to older files. No I/O."""

from collections.abc import Mapping
from typing import Any, Literal

from replica_manager.records.events.alarms import is_quiet, raised_by
from replica_manager.records.events.catalog import KINDS

Severity = Literal["debug", "info", "warning", "error"]
SEVERITIES: tuple[Severity, ...] = ("debug", "info", "warning", "error")
"""In ascending order."""

STEP_KINDS = frozenset(name for name, kind in KINDS.items() if kind.severity == "debug")
_ROUTINE_REASONS = ("repaired", "demoted", "replaced by ", "recovery ", "roll-out ", "server ")
"""How the reason begins when a role changes as a step of a repair, recovery, roll-out or change of members."""


def severity_of(kind: str, data: Mapping[str, Any]) -> Severity:
    """Return the severity of an event. An unknown kind is `info`, or `warning` if it names a failure."""
    if alarm := raised_by(kind, data):
        return alarm.severity
    is_warning = KINDS[kind].severity == "warning" if kind in KINDS else kind.endswith(("_failed", "_refused"))
    if is_warning and not is_quiet(data):
        return "warning"
    return "debug" if kind in STEP_KINDS or _is_step(kind, data) else "info"


def is_at_least(severity: Severity, lowest: Severity) -> bool:
    """Compare two severities."""
    return SEVERITIES.index(severity) >= SEVERITIES.index(lowest)


def _is_step(kind: str, data: Mapping[str, Any]) -> bool:
    if kind == "role_changed":
        return data.get("role") == "starting" or str(data.get("reason")).startswith(_ROUTINE_REASONS)
    # Only a return to service is more than a step: to `serving`, or from `not_serving` to `degraded`.
    if kind == "state_changed":
        return data.get("state") != "serving" and (data.get("state"), data.get("was")) != ("degraded", "not_serving")
    return kind == "leader_changed" and data.get("leader") == "none"
