"""Builds the status of one server from its core, as plain values. Pure.

The keys and the enumerated values are part of the JSON of `spare status -o json` and `spare explain -o json`.
"""

from collections.abc import Callable, Mapping
from typing import Any

from replica_manager.core.cell.recoveries import Recovery, Renewal
from replica_manager.core.cell.rollouts import RollOut
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.manager import ManagerCore
from replica_manager.core.voting.split_votes import VOID, is_disputed
from replica_manager.core.voting.voter import Contradiction
from replica_manager.hypervisor.interface import DomainObservation
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import DomainRecord, Role

COMING_BACK = (MemberState.RETURNING, MemberState.RESTARTING)


def cell_report(core: ManagerCore) -> dict[str, Any]:
    """Return membership, thresholds and positions."""
    cell, status = core.cell, core.status()
    return {
        "mode": cell.mode.name,
        "f": cell.f,
        "f_prime": cell.f_prime,
        "threshold": cell.threshold,
        "delivered": cell.sequence,
        "stable": status.stable,
        "stable_all": cell.stable_all,
        "servers": [
            {"server": server, "live": member.is_live, "stable": member.stable, "durable": member.durable}
            for server, member in sorted(cell.members.items())
        ],
        "buffer": {
            "updates": status.buffered_updates,
            "bytes": status.buffered_bytes,
            "disk_bytes": status.buffered_disk_bytes,
        },
        "clients": len(cell.clients),
        "standing": core.member_state.value,
        "waits_for": status.awaited_servers if core.member_state in COMING_BACK else [],
        "suspected": _reasons(core, lambda record: record.suspicion if record.role is not Role.RETIRED else ""),
        "convicted": _reasons(core, lambda record: record.reason if record.reason.startswith("convicted") else ""),
        "repair": repair_report(core),
        "snapshot_for": cell.state_point.kind if cell.state_point else None,
        "recovery": recovery_report(core),
        "last_recovery": status.last_recovery,
        "recoveries": {"begun": cell.recoveries.begun_count, "incomplete_in_a_row": cell.recoveries.debt},
        "images": {str(server): image for server, image in sorted(cell.roll_outs.settled.items())},
        "state_format": cell.roll_outs.state_format,
        "roll_out": roll_out_report(core),
        "roll_outs": [_roll_out_row(one) for one in cell.roll_outs.ended],
        "rolling": _rolling(core),
        "stuck_request": stuck_request(core),
        "open_requests": status.open_count,
        "reads": {
            "answered": status.reads_answered,
            "ordered": status.reads_ordered,
            "detached": sum(len(feed.detached) for feed in core.feeds.values()),
            "executing": sum(
                len(feed.reading) + sum(len(one.reads.payloads) for one in feed.reads) for feed in core.feeds.values()
            ),
        },
    }


def _reasons(core: ManagerCore, reason_of: Callable[[DomainRecord], str]) -> list[dict[str, Any]]:
    found = [(domain, reason_of(record)) for domain, record in sorted(core.cell.domains.items())]
    return [{"domain": domain, "reason": reason} for domain, reason in found if reason]


def repair_report(core: ManagerCore) -> dict[str, Any] | None:
    """Return the progress of the repair on this server; None if there is none."""
    fresh, filling = core.fresh_domain, core.filling
    if fresh is None:
        return None
    report: dict[str, Any] = {"domain": fresh, "step": "boots", "parts": None, "parts_total": None}
    if filling is not None:
        report["step"] = "takes its state"
        report["parts"], report["parts_total"] = filling.progress
    elif core.former_of(fresh) is not None and core.feeds[fresh].is_linked:
        report["step"] = f"applies missed updates, at position {core.feeds[fresh].confirmed}"
    elif fresh in core.feeds and core.feeds[fresh].power is not Power.STARTING:
        report["step"] = "waits for agreed state"
    return report


def roll_out_report(core: ManagerCore) -> dict[str, Any] | None:
    """Return the progress of the current image roll-out; None if there is none."""
    current, status = core.cell.roll_outs.current, core.status()
    if current is None:
        return None
    return {
        **_roll_out_row(current),
        "outcome": "goes back" if current.halted else "under way",
        "step": status.roll_out_step,
        "votes": status.proof_votes,
        "votes_wanted": core.settings.recovery.proving_votes,
    }


def _roll_out_row(one: RollOut) -> dict[str, Any]:
    return {
        "number": one.number,
        "began_at": one.began_at,
        "ended_at": one.ended_at or None,
        "images": {str(server): image for server, image in sorted(one.targets.items())},
        "former": {str(server): image for server, image in sorted(one.former.items())},
        "proved": list(one.proved),
        "halted": one.halted,
        "left_out": {str(server): reason for server, reason in sorted(one.left_out.items())},
        "outcome": one.outcome,
    }


def _rolling(core: ManagerCore) -> dict[str, int]:
    roll_outs = core.cell.roll_outs
    current = roll_outs.current
    return {
        "begun": roll_outs.begun_count,
        "under_way": int(current is not None),
        "goes_back": int(current is not None and bool(current.halted)),
    }


def recovery_report(core: ManagerCore) -> dict[str, Any] | None:
    """Return the progress of the current proactive recovery, by server; None if there is none."""
    current = core.cell.recoveries.current
    if current is None:
        return None
    steps = [
        {"server": one.server, "next": one.fresh or None, "step": _renewal_step(core, current, one)}
        for one in current.renewals
    ]
    return {
        "number": current.number,
        "kind": current.kind,
        "stage": current.stage,
        "point": current.point or None,
        "servers": steps,
        "renewed": list(current.renewed),
        "given_up": {str(server): reason for server, reason in current.given_up},
    }


