"""Turns what members record into sentences for operators: events, steps of a repair, and errors. No I/O.

Members record data and fixed identifiers, which scripts match and which must not change. The wording is applied when
the records are shown, so it may change freely, and it also covers older members. A server loads it only
for its alarm command.
"""

import os
import re
from collections.abc import Mapping
from string import Formatter
from typing import Any

from replica_manager.protocol.reasons import PROVEN_FAULTY_PREFIX, display_reason
from replica_manager.protocol.status import Renewal

_EXPLAIN = " (spare explain {sequence})"
_OWN_TEXT = "{text}"
"""The member words the event itself."""

SENTENCES: Mapping[str, str] = {
    # Processes
    "manager_started": "server started",
    "manager_stopping": "server stopping: {reason}",
    "witness_started": "witness started",
    "witness_stopping": "witness stopping: {reason}",
    "keeper_started": "started",
    "keeper_stopping": "stopping",
    "member_ended": "{member} exited, and is restarted in {restart_in_s} s[ ({reason})]",
    "member_keeps_ending": "{member} has exited {times:time} soon after its start; see {log}",
    "member_started": "{member} was started as process {pid}",
    "member_start_failed": "{member} could not be started: {reason}",
    "state_changed": "the cell is {state} (it was {was})",
    "settings_reloaded": "reloaded the cell file[: {settings}]",
    "reload_refused": "the cell file was not reloaded: {reason}",
    "internal_error": "internal error: {reason}[ ({where})]",
    "program_too_old": "this release is too old for the cell: {reason}",
    **dict.fromkeys(("degraded", "below_threshold", "not_serving", "member_replaced"), _OWN_TEXT),
    **dict.fromkeys(("standby_lags", "standby_follows", "follower_silent", "standby_refused"), _OWN_TEXT),
    # Members
    "standing_changed": "this server is {standing} (it was {former})",
    "leaving": "this server is leaving the cell: {reason}",
    "removed": "this server was removed from the cell in configuration {configuration}",
    "rejoining": "this server rejoins the cell: {reason}",
    "maintenance_began": "the maintenance of {member} began",
    "maintenance_ended": "the maintenance of {member} ended",
    "maintenance_overdue": "{member} is not back from maintenance in time",
    "server_leaves": "this server leaves the cell: {reason}",
    "memory_lost": "this member started without a complete log: {reason}",
    "domain_resumed": "{domain} has resumed with the disk of {former}; missed updates: {updates}",
    "resume_failed": "{domain} cannot resume with the disk of {former}, so a snapshot is loaded: {reason}",
    "backlog_dropped": "the updates for absent servers are no longer kept: {reason}",
    "learner_gave_up": "this server begins to join again: {reason}",
    "server_suspected": "server {suspect} is silent",
    "server_restarted": "server {peer} has restarted",
    "server_lags": "server {lagging} is {kept_requests:request} behind[, but stays in the cell: {objection}]",
    "leader_changed": "the leader is {leader}",
    "configuration_changed": "configuration {number} of the agreement applies",
    "membership_changed": "server {left_server} left; live servers: {live_servers}; votes needed: {threshold}",
    "change_refused": "a change of members was refused: {reason}",
    "witness_used": "witnesses vote[ in place of {silent}]",
    "snapshot_installed": "this server received the cell state at position {sequence}",
    "fencing_began": "fencing server {suspect}",
    "fenced": "server {suspect} is fenced",
    "fencing_failed": "server {suspect} could not be fenced: {reason}",
    "cell_reboots": "the servers restart to boot stopped domains[: {domains}] (attempt {attempt})",
    "restart_began": "the whole cell is restarting",
    "cell_restarted": "the whole cell has restarted",
    "recovery_needed": "the cell cannot continue: {reason}[; {hint}]",
    "version_raised": "the cell uses protocol version {version}",
    "peer_up": "the link to {member} opened",
    "peer_down": "the link to {member} closed",
    "peer_refused": "a link[ with {member}][ at {address}] was refused[: {detail}]",
    "peer_unreachable": "cannot reach {member}[: {detail}]",
    "peer_moved": "{member} has moved to {address}",
    "processors_differ": "the processor of {member} differs in {features}, so correct replicas may disagree",
    "link_unproven": "{name} at {address} has not proved a current key",
    "link_shut_out": "{name} at {address} is refused for {pause_s} s[: {reason}]",
    "signing_key_created": "created a signing key",
    "signing_key_erased": "erased a retired signing key",
    "signing_key_left": "a retired signing key could not be erased: {reason}",
    "queue_overflowed": "{member} is too slow, so messages to it are dropped",
    "resync_needed": "the dropped messages to {member} are sent again",
    "key_revoked": "the key of {holder} was revoked",
    "management_unavailable": "remote commands cannot reach this member: {reason}",
    "certificates_renewed": "renewed the certificates of {members}",
    "renewal_failed": "the certificates could not be renewed: {reason}",
    **dict.fromkeys(("settings_differ", "certificate_expires", "host_recovery_overdue"), _OWN_TEXT),
    # Domains and votes
    "machine_saved": "a booted machine of {image} was saved for fresh domains",
    "machine_restored": "{domain} was restored from the saved machine of {image}",
    "machine_not_saved": "{domain} boots, because no machine of {image} can be saved or copied: {reason}",
    "saved_machine_refused": "the saved machine of {image} was refused and is replaced: {reason}",
    "domain_booted": "{domain} booted in {boot_ms} ms",
    "memory_released": "{domain} gave memory back, and keeps {kept_mib} of {before_mib} MiB",
    "memory_kept": "{domain} cannot give memory back, which needs root and Linux 5.10: {reason}",
    "domain_ready": "{domain} is ready[, on image {image}]",
    "domain_gone": "{domain} stopped: {reason}",
    "update_not_applied": "{domain} could not apply an agreed update or snapshot: {reason}",
    "unreplicated_file": "the service in {domain} wrote {path}, which is not in `state`; a recovery loses it",
    "stray_change": "the service in {domain} changed its state without a request, so acknowledged writes may be lost: "
    "{reason}",
    "unsaved_work": "a discarded process in {domain} still owed a write, so acknowledged writes may be lost: {reason}",
    "daemon_failing": "a background process in {domain} keeps failing or differing; the site serves on: {reason}",
    "background_skipped": "background work of the service in {domain} could not run: {reason}",
    "losses_acknowledged": "the operator has acknowledged that writes may be lost",
    "warm_up_failed": "a warm-up request failed on {domain}: {reason}",
    "unlisted_call": "no rule allows the service's call to {call}[; this one would: {rule}]",
    "effect_abandoned": "a request was interrupted, and its call {call} may have been made",
    "mail_failed": "a mail or webhook has failed[: {reason}] (spare outbox)",
    "store_filling": "the store has used {used_bytes} of its quota of {quota_bytes} bytes (spare service quota)",
    "store_full": "the store is full at {used_bytes} of its quota of {quota_bytes} bytes (spare service quota)",
    "outbox_full": "the outbox is full, and has refused {reason} (spare outbox)",
    "job_dead": "a job was moved to the dead list: {reason}",
    "domain_suspected": "{domain} is suspected: {reason}",
    "domain_misbehaved": "{domain} misbehaved: {reason}",
    "role_planned": "proposed to make {domain} {to}[: {reason}]",
    "role_changed": "{domain} is {role}[: {reason}]",
    "refreshed": "{domain} applied {updates:update}, up to request {up_to}",
    **dict.fromkeys(("vote_diverged", "vote_contradicts"), "request {sequence} is disputed" + _EXPLAIN),
    "vote_exceeded": "too many votes on request {sequence} differ" + _EXPLAIN,
    "stall_began": "request {sequence} lacks equal votes",
    "stall_ended": "request {sequence} became stable after {ms} ms",
    "vote_stalled": "asked for {count:more voter} on request {sequence}",
    "round_opened": "the cell looks for {count:more voter} in round {round}",
    "sleeper_alerted": "passive replica {domain} is needed",
    "sleeper_awake": "passive replica {domain} has resumed",
    "offer_ordered": "{domain} was offered as a voter in round {round}",
    "caught_up": "{domain} caught up with {updates:update}",
    "stalled_voted": "{domain} voted on the stalled request {sequence}",
    "request_held": "request {sequence} is quarantined" + _EXPLAIN,
    "request_released": "a late vote released request {sequence} from quarantine",
    "request_resolved": "the command to {action} request {sequence} was ordered[, but refused: {objection}]",
    "request_skipped": "request {sequence} was skipped",
    "request_disputed": "results differ for request {sequence}[, {request}]: {case}[; {dissenters} dissented]"
    + _EXPLAIN,
    "read_skipped": "an unordered read was outstanding when the domains of all servers stopped, and was skipped",
    "read_disputed": "the replies of {domains} to a read differed, but not to its repetition as request {sequence}",
    "domain_rewound": "{domain} undid the requests after {cursor}",
    # Snapshots, repairs and recoveries
    "repair_began": "replacement {domain} is booting",
    "repair_retried": "attempt {attempt} to repair {domain} failed: {reason}",
    "repaired": "replacement {domain} has loaded the agreed state",
    "repair_ordered": "a repair takes its snapshot at position {point}",
    "recovery_ordered": "a recovery takes its snapshot at position {point}",
    "checkpoint_ordered": "a checkpoint compares the state at position {point}",
    "export_ordered": "an export takes its snapshot at position {point}",
    "state_given": "{domain} sent its snapshot at position {point}",
    "state_cancelled": "{domain} stopped sending its snapshot, to handle a fault",
    "repair_state_agreed": "enough snapshots at position {point} are equal, so {domain} can load one",
    "images_differ": "the images differ at position {sequence} ({subject}): {votes}",
    "state_vote_exceeded": "too many snapshots at position {point} differ[: those of {domains}]",
    "filling_began": "{domain} began to load the snapshot at position {point}",
    "state_handed_over": "{domain} received the last part of the snapshot at position {point}",
    "updates_spooled": "updates that wait for a snapshot transfer now go to disk",
    "state_part_lost": "a part of the snapshot of {domain} could not be stored: {reason}",
    "state_part_damaged": "part {part} of a snapshot[ of {domain}][ from server {server}] is damaged",
    "recovery_began": "{recovery} recovery {number} started",
    "recovery_refused": "a recovery was refused",
    "next_booting": "replacement {domain} is booting for the next recovery",
    "next_filled": "replacement {domain} has loaded the agreed state",
    "recovery_complete": "{recovery} recovery {number} finished",
    "recovery_incomplete": "{recovery} recovery {number} ended early[ on {given_up}]",
    "checkpoint_complete": "checkpoint at position {point} finished",
    "scrub_began": "a scrub began",
    "scrub_ordered": "a scrub compares the state at position {point}",
    "scrub_complete": "the scrub finished after {seconds} s[; {not_covered}]",
    "scrub_incomplete": "the scrub is incomplete: {reason}",
    "scrub_file_failed": "{reason}",
    "replica_damaged": "{domain} needs replacing: {reason}",
    "replicas_split": "the states at position {point} differ, and none has won the vote: {groups}",
    "export_retried": "the export is retried: {reason}",
    "state_exported": "the state was exported[ to {file}]",
    "export_failed": "the export to {file} failed: {reason}",
    "standby_degraded": "{reason}",
    "applier_promoted": "this server of the standby is promoted, and starts its manager",
    "state_imported": "{domain} has loaded the state from {file}",
    # Execution with pbft and rebft
    "view_began": "view {view} began; the leader is s{leader}",
    "epoch_began": "epoch {epoch} began with the servers {servers}; f = {f}",
    "passive_set_changed": "passive servers from slot {slot} on: {passive}",
    "stepped_in": "this server steps in for the servers {servers} at request {sequence}: {reason}",
    "attestation_stopped": "this server casts only plain votes, because {reason}",
    "attestation_resumed": "this server attests its votes again",
    "server_misbehaved": "server {server} misbehaved: {reason}",
    "server_equivocated": "server {server} has signed conflicting votes on slot {slot}",
    "early_reply_differed": "the early reply of {domain} to request {sequence} differs from its final one",
    "read_outvoted": "the client {client} reports that other servers contradict the reply of {domain} to a read",
    "results_contradicted": "the results of {domain} for slot {slot} differ from those of the servers {servers}",
    "results_diverged": "too few servers agree on the results for slot {slot}",
    "slots_skipped": "no server supplies the slots {first} to {last}, so this server needs a state transfer",
    "replacement_began": "a new domain is being prepared: {reason}",
    "replacement_retried": "the replacement of the domain is retried: {reason}",
    "replacement_failed": "the replacement of the domain was abandoned: {reason}",
    "domain_replaced": "{domain} has loaded the state after slot {slot}, and serves",
    # Images
    "roll_out_began": "roll-out {number} started[ for {images}]",
    "roll_out_refused": "a roll-out was refused: {reason}",
    "roll_out_step_began": "roll-out: a domain on {image} is booting",
    "roll_out_step_complete": "roll-out: a domain on {image} is now {place}",
    "roll_out_step_failed": "roll-out: a domain on {image} failed[ on {given_up}]",
    "image_proved": "{domain} has proved {image} in {votes:vote}",
    "image_settled": "server {server} boots {image}",
    "roll_out_halted": "roll-out {number} was halted, and is being rolled back: {reason}",
    "rolled_back": "roll-out {number} was rolled back",
    "roll_out_complete": "roll-out {number} is complete",
    "roll_out_incomplete": "roll-out {number} is incomplete[ on {left_out}]",
    "state_format_raised": "snapshots use format {state_format} from now on",
    # Clients and operators
    "intake_open": "accepting clients at {address}",
    "intake_paused": "requests are paused",
    "intake_resumed": "requests are accepted again",
    "client_rejected": "a client was rejected: {reason}",
    "proxy_untrusted": "the proxy at {address} is not in trusted_proxies, so its clients' addresses are ignored",
    "site_certificate_loaded": "loaded a new HTTPS certificate",
    "site_certificate_refused": "the new HTTPS certificate cannot be used: {reason}",
    "service_command": "the management command {name} was ordered",
    "periodic_job_failed": "the periodic job {job} failed: {reason}",
    "control_garbage": "the control socket received invalid input: {reason}",
    "control_refused": "the control socket refused the call {method}: {reason}",
    "control_full": "the control socket is full, with {connections:connection}",
    "control_handler_failed": "the call {method} on the control socket failed: {error}",
    "admin_refused": "the administration port refused a connection: {reason}",
    "admin_failed": "the administration port failed: {reason}",
    "alarm_failed": "the alarm command failed for the alarm {alarm}: {reason}",
    "events_suppressed": "the rate limit dropped {count:event} of the kind {of_kind}",
    # Host and storage
    "acceleration_chosen": "virtual machines run with {acceleration}[: {reason}]",
    "host_warning": "[{domain}: ]{reason}",
    "host_overloaded": "the host is overloaded, with a load of {load_per_cpu} per processor",
    "host_load_normal": "the host's load is normal again",
    "connection_failed": "a connection failed: {reason}",
    "loop_warning": "an operation failed: {reason}",
    "hypervisor_failed": "the hypervisor failed: {reason}",
    "leftover_destroyed": "destroyed {domain}, which an earlier server process left behind",
    "destroy_failed": "{domain} could not be destroyed: {reason}",
    "disk_left": "a disk[ of {domain}] could not be removed: {reason}",
    "set_aside": "set aside {path}[: {reason}]",
    "set_aside_deleted": "deleted the set-aside {path}",
    "set_aside_full": "set-aside files occupy {bytes:byte}, more than their limit of {limit}",
    "storage_failed": "the agreement log failed: {reason}",
    "audit_failed": "the audit log cannot be written[: {reason}]",
    "recording_began": "recording requests in {path}",
    "recording_full": "the recording is full, and ends at request {sequence}",
    "recording_failed": "the recording in {path} failed: {reason}",
    "service_time_released": "the service's time follows the clocks again; it was set back by {set_back_s} s",
    "limit_reached": "a limit was reached: {detail}",
    "clock_stepped": "injected fault: the clock was stepped",
    "domain_struck": "injected fault in {domain}: {how}",
    "boot_image_changed": "injected fault: new domains boot {image}",
    **dict.fromkeys(("event_file_failed", "clock_wrong", "clock_right"), _OWN_TEXT),
    **dict.fromkeys(("drill_began", "drill_injected", "drill_ended"), _OWN_TEXT),
}
"""The sentence for each kind of event.

`{field}` is a field of the event's data, and `{field:noun}` a count with its noun. A part in square brackets is left
out if one of its fields is empty.
"""
_STATES = {"not_serving": "not serving", "learning": "joining", "returning": "catching up after a restart"}
_WORDS: Mapping[str, Mapping[str, str]] = {
    **dict.fromkeys(("state", "was", "standing", "former"), _STATES),
    "acceleration": {"kvm": "KVM", "qemu": "emulation"},
    "case": {
        "reply_dissent": "a replica's reply was outvoted",
        "update_dissent": "a replica's update was outvoted",
        "reply_disputed": "the replicas agreed on the update, but not on the reply",
        "void": "the replicas agreed on no update, so the request was not executed",
    },
}
"""The words for the identifiers that a field may hold."""
_STEPS = {
    "boots": "is booting",
    "waits to boot": "is waiting to boot",
    "is booted": "has booted",
    "waits for agreed state": "is waiting for the vote on a snapshot",
    "takes its state": "is loading the agreed state",
    "applies missed updates": "is applying the updates that it has missed",
    "waits for its turn": "is waiting for its turn",
}
_OPTIONAL = re.compile(r"\[(.*?)\]")
_SIGNAL = re.compile(r"signal (SIG[A-Z]+)")
_FAILED_CONNECT = re.compile(r"\[Errno (\d{1,3})\] Connect call failed \([^()]*\)")
_ERROR_CODE = re.compile(r"\[(Errno -?\d+|SSL(: \w+)?)\] | \(_ssl\.c:\d+\)")


