"""Declares every kind of event: its sentence, meaning, severity and alarms. No I/O.

docs/reference/events.md is generated from this table. docs/operate/runbook.md has an entry for each alarm.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from replica_manager.protocol.reasons import BOOT_FAILED_PREFIX, PROVEN_FAULTY_PREFIX

type Data = Mapping[str, Any]

OWN_TEXT = "{text}"
"""As a sentence: the member words the event itself."""
DITTO = ""
"""As a meaning: that of the kind above describes this one too, in the same order."""


class Alarm(NamedTuple):
    """An alarm that an event raises."""

    severity: Literal["warning", "error"]
    name: str | None = None
    """What the alarm command gets; by default the event's kind."""
    when: Callable[[Data], bool] = lambda _data: True


class Kind(NamedTuple):
    """One kind of event."""

    sentence: str
    """What an operator reads. `{field}` is a field of the event's data, and `{field:noun}` a count with its noun. A
    part in square brackets is left out if one of its fields is empty."""
    meaning: str
    """For the manual."""
    fields: str = ""
    """For the manual: notable keys of the event's data, separated by spaces."""
    severity: Literal["debug", "info", "warning"] = "info"
    """Applies if the event raises no alarm. `debug` is a step of something that another event reports as a whole."""
    alarms: Sequence[Alarm] = ()
    """The event raises the first one whose condition holds."""
    is_replayed: bool = False
    """Whether a server of mode `spare` records this alarm or warning again when it replays its log."""


def _has_plain_votes(data: Data) -> bool:
    return "plain_votes" in (data.get("conditions") or ())


def _has_left(data: Data) -> bool:
    return data.get("left_server") is not None


def _is_convicted(data: Data) -> bool:
    return str(data.get("reason")).startswith(PROVEN_FAULTY_PREFIX)


def _has_failed_to_boot(data: Data) -> bool:
    return str(data.get("reason")).startswith(BOOT_FAILED_PREFIX)


def _is_restarted(data: Data) -> bool:
    return "restart_in_s" in data


def _is_repeated(data: Data) -> bool:
    return int(data.get("attempt") or 0) >= 2


def _is_expired(data: Data) -> bool:
    """Match OpenSSL's errors on both ends: "certificate has expired" and "SSLV3_ALERT_CERTIFICATE_EXPIRED"."""
    return data.get("reason") == "tls" and "expired" in str(data.get("detail", "")).lower()


def _is_postdated(data: Data) -> bool:
    """Match a certificate whose validity has not begun: this clock is far behind, or the issuer's was far ahead."""
    return data.get("reason") == "tls" and "not yet valid" in str(data.get("detail", ""))


