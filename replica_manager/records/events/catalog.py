"""The meaning of every event kind. docs/reference/events.md is generated from this table.

It is documentation only: servers and witnesses do not import it.
"""

from collections.abc import Mapping
from typing import NamedTuple


class Entry(NamedTuple):
    """One event kind, or several that one sentence describes in the same order."""

    kinds: str
    """Separated by spaces."""
    meaning: str
    fields: str = ""
    """Notable keys of the event's `data`, separated by spaces."""


CATALOG: Mapping[str, tuple[Entry, ...]] = {
    "Processes": (
        Entry("manager_started manager_stopping", "A server started, or is stopping."),
        Entry("witness_started witness_stopping", "A witness started, or is stopping."),
        Entry("keeper_started keeper_stopping", "The supervisor started, or is stopping."),
        Entry("member_ended member_keeps_ending", "A supervised member exited, or keeps exiting."),
        Entry("member_started member_start_failed", "The supervisor restarted a member, or could not."),
        Entry("state_changed", "The server's health, such as serving or degraded, changed.", "state conditions"),
        Entry("degraded", "The cell tolerates fewer faults than configured."),
        Entry("below_threshold", "No request is answered, because too few domains can vote."),
        Entry("not_serving", "No request is answered, although enough domains can vote."),
        Entry("settings_reloaded", "A member has applied the cell file while it runs.", "settings"),
        Entry("reload_refused", "The cell file is invalid or needs a restart; the former settings stay.", "reason"),
        Entry("internal_error", "An invariant is broken; the process exits."),
        Entry("member_replaced", "This member's key is revoked; the process exits.", "hint"),
        Entry("program_too_old", "This release is too old for the cell; the process exits."),
    ),
    "Members": (
        Entry("standing_changed", "A server began to serve, to restart or to join.", "standing"),
        Entry("leaving removed rejoining", "This server is leaving, was removed, or rejoins."),
        Entry(
            "maintenance_began maintenance_ended maintenance_overdue",
            "A member announced a planned stop, is back, or is not back in time. Events that are an expected part of "
            "its absence have the field `planned`, and raise no alarm.",
            "member",
        ),
        Entry("server_leaves", "A server leaves because none of its domains can vote."),
        Entry("memory_lost", "A member started without a complete log.", "reason"),
        Entry("domain_resumed", "A domain has caught up from a former domain's disk.", "domain former cursor updates"),
        Entry("resume_failed", "A former domain's disk is unusable, so a snapshot is loaded.", "domain former reason"),
        Entry("backlog_dropped", "The updates that absent servers have missed are no longer kept.", "servers reason"),
        Entry("learner_gave_up", "A joining server starts over.", "reason"),
        Entry("server_suspected server_restarted server_lags", "A server is silent, restarted, or is far behind."),
        Entry("leader_changed", "The leader changed.", "leader"),
        Entry(
            "configuration_changed membership_changed",
            "The Paxos members or the cell's servers changed. If a server reads this or another agreed change again "
            "after a restart, the event has the field `replayed`, and raises no alarm.",
        ),
        Entry("change_refused", "A membership change was refused as impossible or outdated.", "reason"),
        Entry("witness_used", "Witnesses vote in place of a silent server."),
        Entry("snapshot_installed", "A lagging server received the cell state instead of entries."),
        Entry("fencing_began fenced fencing_failed", "Fencing started, succeeded, or failed.", "suspect"),
        Entry("cell_reboots", "The servers restart to boot stopped domains."),
        Entry("restart_began cell_restarted", "A restart of the whole cell began, or finished."),
        Entry("recovery_needed", "Too many members have lost their logs for the cell to continue.", "reason hint"),
        Entry("version_raised", "The cell switched to a newer protocol.", "version"),
        Entry("peer_up peer_down", "A link to a member opened, or closed.", "member"),
        Entry("peer_refused peer_unreachable", "A link was refused, or could not be opened."),
        Entry("peer_moved", "A member announced a new address.", "member address"),
        Entry("processors_differ", "The domains of another server see another kind of processor.", "member features"),
        Entry("link_unproven", "A server or client has no key of this epoch, so it is ignored.", "name address"),
        Entry("link_shut_out", "A server or client broke the protocol, and is refused for a while.", "name pause_s"),
        Entry("signing_key_created signing_key_erased", "A server made a key, or erased a replaced one.", "key"),
        Entry("signing_key_left", "A replaced key could not be erased.", "key reason"),
        Entry(
            "settings_differ", "The cell file differs from the agreed membership, which takes precedence.", "settings"
        ),
        Entry("queue_overflowed resync_needed", "Messages to a slow member were dropped, or are sent again."),
        Entry("certificate_expires", "A certificate expires within three weeks."),
        Entry("key_revoked", "An operator's or member's key was revoked."),
        Entry("management_unavailable", "Remote commands cannot reach this member; it keeps serving."),
        Entry("certificates_renewed renewal_failed", "The supervisor renewed certificates, or could not."),
    ),
    "Domains and votes": (
        Entry(
            "machine_saved machine_restored",
            "A booted machine was saved, or a fresh domain was restored from it.",
            "domain image",
        ),
        Entry(
            "saved_machine_refused",
            "A saved machine is damaged or does not run. A new one is booted.",
            "domain image reason",
        ),
        Entry(
            "machine_not_saved", "A machine could not be saved or copied, so the domain boots.", "domain image reason"
        ),
        Entry("domain_booted domain_ready domain_gone", "A domain booted, responded, or stopped.", "domain"),
        Entry("memory_released memory_kept", "A passive replica gave memory back, or the host refused.", "domain"),
        Entry("update_not_applied", "A domain could not apply an agreed update or load a snapshot.", "domain reason"),
        Entry("unreplicated_file", "A request left a file in a container outside its stores.", "domain path"),
        Entry("store_filling", "The record store has used most of its quota.", "domain used_bytes quota_bytes"),
        Entry("store_full", "The record store refuses writes.", "domain used_bytes quota_bytes"),
        Entry("stray_change", "The service changed data outside a request; that was undone.", "domain reason"),
        Entry("unsaved_work", "A process still owed a write when SPARE discarded it.", "domain reason"),
        Entry("daemon_failing", "A background process of the service keeps failing or differing.", "domain reason"),
        Entry("background_skipped", "Background work of the service could not run.", "domain reason"),
        Entry("losses_acknowledged", "The operator has acknowledged that writes may be lost."),
        Entry("warm_up_failed", "A warm-up request failed on a domain that had loaded the state.", "domain reason"),
        Entry("domain_suspected", "The servers agree that a domain is late or gone.", "reason"),
        Entry("domain_misbehaved", "A domain violated the wrapper protocol.", "reason"),
        Entry("role_planned role_changed", "A change of a domain's role was proposed, or agreed."),
        Entry("refreshed", "The passive replica applied a batch of updates."),
        Entry(
            "vote_contradicts vote_diverged vote_exceeded",
            "A vote contradicts the stable result, the votes on a request differ, or too many of them differ.",
        ),
        Entry("stall_began stall_ended", "A request lacks equal votes, or became stable.", "sequence"),
        Entry("vote_stalled round_opened", "A server asked for more voters, or the cell agreed to it."),
        Entry(
            "sleeper_alerted sleeper_awake offer_ordered caught_up stalled_voted",
            "A passive replica is needed, resumed, was offered as a voter, caught up, or voted.",
        ),
        Entry("request_held request_released", "A request was quarantined, or a late vote released it."),
        Entry("request_resolved request_skipped", "A skip or retry was decided, or the cell skipped by itself."),
        Entry("request_disputed", "Results differ under best-effort determinism.", "case"),
        Entry("read_skipped", "An unordered read was outstanding when the domains of all servers stopped."),
        Entry("read_disputed", "Replies to a read differed, but not when it was repeated; its voters are replaced."),
        Entry("domain_rewound", "A domain undid requests, because its result was not the agreed one."),
    ),
    "Snapshots, repairs and recoveries": (
        Entry("repair_began repair_retried repaired", "A repair started, is retried, or finished."),
        Entry(
            "repair_ordered recovery_ordered checkpoint_ordered export_ordered scrub_ordered",
            "The position of a snapshot was agreed.",
            "point",
        ),
        Entry("state_given state_cancelled", "A donor sent its snapshot, or stopped to handle a fault."),
        Entry("images_differ", "One image stands against another, so no domain is blamed.", "sequence subject votes"),
        Entry("repair_state_agreed state_vote_exceeded", "Enough snapshots are equal, or too many differ."),
        Entry("filling_began state_handed_over", "A fresh domain received its first or last snapshot part."),
        Entry("updates_spooled", "Updates that wait for a snapshot transfer begin to go to disk.", "updates"),
        Entry("state_part_lost state_part_damaged", "A snapshot part could not be stored, or was corrupted on disk."),
        Entry("recovery_began recovery_refused", "A proactive recovery started, or was refused."),
        Entry("next_booting next_filled", "A recovery's fresh domain boots, or has loaded the snapshot."),
        Entry("recovery_complete recovery_incomplete", "A recovery finished on all servers, or only on some."),
        Entry("host_recovery_overdue", "A host has not been reinstalled for two intervals.", "age_s"),
        Entry("checkpoint_complete", "`spare checkpoint` has compared the domains' states.", "digests"),
        Entry("scrub_began scrub_complete scrub_incomplete", "This server's scrub has begun, finished, or failed."),
        Entry("scrub_file_failed", "The times of the last scrub and recovery cannot be read or stored.", "reason"),
        Entry("replica_damaged", "A replica's disk is damaged, or its state was outvoted.", "reason"),
        Entry("replicas_split", "The replicas' states differ, and none has won the vote.", "groups"),
        Entry("export_retried state_exported export_failed", "Writing a state file is retried, finished, or failed."),
        Entry("standby_degraded", "A domain or server of a standby in the default mode cannot apply updates."),
        Entry("applier_promoted", "A server of such a standby starts its manager with these disks.", "domains"),
        Entry("state_imported", "A domain of a new cell has loaded the state file.", "digest"),
    ),
    "Execution with pbft and rebft": (
        Entry("view_began epoch_began", "Another server leads, or another membership applies."),
        Entry("passive_set_changed", "Other servers are passive from now on, or none is.", "passive"),
        Entry("stepped_in", "With selective execution, a server takes on the requests of others.", "servers reason"),
        Entry(
            "attestation_stopped attestation_resumed",
            "With `minbft` and `reminbft`, this server cannot use its TPM and casts plain votes, or uses it again.",
            "reason",
        ),
        Entry("server_misbehaved", "A server sent what no correct server sends.", "server reason"),
        Entry("server_equivocated", "A server signed two conflicting votes.", "server votes"),
        Entry("results_contradicted results_diverged", "`f+1` servers contradict this one, or no `f+1` agree.", "slot"),
        Entry("early_reply_differed", "A domain's early and final replies to a request differ.", "domain sequence"),
        Entry("read_outvoted", "A client reports that `f+1` servers contradict a reply to a read.", "domain client"),
        Entry("slots_skipped", "No server supplies the slots that this one lacks; it needs a state transfer."),
        Entry(
            "replacement_began replacement_retried replacement_failed domain_replaced",
            "The replacement of a server's domain started, is retried, was abandoned, or finished.",
            "reason",
        ),
    ),
    "Images": (
        Entry("roll_out_began roll_out_refused", "A roll-out started, or was refused."),
        Entry(
            "roll_out_step_began roll_out_step_complete roll_out_step_failed",
            "The replacement of a domain started, finished, or failed.",
        ),
        Entry("image_proved", "A new image has produced `proving_votes` stable votes."),
        Entry("image_settled", "A server's fresh domains boot this image from now on."),
        Entry("roll_out_halted rolled_back", "The return to the previous image started, or finished."),
        Entry("roll_out_complete roll_out_incomplete", "A roll-out finished on all servers, or only on some."),
        Entry("state_format_raised", "Snapshots use a newer format from now on."),
    ),
    "Clients and operators": (
        Entry("intake_open", "A client port is open.", "address"),
        Entry("intake_paused intake_resumed", "`spare service upgrade` paused or resumed requests."),
        Entry("client_rejected", "A client sent an invalid request or exceeded a limit.", "reason"),
        Entry("proxy_untrusted", "A remote framed client is not in `trusted_proxies`."),
        Entry(
            "site_certificate_loaded site_certificate_refused", "A new HTTPS certificate was loaded, or cannot be used."
        ),
        Entry("service_command periodic_job_failed", "A management command was ordered, or a job failed."),
        Entry(
            "control_garbage control_refused control_full control_handler_failed",
            "The control socket got invalid input or an unknown method, is full, or failed.",
        ),
        Entry("admin_refused admin_failed", "The port at `admin_address` is full, or failed."),
        Entry("alarm_failed", "The alarm command failed.", "alarm reason"),
        Entry("events_suppressed", "Events were dropped, because too many of one kind occurred.", "of_kind count"),
    ),
    "Mail, outside calls and jobs": (
        Entry("unlisted_call", "The service made a call that no rule allows; it failed.", "domain call rule"),
        Entry("effect_abandoned", "A request was interrupted during a call that may have been made.", "domain call"),
        Entry("mail_failed", "A mail or webhook has failed for good, and stays in the outbox.", "domain failed reason"),
        Entry("outbox_full", "The outbox has refused a mail or webhook.", "domain reason"),
        Entry("job_dead", "A job that kept failing was moved to the dead list.", "domain reason"),
    ),
    "Host and storage": (
        Entry("acceleration_chosen", "KVM or emulation was chosen.", "is_fallback"),
        Entry("host_warning", "QEMU is unconfined, CPU weights cannot be set, or a full disk paused a VM."),
        Entry("host_overloaded host_load_normal", "The load per processor reached 3, or fell below 2."),
        Entry("connection_failed loop_warning hypervisor_failed", "An operation failed and is retried.", "reason"),
        Entry("leftover_destroyed", "A domain left by an earlier server process was destroyed."),
        Entry("destroy_failed disk_left", "A domain or its disk could not be removed."),
        Entry("set_aside set_aside_deleted", "An old disk or log is kept unused, or was deleted.", "path"),
        Entry("set_aside_full", "Old disks and logs that are kept exceed `set_aside_bytes_max`."),
        Entry("standby_lags standby_follows", "The standby does not keep up, or does so again.", "standby"),
        Entry("follower_silent", "The follower has not reported for `lag_alarm_s`.", "standby"),
        Entry("standby_refused", "The follower has found a gap, another history or another service.", "standby"),
        Entry("storage_failed", "The agreement log failed; the process exits."),
        Entry("audit_failed event_file_failed", "The audit log or the event file cannot be written."),
        Entry("recording_began recording_full recording_failed", "A recording of requests began, is full, or failed."),
        Entry("clock_wrong clock_right", "A clock is wrong, or none is any more.", "condition clock_of"),
        Entry("service_time_released", "The service's time was ahead, and follows the clocks again.", "set_back_s"),
        Entry("limit_reached", "A queue, buffer or size limit was reached.", "limit detail"),
        Entry("clock_stepped domain_struck boot_image_changed", "A test injected a fault."),
        Entry(
            "drill_began drill_injected drill_ended",
            "A drill started, caused its fault, or ended. Events that it causes also have the field `drill`.",
        ),
    ),
}
"""The entries by topic."""

EVENT_KINDS = frozenset(kind for entries in CATALOG.values() for entry in entries for kind in entry.kinds.split())