def event_text(kind: str, data: Mapping[str, Any], recorded: str) -> str:
    """Return the sentence for an event, or its `recorded` text if this release does not know its kind or fields.

    The result may contain anything that a member or client sent, so escape it before it is shown.
    """
    fields = {name: _value_text(name, value) for name, value in data.items() if value not in (None, "None", "", [], {})}
    fields["text"] = recorded.removeprefix("drill: ")

    def optional(part: re.Match[str]) -> str:
        return part[1] if all(name in fields for _, name, _, _ in _FORMATTER.parse(part[1]) if name) else ""

    try:
        sentence = _FORMATTER.vformat(_OPTIONAL.sub(optional, _template(kind, data, recorded)), (), fields)
    except KeyError:
        return without_error_codes(recorded)
    prefix = next((text for field, text in _PREFIXES.items() if field in data), "")
    return prefix + without_error_codes(sentence)


def _template(kind: str, data: Mapping[str, Any], recorded: str) -> str:
    reason = str(data.get("reason"))
    match kind, data:
        case "role_changed", {"role": "active"} if reason.startswith(("offered", "promoted")):
            return "passive replica {domain} was activated"
        case "role_changed", _ if reason.startswith(PROVEN_FAULTY_PREFIX):
            return "{domain} was {reason}"
        case "state_changed", {"state": "serving"}:
            is_restored = data.get("was") == "degraded" and not data.get("is_first")
            return "redundancy is restored" if is_restored else "serving with full redundancy"
        case "passive_set_changed", {"passive": []}:
            return "all servers execute from slot {slot} on"
        case "membership_changed", {"left_server": None}:
            who = "server {joined_server}" if "joined_server" in data else "a server"
            return who + " joined; live servers: {live_servers}; votes needed: {threshold}"
        case "leader_changed", {"leader": "none"}:
            return "there is no leader"
        case "memory_lost", _ if "spare keys refresh" in recorded:  # with pbft and rebft, it names the remedy
            return _OWN_TEXT
        case "member_ended", _ if "restart_in_s" not in data:
            return _OWN_TEXT
    return SENTENCES[kind]


