"""The severity of each event. It is derived when events are read, so it also applies to older files. No I/O."""

from collections.abc import Mapping
from typing import Any, Literal

from replica_manager.records.events.alarms import alarm_of, is_quiet

Severity = Literal["debug", "info", "warning", "error"]
SEVERITIES: tuple[Severity, ...] = ("debug", "info", "warning", "error")
"""In ascending order. `debug` is a step of something that another event reports as a whole."""

STEP_KINDS = frozenset(
    """
    peer_up intake_open configuration_changed standing_changed snapshot_installed resync_needed restart_began
    domain_booted domain_ready role_planned refreshed domain_rewound stall_began stall_ended vote_stalled round_opened
    sleeper_alerted sleeper_awake offer_ordered caught_up stalled_voted repaired repair_ordered recovery_ordered
    checkpoint_ordered export_ordered state_given repair_state_agreed filling_began state_handed_over next_booting
    next_filled updates_spooled set_aside_deleted drill_injected machine_restored memory_released scrub_ordered
    """.split()  # noqa: SIM905
)
_WARNINGS = frozenset(
    """
    vote_diverged vote_contradicts domain_suspected domain_misbehaved domain_gone server_suspected server_leaves
    learner_gave_up witness_used fencing_began fenced peer_down peer_unreachable queue_overflowed repair_retried
    export_retried state_part_lost rolled_back proxy_untrusted control_garbage control_full events_suppressed
    host_warning host_overloaded loop_warning leftover_destroyed disk_left recording_full management_unavailable
    server_misbehaved slots_skipped replacement_retried link_shut_out link_unproven signing_key_left settings_differ
    warm_up_failed machine_not_saved saved_machine_refused stepped_in attestation_stopped processors_differ
    """.split()  # noqa: SIM905
)
_ERROR_ALARMS = frozenset(
    """
    images_differ
    vote_exceeded state_vote_exceeded request_held cell_reboots below_threshold not_serving recovery_needed
    domain_convicted memory_lost repair_failing fencing_failed storage_failed audit_failed internal_error
    program_too_old member_keeps_ending member_start_failed member_replaced server_equivocated update_not_applied
    effect_abandoned replica_damaged replicas_split standby_refused store_full
    """.split()  # noqa: SIM905
)
"""Every other alarm is a warning."""
_ROUTINE_REASONS = ("repaired", "demoted", "replaced by ", "recovery ", "roll-out ", "server ")
"""How the reason begins when a role changes as a step of a repair, recovery, roll-out or change of members."""


def severity_of(kind: str, data: Mapping[str, Any]) -> Severity:
    """Return the severity of an event. An unknown kind is `info`, or `warning` if it names a failure."""
    if alarm := alarm_of(kind, data):
        return "error" if alarm in _ERROR_ALARMS else "warning"
    if not is_quiet(data) and (kind in _WARNINGS or kind.endswith(("_failed", "_refused"))):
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