def _renewal_step(core: ManagerCore, current: Recovery, renewal: Renewal) -> str:
    if renewal.is_leaving:
        return f"{renewal.successor} takes over from {renewal.old}"
    if renewal.is_filled:
        return "waits for its turn"
    filling = core.filling
    if filling is not None and filling.domain == renewal.fresh:
        done, total = filling.progress
        return f"takes its state, {done} of {total} parts"
    if renewal.fresh:
        return "waits for agreed state" if current.point else "is booted"
    return "boots" if current.turn == renewal.server else "waits to boot"


def stuck_request(core: ManagerCore) -> dict[str, Any] | None:
    """Return the oldest open request if it is held, contested or stalled, with its votes and the silent domains."""
    record = core.held_by_restart() or core.request(core.position.stable + 1)
    if record is None or not (record.is_held or record.is_contested or record.stalled_ms is not None):
        return None
    groups: dict[str, list[str]] = {}
    for domain, digest in sorted(record.votes.items()):
        if core.cell.is_counted(domain):
            groups.setdefault(digest.hex(), []).append(domain)
    silent = [one.domain for one in core.cell.domains_in(Role.ACTIVE) if one.domain not in record.votes]
    return {"sequence": record.sequence, "held": record.is_held, "votes": groups, "silent": silent}


def domain_reports(
    core: ManagerCore, observed: Mapping[DomainId, DomainObservation], suspended_s: Mapping[DomainId, float]
) -> list[dict[str, Any]]:
    """Return one row per domain of the cell. Rows of this server's domains also have local measurements."""
    rows = []
    for domain, record in sorted(core.cell.domains.items()):
        row: dict[str, Any] = {
            "domain": domain,
            "server": record.server,
            "role": _shown_role(record.role, core.feeds.get(domain)),
            "reason": record.reason,
            "image": record.image,
        }
        feed = core.feeds.get(domain)
        if feed is not None:
            row |= _local_row(feed, observed.get(domain), suspended_s.get(domain, 0.0))
            row["waiting_updates"] = core.waiting_updates(feed)
        rows.append(row)
    return rows


def _shown_role(role: Role, feed: Feed | None) -> str:
    return "starting" if feed is not None and feed.power is Power.STARTING else role.value


def _local_row(feed: Feed, seen: DomainObservation | None, suspended_s: float) -> dict[str, Any]:
    return {
        "cursor": feed.cursor,
        "confirmed": feed.confirmed,
        "power": feed.power.value,
        "hypervisor_state": None if seen is None else seen.state.value,
        "cpu_seconds": None if seen is None else round(seen.cpu_seconds, 3),
        "memory_bytes": None if seen is None else seen.memory_bytes,
        "written_bytes": None if seen is None else seen.written_bytes,
        "suspended_seconds": round(suspended_s, 3),
    }


def explanation(core: ManagerCore, sequence: int) -> dict[str, Any] | None:
    """Return the votes and the outcome for a sequence number; None if this server has no record of it."""
    record = core.explain(sequence)
    if record is None:
        return None
    if not isinstance(record, RequestRecord):
        return {"sequence": sequence, "kind": "command", "command": record, "votes": [], "outcome": "stable"}
    return {
        "sequence": sequence,
        "kind": "request",
        "client": record.client.hex(),
        "number": record.number,
        "timestamp_us": record.timestamp_us,
        "payload_bytes": record.payload_bytes,
        "outcome": outcome_of(core, record),
        "stable_digest": None if record.stable_digest is None else record.stable_digest.hex(),
        "votes": _votes(core, record),
        "contradictions": sorted(
            finding.domain
            for finding in core.findings.values()
            if isinstance(finding, Contradiction) and finding.sequence == sequence
        ),
    }


def has_lost_votes(core: ManagerCore, sequence: int) -> bool:
    """Return whether a request was decided before this server restarted or joined, so that it knows no vote on it."""
    record = core.explain(sequence)
    if not isinstance(record, RequestRecord) or record.stable_digest is not None or record.votes:
        return False
    return sequence <= core.status().stable


def outcome_of(core: ManagerCore, record: RequestRecord) -> str:
    """Return the state of the vote on a request, in one word."""
    if record.stable_digest == VOID:
        return "void"
    if record.stable_digest is not None:
        return "reply_disputed" if is_disputed(record.stable_digest) else "stable"
    kinds = {key[0] for key in core.findings if key[1] == record.sequence}
    for kind in ("exceeded", "diverged"):
        if kind in kinds:
            return kind
    return "open"


def _votes(core: ManagerCore, record: RequestRecord) -> list[dict[str, Any]]:
    rows = []
    for domain, cell_record in sorted(core.cell.domains.items()):
        digest = record.votes.get(domain)
        if digest is None and cell_record.role is not Role.ACTIVE:
            continue
        row: dict[str, Any] = {"domain": domain, "server": cell_record.server, "counted": cell_record.is_counted}
        row["digest"] = None if digest is None else digest.hex()
        row["verdict"] = _verdict(record, digest)
        value = None if digest is None else record.values.get(digest)
        if value is not None:
            row["reply_bytes"], row["update_bytes"] = len(value[0]), len(value[1])
        rows.append(row)
    return rows


def _verdict(record: RequestRecord, digest: bytes | None) -> str:
    if digest is None:
        return "waiting"
    if record.stable_digest is not None:
        return "agrees" if digest == record.stable_digest else "differs"
    return "agrees" if len(set(record.votes.values())) == 1 else "differs"