CATALOG: Mapping[str, Mapping[str, Kind]] = {
    "Processes": {
        "manager_started": Kind("server started", "A server started, or is stopping."),
        "manager_stopping": Kind("server stopping: {reason}", DITTO),
        "witness_started": Kind("witness started", "A witness started, or is stopping."),
        "witness_stopping": Kind("witness stopping: {reason}", DITTO),
        "keeper_started": Kind("started", "The supervisor started, or is stopping."),
        "keeper_stopping": Kind("stopping", DITTO),
        "member_ended": Kind("{member} exited, and is restarted in {restart_in_s} s[ ({reason})]",
            "A supervised member exited, or keeps exiting.", alarms=[Alarm("warning", when=_is_restarted)]),
        "member_keeps_ending": Kind("{member} has exited {times:time} soon after its start; see {log}",
            DITTO, alarms=[Alarm("error")]),
        "member_started": Kind("{member} was started as process {pid}",
            "The supervisor restarted a member, or could not."),
        "member_start_failed": Kind("{member} could not be started: {reason}", DITTO, alarms=[Alarm("error")]),
        "state_changed": Kind("the cell is {state} (it was {was})",
            "The server's health, such as serving or degraded, changed.", fields="state conditions"),
        "degraded": Kind(OWN_TEXT,
            "The cell tolerates fewer faults than configured.",
            alarms=[Alarm("warning", "plain_votes", when=_has_plain_votes), Alarm("warning")]),
        "below_threshold": Kind(OWN_TEXT,
            "No request is answered, because too few domains can vote.", alarms=[Alarm("error")]),
        "not_serving": Kind(OWN_TEXT,
            "No request is answered, although enough domains can vote.", alarms=[Alarm("error")]),
        "settings_reloaded": Kind("reloaded the cell file[: {settings}]",
            "A member has applied the cell file while it runs.", fields="settings"),
        "reload_refused": Kind("the cell file was not reloaded: {reason}",
            "The cell file is invalid or needs a restart; the former settings stay.", fields="reason",
            severity="warning"),
        "internal_error": Kind("internal error: {reason}[ ({where})]",
            "An invariant is broken; the process exits.", alarms=[Alarm("error")]),
        "member_replaced": Kind(OWN_TEXT,
            "This member's key is revoked; the process exits.", fields="hint", alarms=[Alarm("error")]),
        "program_too_old": Kind("this release is too old for the cell: {reason}",
            "This release is too old for the cell; the process exits.", alarms=[Alarm("error")]),
    },
    "Members": {
        "standing_changed": Kind("this server is {standing} (it was {former})",
            "A server began to serve, to restart or to join.", fields="standing", severity="debug"),
        "leaving": Kind("this server is leaving the cell: {reason}",
            "This server is leaving, was removed, or rejoins."),
        "removed": Kind("this server was removed from the cell in configuration {configuration}", DITTO),
        "rejoining": Kind("this server rejoins the cell: {reason}", DITTO, alarms=[Alarm("warning", "server_rejoins")]),
        "maintenance_began": Kind("the maintenance of {member} began",
            "A member announced a planned stop, is back, or is not back in time. Events that are an expected part of "
            "its absence have the field `planned`, and raise no alarm.", fields="member"),
        "maintenance_ended": Kind("the maintenance of {member} ended", DITTO),
        "maintenance_overdue": Kind("{member} is not back from maintenance in time", DITTO, alarms=[Alarm("warning")]),
        "server_leaves": Kind("this server leaves the cell: {reason}",
            "A server leaves because none of its domains can vote.", severity="warning"),
        "memory_lost": Kind("this member started without a complete log: {reason}",
            "A member started without a complete log.", fields="reason", alarms=[Alarm("error")]),
        "domain_resumed": Kind("{domain} has resumed with the disk of {former}; missed updates: {updates}",
            "A domain has caught up from a former domain's disk.", fields="domain former cursor updates"),
        "resume_failed": Kind("{domain} cannot resume with the disk of {former}, so a snapshot is loaded: {reason}",
            "A former domain's disk is unusable, so a snapshot is loaded.", fields="domain former reason",
            severity="warning"),
        "backlog_dropped": Kind("the updates for absent servers are no longer kept: {reason}",
            "The updates that absent servers have missed are no longer kept.", fields="servers reason"),
        "learner_gave_up": Kind("this server begins to join again: {reason}",
            "A joining server starts over.", fields="reason", severity="warning"),
        "server_suspected": Kind("server {suspect} is silent",
            "A server is silent, restarted, or is far behind.", severity="warning"),
        "server_restarted": Kind("server {peer} has restarted", DITTO),
        "server_lags": Kind("server {lagging} is {kept_requests:request} behind[, but stays in the cell: {objection}]",
            DITTO, alarms=[Alarm("warning")]),
        "leader_changed": Kind("the leader is {leader}", "The leader changed.", fields="leader"),
        "configuration_changed": Kind("configuration {number} of the agreement applies",
            "The Paxos members or the cell's servers changed. If a server reads this or another agreed change again "
            "after a restart, the event has the field `replayed`, and raises no alarm.", severity="debug"),
        "membership_changed": Kind("server {left_server} left; live servers: {live_servers}; votes needed: {threshold}",
            DITTO, alarms=[Alarm("warning", "server_left", when=_has_left)], is_replayed=True),
        "change_refused": Kind("a change of members was refused: {reason}",
            "A membership change was refused as impossible or outdated.", fields="reason", severity="warning"),
        "witness_used": Kind("witnesses vote[ in place of {silent}]",
            "Witnesses vote in place of a silent server.", severity="warning"),
        "snapshot_installed": Kind("this server received the cell state at position {sequence}",
            "A lagging server received the cell state instead of entries.", severity="debug"),
        "fencing_began": Kind("fencing server {suspect}",
            "Fencing started, succeeded, or failed.", fields="suspect", severity="warning"),
        "fenced": Kind("server {suspect} is fenced", DITTO, severity="warning"),
        "fencing_failed": Kind("server {suspect} could not be fenced: {reason}", DITTO, alarms=[Alarm("error")]),
        "cell_reboots": Kind("the servers restart to boot stopped domains[: {domains}] (attempt {attempt})",
            "The servers restart to boot stopped domains.", alarms=[Alarm("error")]),
        "restart_began": Kind("the whole cell is restarting",
            "A restart of the whole cell began, or finished.", severity="debug"),
        "cell_restarted": Kind("the whole cell has restarted", DITTO),
        "recovery_needed": Kind("the cell cannot continue: {reason}[; {hint}]",
            "Too many members have lost their logs for the cell to continue.", fields="reason hint",
            alarms=[Alarm("error")]),
        "version_raised": Kind("the cell uses protocol version {version}",
            "The cell switched to a newer protocol.", fields="version"),
        "peer_up": Kind("the link to {member} opened",
            "A link to a member opened, or closed.", fields="member", severity="debug"),
        "peer_down": Kind("the link to {member} closed", DITTO, severity="warning"),
        "peer_refused": Kind("a link[ with {member}][ at {address}] was refused[: {detail}]",
            "A link was refused, or could not be opened.", severity="warning",
            alarms=[Alarm("warning", "certificate_expires", when=_is_expired),
                    Alarm("warning", "clock_wrong", when=_is_postdated)]),
        "peer_unreachable": Kind("cannot reach {member}[: {detail}]", DITTO, severity="warning"),
        "peer_moved": Kind("{member} has moved to {address}",
            "A member announced a new address.", fields="member address"),
        "processors_differ": Kind("the processor of {member} differs in {features}, so correct replicas may disagree",
            "The domains of another server see another kind of processor.", fields="member features",
            severity="warning"),
        "link_unproven": Kind("{name} at {address} has not proved a current key",
            "A server or client has no key of this epoch, so it is ignored.", fields="name address",
            severity="warning"),
        "link_shut_out": Kind("{name} at {address} is refused for {pause_s} s[: {reason}]",
            "A server or client broke the protocol, and is refused for a while.", fields="name pause_s",
            severity="warning"),
        "signing_key_created": Kind("created a signing key",
            "A server made a key, or erased a replaced one.", fields="key"),
        "signing_key_erased": Kind("erased a retired signing key", DITTO),
        "signing_key_left": Kind("a retired signing key could not be erased: {reason}",
            "A replaced key could not be erased.", fields="key reason", severity="warning"),
        "settings_differ": Kind(OWN_TEXT,
            "The cell file differs from the agreed membership, which takes precedence.", fields="settings",
            severity="warning"),
        "queue_overflowed": Kind("{member} is too slow, so messages to it are dropped",
            "Messages to a slow member were dropped, or are sent again.", severity="warning"),
        "resync_needed": Kind("the dropped messages to {member} are sent again", DITTO, severity="debug"),
        "certificate_expires": Kind(OWN_TEXT, "A certificate expires within three weeks.", alarms=[Alarm("warning")]),
        "key_revoked": Kind("the key of {holder} was revoked", "An operator's or member's key was revoked."),
        "management_unavailable": Kind("remote commands cannot reach this member: {reason}",
            "Remote commands cannot reach this member; it keeps serving.", severity="warning"),
        "certificates_renewed": Kind("renewed the certificates of {members}",
            "The supervisor renewed certificates, or could not."),
        "renewal_failed": Kind("the certificates could not be renewed: {reason}", DITTO, severity="warning"),
    },
    "Domains and votes": {
        "machine_saved": Kind("a booted machine of {image} was saved for fresh domains",
            "A booted machine was saved, or a fresh domain was restored from it.", fields="domain image"),
        "machine_restored": Kind("{domain} was restored from the saved machine of {image}", DITTO, severity="debug"),
        "saved_machine_refused": Kind("the saved machine of {image} was refused and is replaced: {reason}",
            "A saved machine is damaged or does not run. A new one is booted.", fields="domain image reason",
            severity="warning"),
        "machine_not_saved": Kind("{domain} boots, because no machine of {image} can be saved or copied: {reason}",
            "A machine could not be saved or copied, so the domain boots.", fields="domain image reason",
            severity="warning"),
        "domain_booted": Kind("{domain} booted in {boot_ms} ms",
            "A domain booted, responded, or stopped.", fields="domain", severity="debug"),
        "domain_ready": Kind("{domain} is ready[, on image {image}]", DITTO, severity="debug"),
        "domain_gone": Kind("{domain} stopped: {reason}",
            DITTO, severity="warning", alarms=[Alarm("error", "repair_failing", when=_has_failed_to_boot)]),
        "memory_released": Kind("{domain} gave memory back, and keeps {kept_mib} of {before_mib} MiB",
            "A passive replica gave memory back, or the host refused.", fields="domain", severity="debug"),
        "memory_kept": Kind("{domain} cannot give memory back, which needs root and Linux 5.10: {reason}", DITTO),
        "update_not_applied": Kind("{domain} could not apply an agreed update or snapshot: {reason}",
            "A domain could not apply an agreed update or load a snapshot.", fields="domain reason",
            alarms=[Alarm("error")]),
        "unreplicated_file": Kind("the service in {domain} writes {path}; add it to `state`, or exclude it",
            "A request failed, because it wrote to a file outside the stores.", fields="domain path",
            alarms=[Alarm("warning")]),
        "store_filling": Kind(
            "the store has used {used_bytes} of its quota of {quota_bytes} bytes (spare service quota)",
            "The record store has used most of its quota.", fields="domain used_bytes quota_bytes",
            alarms=[Alarm("warning")]),
        "store_full": Kind(
            "the store is full at {used_bytes} of its quota of {quota_bytes} bytes (spare service quota)",
            "The record store refuses writes.", fields="domain used_bytes quota_bytes", alarms=[Alarm("error")]),
        "stray_change": Kind(
            "the service in {domain} changed its state without a request, so acknowledged writes may be lost: {reason}",
            "The service changed data outside a request; that was undone.", fields="domain reason",
            alarms=[Alarm("warning")]),
        "unsaved_work": Kind(
            "a discarded process in {domain} still owed a write, so acknowledged writes may be lost: {reason}",
            "A process still owed a write when SPARE discarded it.", fields="domain reason", alarms=[Alarm("warning")]),
        "server_restarting": Kind(
            "the kept server is restarted gracefully, so that {domains} can run it too",
            "A kept server is restarted for domains that lack it.", fields="domains"),
        "daemon_failing": Kind(
            "a background process in {domain} keeps failing or differing; the site serves on: {reason}",
            "A background process of the service keeps failing or differing.", fields="domain reason",
            alarms=[Alarm("warning")]),
        "background_skipped": Kind("background work of the service in {domain} could not run: {reason}",
            "Background work of the service could not run.", fields="domain reason", alarms=[Alarm("warning")]),
        "losses_acknowledged": Kind("the operator has acknowledged that writes may be lost",
            "The operator has acknowledged that writes may be lost."),
        "warm_up_failed": Kind("a warm-up request failed on {domain}: {reason}",
            "A warm-up request failed on a domain that had loaded the state.", fields="domain reason",
            severity="warning"),
        "domain_suspected": Kind("{domain} is suspected: {reason}",
            "The servers agree that a domain is late or gone.", fields="reason", severity="warning", is_replayed=True),
        "domain_misbehaved": Kind("{domain} misbehaved: {reason}",
            "A domain violated the wrapper protocol.", fields="reason", severity="warning"),
        "role_planned": Kind("proposed to make {domain} {to}[: {reason}]",
            "A change of a domain's role was proposed, or agreed.", severity="debug"),
        "role_changed": Kind("{domain} is {role}[: {reason}]",
            DITTO, alarms=[Alarm("error", "domain_convicted", when=_is_convicted)], is_replayed=True),
        "refreshed": Kind("{domain} applied {updates:update}, up to request {up_to}",
            "The passive replica applied a batch of updates.", severity="debug"),
        "vote_contradicts": Kind("request {sequence} is disputed (spare explain {sequence})",
            "A vote contradicts the stable result, the votes on a request differ, or too many of them differ.",
            severity="warning"),
        "vote_diverged": Kind("request {sequence} is disputed (spare explain {sequence})", DITTO, severity="warning"),
        "vote_exceeded": Kind("too many votes on request {sequence} differ (spare explain {sequence})",
            DITTO, alarms=[Alarm("error")]),
        "stall_began": Kind("request {sequence} lacks equal votes",
            "A request lacks equal votes, or became stable.", fields="sequence", severity="debug"),
        "stall_ended": Kind("request {sequence} became stable after {ms} ms", DITTO, severity="debug"),
        "vote_stalled": Kind("asked for {count:more voter} on request {sequence}",
            "A server asked for more voters, or the cell agreed to it.", severity="debug"),
        "round_opened": Kind("the cell looks for {count:more voter} in round {round}", DITTO, severity="debug"),
        "sleeper_alerted": Kind("passive replica {domain} is needed",
            "A passive replica is needed, resumed, was offered as a voter, caught up, or voted.", severity="debug"),
        "sleeper_awake": Kind("passive replica {domain} has resumed", DITTO, severity="debug"),
        "offer_ordered": Kind("{domain} was offered as a voter in round {round}", DITTO, severity="debug"),
        "caught_up": Kind("{domain} caught up with {updates:update}", DITTO, severity="debug"),
        "stalled_voted": Kind("{domain} voted on the stalled request {sequence}", DITTO, severity="debug"),
        "request_held": Kind("request {sequence} is quarantined (spare explain {sequence})",
            "A request was quarantined, or a late vote released it.", alarms=[Alarm("error")], is_replayed=True),
        "request_released": Kind("a late vote released request {sequence} from quarantine", DITTO),
        "request_resolved": Kind("the command to {action} request {sequence} was ordered[, but refused: {objection}]",
            "A skip or retry was decided, or the cell skipped by itself."),
        "request_skipped": Kind("request {sequence} was skipped", DITTO, alarms=[Alarm("warning")]),
        "request_disputed": Kind(
            "results differ for request {sequence}[, {request}]: {case}[; {dissenters} dissented] (spare explain "
            "{sequence})",
            "Results differ under best-effort determinism.", fields="case", alarms=[Alarm("warning")]),
        "read_skipped": Kind(
            "an unordered read was outstanding when the domains of all servers stopped, and was skipped",
            "An unordered read was outstanding when the domains of all servers stopped.",
            alarms=[Alarm("warning", "request_skipped")]),
        "read_disputed": Kind(
            "the replies of {domains} to a read differed, but not to its repetition as request {sequence}",
            "Replies to a read differed, but not when it was repeated; its voters are replaced."),
        "domain_rewound": Kind("{domain} undid the requests after {cursor}",
            "A domain undid requests, because its result was not the agreed one.", severity="debug"),
    },
    "Snapshots, repairs and recoveries": {
        "repair_began": Kind("replacement {domain} is booting", "A repair started, is retried, or finished."),
        "repair_retried": Kind("attempt {attempt} to repair {domain} failed: {reason}",
            DITTO, severity="warning", alarms=[Alarm("error", "repair_failing", when=_is_repeated)]),
        "repaired": Kind("replacement {domain} has loaded the agreed state", DITTO, severity="debug"),
        "repair_ordered": Kind("a repair takes its snapshot at position {point}",
            "The position of a snapshot was agreed.", fields="point", severity="debug"),
        "recovery_ordered": Kind("a recovery takes its snapshot at position {point}", DITTO, severity="debug"),
        "checkpoint_ordered": Kind("a checkpoint compares the state at position {point}", DITTO, severity="debug"),
        "export_ordered": Kind("an export takes its snapshot at position {point}", DITTO, severity="debug"),
        "scrub_ordered": Kind("a scrub compares the state at position {point}", DITTO, severity="debug"),
        "state_given": Kind("{domain} sent its snapshot at position {point}",
            "A donor sent its snapshot, or stopped to handle a fault.", severity="debug"),
        "state_cancelled": Kind("{domain} stopped sending its snapshot, to handle a fault", DITTO),
        "images_differ": Kind("the images differ at position {sequence} ({subject}): {votes}",
            "One image stands against another, so no domain is blamed.", fields="sequence subject votes",
            alarms=[Alarm("error")]),
        "repair_state_agreed": Kind("enough snapshots at position {point} are equal, so {domain} can load one",
            "Enough snapshots are equal, or too many differ.", severity="debug"),
        "state_vote_exceeded": Kind("too many snapshots at position {point} differ[: those of {domains}]",
            DITTO, alarms=[Alarm("error")]),
        "filling_began": Kind("{domain} began to load the snapshot at position {point}",
            "A fresh domain received its first or last snapshot part.", severity="debug"),
        "state_handed_over": Kind("{domain} received the last part of the snapshot at position {point}",
            DITTO, severity="debug"),
        "updates_spooled": Kind("updates that wait for a snapshot transfer now go to disk",
            "Updates that wait for a snapshot transfer begin to go to disk.", fields="updates", severity="debug"),
        "state_part_lost": Kind("a part of the snapshot of {domain} could not be stored: {reason}",
            "A snapshot part could not be stored, or was corrupted on disk.", severity="warning"),
        "state_part_damaged": Kind("part {part} of a snapshot[ of {domain}][ from server {server}] is damaged",
            DITTO, alarms=[Alarm("warning")]),
        "recovery_began": Kind("{recovery} recovery {number} started", "A proactive recovery started, or was refused."),
        "recovery_refused": Kind("a recovery was refused", DITTO, severity="warning", is_replayed=True),
        "next_booting": Kind("replacement {domain} is booting for the next recovery",
            "A recovery's fresh domain boots, or has loaded the snapshot.", severity="debug"),
        "next_filled": Kind("replacement {domain} has loaded the agreed state", DITTO, severity="debug"),
        "recovery_complete": Kind("{recovery} recovery {number} finished",
            "A recovery finished on all servers, or only on some."),
        "recovery_incomplete": Kind("{recovery} recovery {number} ended early[ on {given_up}]",
            DITTO, alarms=[Alarm("warning")], is_replayed=True),
        "host_recovery_overdue": Kind(OWN_TEXT,
            "A host has not been reinstalled for two intervals.", fields="age_s", alarms=[Alarm("warning")]),
        "checkpoint_complete": Kind("checkpoint at position {point} finished",
            "`spare checkpoint` has compared the domains' states.", fields="digests"),
        "scrub_began": Kind("a scrub began", "This server's scrub has begun, finished, or failed."),
        "scrub_complete": Kind("the scrub finished after {seconds} s[; {not_covered}]", DITTO),
        "scrub_incomplete": Kind("the scrub is incomplete: {reason}", DITTO, alarms=[Alarm("warning")]),
        "scrub_file_failed": Kind("{reason}",
            "The times of the last scrub and recovery cannot be read or stored.", fields="reason", severity="warning"),
        "replica_damaged": Kind("{domain} needs replacing: {reason}",
            "A replica's disk is damaged, or its state was outvoted.", fields="reason", alarms=[Alarm("error")]),
        "replicas_split": Kind("the states at position {point} differ, and none has won the vote: {groups}",
            "The replicas' states differ, and none has won the vote.", fields="groups", alarms=[Alarm("error")]),
        "export_retried": Kind("the export is retried: {reason}",
            "Writing a state file is retried, finished, or failed.", severity="warning"),
        "state_exported": Kind("the state was exported[ to {file}]", DITTO),
        "export_failed": Kind("the export to {file} failed: {reason}", DITTO, severity="warning"),
        "standby_degraded": Kind("{reason}",
            "A domain or server of a standby in the default mode cannot apply updates.", alarms=[Alarm("warning")]),
        "applier_promoted": Kind("this server of the standby is promoted, and starts its manager",
            "A server of such a standby starts its manager with these disks.", fields="domains"),
        "state_imported": Kind("{domain} has loaded the state from {file}",
            "A domain of a new cell has loaded the state file.", fields="digest"),
    },
    "Execution with pbft and rebft": {
        "view_began": Kind("view {view} began; the leader is s{leader}",
            "Another server leads, or another membership applies."),
        "epoch_began": Kind("epoch {epoch} began with the servers {servers}; f = {f}", DITTO),
        "passive_set_changed": Kind("passive servers from slot {slot} on: {passive}",
            "Other servers are passive from now on, or none is.", fields="passive"),
        "stepped_in": Kind("this server steps in for the servers {servers} at request {sequence}: {reason}",
            "With selective execution, a server takes on the requests of others.", fields="servers reason",
            severity="warning"),
        "attestation_stopped": Kind("this server casts only plain votes, because {reason}",
            "With `minbft` and `reminbft`, this server cannot use its TPM and casts plain votes, or uses it again.",
            fields="reason", severity="warning"),
        "attestation_resumed": Kind("this server attests its votes again", DITTO),
        "server_misbehaved": Kind("server {server} misbehaved: {reason}",
            "A server sent what no correct server sends.", fields="server reason", severity="warning"),
        "server_equivocated": Kind("server {server} has signed conflicting votes on slot {slot}",
            "A server signed two conflicting votes.", fields="server votes", alarms=[Alarm("error")]),
        "results_contradicted": Kind(
            "the results of {domain} for slot {slot} differ from those of the servers {servers}",
            "`f+1` servers contradict this one, or no `f+1` agree.", fields="slot",
            alarms=[Alarm("warning", "request_disputed")]),
        "results_diverged": Kind("too few servers agree on the results for slot {slot}",
            DITTO, alarms=[Alarm("error", "vote_exceeded")]),
        "early_reply_differed": Kind("the early reply of {domain} to request {sequence} differs from its final one",
            "A domain's early and final replies to a request differ.", fields="domain sequence",
            alarms=[Alarm("warning", "request_disputed")]),
        "read_outvoted": Kind(
            "the client {client} reports that other servers contradict the reply of {domain} to a read",
            "A client reports that `f+1` servers contradict a reply to a read.", fields="domain client",
            alarms=[Alarm("warning", "request_disputed")]),
        "slots_skipped": Kind("no server supplies the slots {first} to {last}, so this server needs a state transfer",
            "No server supplies the slots that this one lacks; it needs a state transfer.", severity="warning"),
        "replacement_began": Kind("a new domain is being prepared: {reason}",
            "The replacement of a server's domain started, is retried, was abandoned, or finished.", fields="reason"),
        "replacement_retried": Kind("the replacement of the domain is retried: {reason}",
            DITTO, severity="warning", alarms=[Alarm("error", "repair_failing", when=_is_repeated)]),
        "replacement_failed": Kind("the replacement of the domain was abandoned: {reason}",
            DITTO, alarms=[Alarm("warning", "recovery_incomplete")]),
        "domain_replaced": Kind("{domain} has loaded the state after slot {slot}, and serves", DITTO),
    },
    "Images": {
        "roll_out_began": Kind("roll-out {number} started[ for {images}]", "A roll-out started, or was refused."),
        "roll_out_refused": Kind("a roll-out was refused: {reason}", DITTO, severity="warning", is_replayed=True),
        "roll_out_step_began": Kind("roll-out: a domain on {image} is booting",
            "The replacement of a domain started, finished, or failed."),
        "roll_out_step_complete": Kind("roll-out: a domain on {image} is now {place}", DITTO),
        "roll_out_step_failed": Kind("roll-out: a domain on {image} failed[ on {given_up}]",
            DITTO, severity="warning", is_replayed=True),
        "image_proved": Kind("{domain} has proved {image} in {votes:vote}",
            "A new image has produced `proving_votes` stable votes."),
        "image_settled": Kind("server {server} boots {image}", "A server's fresh domains boot this image from now on."),
        "roll_out_halted": Kind("roll-out {number} was halted, and is being rolled back: {reason}",
            "The return to the previous image started, or finished.", alarms=[Alarm("warning")], is_replayed=True),
        "rolled_back": Kind("roll-out {number} was rolled back", DITTO, severity="warning", is_replayed=True),
        "roll_out_complete": Kind("roll-out {number} is complete",
            "A roll-out finished on all servers, or only on some."),
        "roll_out_incomplete": Kind("roll-out {number} is incomplete[ on {left_out}]",
            DITTO, alarms=[Alarm("warning")], is_replayed=True),
        "state_format_raised": Kind("snapshots use format {state_format} from now on",
            "Snapshots use a newer format from now on."),
    },
    "Clients and operators": {
        "intake_open": Kind("accepting clients at {address}",
            "A client port is open.", fields="address", severity="debug"),
        "intake_paused": Kind("requests are paused", "`spare service upgrade` paused or resumed requests."),
        "intake_resumed": Kind("requests are accepted again", DITTO),
        "client_rejected": Kind("a client was rejected: {reason}",
            "A client sent an invalid request or exceeded a limit.", fields="reason"),
        "proxy_untrusted": Kind(
            "the proxy at {address} is not in trusted_proxies, so its clients' addresses are ignored",
            "A remote framed client is not in `trusted_proxies`.", severity="warning"),
        "site_certificate_loaded": Kind("loaded a new HTTPS certificate",
            "A new HTTPS certificate was loaded, or cannot be used."),
        "site_certificate_refused": Kind("the new HTTPS certificate cannot be used: {reason}",
            DITTO, alarms=[Alarm("warning")]),
        "service_command": Kind("the management command {name} was ordered",
            "A management command was ordered, or a job failed."),
        "periodic_job_failed": Kind("the periodic job {job} failed: {reason}", DITTO, severity="warning"),
        "control_garbage": Kind("the control socket received invalid input: {reason}",
            "The control socket got invalid input or an unknown method, is full, or failed.", severity="warning"),
        "control_refused": Kind("the control socket refused the call {method}: {reason}", DITTO, severity="warning"),
        "control_full": Kind("the control socket is full, with {connections:connection}", DITTO, severity="warning"),
        "control_handler_failed": Kind("the call {method} on the control socket failed: {error}",
            DITTO, severity="warning"),
        "admin_refused": Kind("the administration port refused a connection: {reason}",
            "The port at `admin_address` is full, or failed.", severity="warning"),
        "admin_failed": Kind("the administration port failed: {reason}", DITTO, severity="warning"),
        "alarm_failed": Kind("the alarm command failed for the alarm {alarm}: {reason}",
            "The alarm command failed.", fields="alarm reason", severity="warning"),
        "events_suppressed": Kind("the rate limit dropped {count:event} of the kind {of_kind}",
            "Events were dropped, because too many of one kind occurred.", fields="of_kind count", severity="warning"),
    },
    "Mail, outside calls and jobs": {
        "unlisted_call": Kind("no rule allows the service's call to {call}[; this one would: {rule}]",
            "The service made a call that no rule allows; it failed.", fields="domain call rule",
            alarms=[Alarm("warning")]),
        "effect_abandoned": Kind("a request was interrupted, and its call {call} may have been made",
            "A request was interrupted during a call that may have been made.", fields="domain call",
            alarms=[Alarm("error")]),
        "mail_failed": Kind("a mail or webhook has failed[: {reason}] (spare outbox)",
            "A mail or webhook has failed for good, and stays in the outbox.", fields="domain failed reason",
            alarms=[Alarm("warning")]),
        "outbox_full": Kind("the outbox is full, and has refused {reason} (spare outbox)",
            "The outbox has refused a mail or webhook.", fields="domain reason", alarms=[Alarm("warning")]),
        "job_dead": Kind("a job was moved to the dead list: {reason}",
            "A job that kept failing was moved to the dead list.", fields="domain reason", alarms=[Alarm("warning")]),
    },
    "Host and storage": {
        "acceleration_chosen": Kind("virtual machines run with {acceleration}[: {reason}]",
            "KVM or emulation was chosen.", fields="is_fallback"),
        "host_warning": Kind("[{domain}: ]{reason}",
            "QEMU is unconfined, CPU weights cannot be set, or a full disk paused a VM.", severity="warning"),
        "host_overloaded": Kind("the host is overloaded, with a load of {load_per_cpu} per processor",
            "The load per processor reached 3, or fell below 2.", severity="warning"),
        "host_load_normal": Kind("the host's load is normal again", DITTO),
        "connection_failed": Kind("a connection failed: {reason}",
            "An operation failed and is retried.", fields="reason", severity="warning"),
        "loop_warning": Kind("an operation failed: {reason}", DITTO, severity="warning"),
        "hypervisor_failed": Kind("the hypervisor failed: {reason}", DITTO, alarms=[Alarm("warning")]),
        "leftover_destroyed": Kind("destroyed {domain}, which an earlier server process left behind",
            "A domain left by an earlier server process was destroyed.", severity="warning"),
        "destroy_failed": Kind("{domain} could not be destroyed: {reason}",
            "A domain or its disk could not be removed.", severity="warning"),
        "disk_left": Kind("a disk[ of {domain}] could not be removed: {reason}", DITTO, severity="warning"),
        "set_aside": Kind("set aside {path}[: {reason}]",
            "An old disk or log is kept unused, or was deleted.", fields="path"),
        "set_aside_deleted": Kind("deleted the set-aside {path}", DITTO, severity="debug"),
        "set_aside_full": Kind("set-aside files occupy {bytes:byte}, more than their limit of {limit}",
            "Old disks and logs that are kept exceed `set_aside_bytes_max`.", alarms=[Alarm("warning")]),
        "standby_lags": Kind(OWN_TEXT,
            "The standby does not keep up, or does so again.", fields="standby", alarms=[Alarm("warning")]),
        "standby_follows": Kind(OWN_TEXT, DITTO),
        "follower_silent": Kind(OWN_TEXT,
            "The follower has not reported for `lag_alarm_s`.", fields="standby", alarms=[Alarm("warning")]),
        "standby_refused": Kind(OWN_TEXT,
            "The follower has found a gap, another history or another service.", fields="standby",
            alarms=[Alarm("error")]),
        "storage_failed": Kind("the agreement log failed: {reason}",
            "The agreement log failed; the process exits.", alarms=[Alarm("error")]),
        "audit_failed": Kind("the audit log cannot be written[: {reason}]",
            "The audit log or the event file cannot be written.", alarms=[Alarm("error")]),
        "event_file_failed": Kind(OWN_TEXT, DITTO, alarms=[Alarm("warning")]),
        "recording_began": Kind("recording requests in {path}", "A recording of requests began, is full, or failed."),
        "recording_full": Kind("the recording is full, and ends at request {sequence}", DITTO, severity="warning"),
        "recording_failed": Kind("the recording in {path} failed: {reason}", DITTO, alarms=[Alarm("warning")]),
        "clock_wrong": Kind(OWN_TEXT,
            "A clock is wrong, or none is any more.", fields="condition clock_of", alarms=[Alarm("warning")]),
        "clock_right": Kind(OWN_TEXT, DITTO),
        "service_time_released": Kind("the service's time follows the clocks again; it was set back by {set_back_s} s",
            "The service's time was ahead, and follows the clocks again.", fields="set_back_s"),
        "limit_reached": Kind("a limit was reached: {detail}",
            "A queue, buffer or size limit was reached.", fields="limit detail", alarms=[Alarm("warning")]),
        "clock_stepped": Kind("injected fault: the clock was stepped", "A test injected a fault."),
        "domain_struck": Kind("injected fault in {domain}: {how}", DITTO),
        "boot_image_changed": Kind("injected fault: new domains boot {image}", DITTO),
        "drill_began": Kind(OWN_TEXT,
            "A drill started, caused its fault, or ended. Events that it causes also have the field `drill`."),
        "drill_injected": Kind(OWN_TEXT, DITTO, severity="debug"),
        "drill_ended": Kind(OWN_TEXT, DITTO),
    },
}  # fmt: skip
"""The kinds by topic and name."""

KINDS: Mapping[str, Kind] = {name: kind for kinds in CATALOG.values() for name, kind in kinds.items()}
EVENT_KINDS = frozenset(KINDS)
