"""The events that the simulated seeds must reach: a rule that no seed exercises is not checked."""

from collections.abc import Mapping
from typing import Any

from replica_manager.protocol.reasons import DISSENT

LEAST_SHARE = 0.01
"""Share of the seeds in which each of them must occur."""

BEFORE_READS = (
    "link healed",
    "domain_gone",
    "repaired",
    "rejoined",
    "cell_restarted",
    "request_held",
    "skip",
    "recovery_complete",
    "roll_out_complete",
    "version_raised",
    "domain_rewound",
)
"""Events after which unordered reads must work again."""

NAMED_EVENTS = (
    "LeaderChanged",
    "WitnessUsed",
    "ServerSuspected",
    "Removed",
    "membership_changed",
    "server_leaves",
    "planned stop",
    "maintenance_ended",
    "maintenance_overdue",
    "vote_stalled",
    "vote_diverged",
    "vote_contradicts",
    "activation",
    "second round",
    "promotion",
    "demotion",
    "conviction",
    "conviction by state",
    "common defect",
    "domain_suspected",
    "domain_misbehaved",
    "domain_gone",
    "repaired",
    "second repair",
    "repair_retried",
    "state_part_damaged",
    "checkpoint_ordered",
    "export_ordered",
    "export_retried",
    "exported",
    "export failed",
    "recovery_began",
    "recovery_ordered",
    "recovery_complete",
    "recovery_incomplete",
    "next_booting",
    "state_given",
    "filling_began",
    "updates_spooled",
    "domain_resumed",
    "repair_state_agreed",
    "part fetched",
    "state_handed_over",
    "next_filled",
    "switch",
    "old domain gone",
    "lightweight recovery",
    "resilient recovery",
    "resilient after an abort",
    "roll_out_began",
    "roll_out_step_complete",
    "image_proved",
    "roll_out_complete",
    "roll_out_halted",
    "rolled_back",
    "roll_out_refused",
    "state_format_raised",
    "request_held",
    "request_skipped",
    "cell_reboots",
    "disk deleted",
    "all end",
    "disks fill",
    "shutdown",
    "repeated poison",
    "operator command",
    "request_resolved",
    "skip",
    "retry",
    "refreshed",
    "ServerRestarted",
    "SnapshotInstalled",
    "rejoining",
    "rejoined",
    "relapse",
    "power lost",
    "restart interrupted",
    "cell_restarted",
    "log_compacted",
    "memory lost",
    "version_raised",
    "server_lags",
    "state_cancelled",
    "reply_dissent",
    "update_dissent",
    "reply_disputed",
    "void",
    "domain_rewound",
    "dissenter suspected",
    "read answered",
    "read skipped",
    "read detached",
    "read_disputed",
    "read during a recovery",
    "read beside a faulty domain",
    *(f"read after {kind}" for kind in BEFORE_READS if kind != "skip"),  # too rare for `LEAST_SHARE`
)
"""Names of agreement's events, of the managers', and of what `names_of` and the history make of these."""


def names_of(kind: str, data: Mapping[str, Any]) -> list[str]:
    """Return further names of a manager's event."""
    if kind == "role_changed":
        return _names_of_role(str(data["role"]), str(data["reason"]))
    if kind == "standing_changed" and data["standing"] == "serving" and data["former"] == "learning":
        return ["rejoined"]
    if kind == "request_disputed":
        return [str(data["case"])]
    if kind == "domain_suspected" and data["reason"] == DISSENT:
        return ["dissenter suspected"]
    if kind == "recovery_complete":
        return [f"{data['recovery']} recovery"]
    if kind == "request_resolved" and not data["objection"]:
        return [str(data["action"])]
    return []


def _names_of_role(role: str, reason: str) -> list[str]:
    if role == "active" and reason.startswith("recovery"):
        return ["switch"]
    if role == "active":
        named = {"promoted": "promotion", "offered": "activation"}
        return [name for begin, name in named.items() if reason.startswith(begin)]
    if reason.startswith("convicted"):
        return ["conviction by state" if "its state" in reason else "conviction"]
    return ["demotion"] if reason == "demoted" else []