def _value_text(name: str, value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(str, value))
    if isinstance(value, dict):  # by server
        return ", ".join(f"server {server} ({display_reason(str(why))})" for server, why in value.items())
    if name in ("reason", "objection"):
        signal = _SIGNAL.fullmatch(str(value))
        return f"it received {signal[1]}" if signal else display_reason(str(value))
    return _WORDS.get(name, {}).get(str(value), f"{value:g}" if isinstance(value, float) else str(value))


class _CountingFormatter(Formatter):
    def format_field(self, value: str, format_spec: str) -> str:
        return counted(value, format_spec) if format_spec else value


_PREFIXES = {"drill": "drill: ", "planned": "maintenance: ", "replayed": "replayed: "}
_FORMATTER = _CountingFormatter()


def counted(count: int | str, noun: str) -> str:
    """Return a number with its noun: `1 process`, `2 processes`."""
    return f"{count} {noun}" + ("" if str(count) == "1" else "es" if noun.endswith("s") else "s")


def step_text(domain: str, step: str) -> str:
    """Return the sentence for a step of a repair or recovery. `domain` is the new one."""
    if " takes over from " in step:
        return step
    action, comma, parts = step.partition(",")
    return f"{domain} {_STEPS.get(action, action)}{comma}{parts}"


def renewal_text(row: Renewal) -> str:
    """Return the sentence for one server's row in the status of a recovery."""
    return step_text(row.next or f"the new domain of server {row.server}", row.step)


def without_error_codes(text: str) -> str:
    """Return `text` without the codes that Python adds to the errors of the system and of TLS."""
    return _ERROR_CODE.sub("", _FAILED_CONNECT.sub(lambda found: os.strerror(int(found[1])), text))
