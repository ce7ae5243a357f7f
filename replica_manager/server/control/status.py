"""Builds the status of one server from its core. No I/O.

The keys and the enumerated values are part of the JSON of `spare status -o json` and `spare explain -o json`.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.core.cell.recoveries import Recovery, Renewal
from replica_manager.core.cell.rollouts import RollOut
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.health.judgement import Facts
from replica_manager.core.manager import ManagerCore
from replica_manager.core.voting.split_votes import ABSTAINED, VOID, is_disputed
from replica_manager.core.voting.voter import Contradiction
from replica_manager.protocol import status as reported
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import DomainRecord, Role
from replica_manager.protocol.status import (
    Accusation,
    Buffer,
    Domain,
    EndedRecovery,
    Repair,
    Server,
    Status,
    StuckRequest,
)
from replica_manager.server.domains.local_domains import LocalDomains

COMING_BACK = (MemberState.RETURNING, MemberState.RESTARTING)


def cell_report(core: ManagerCore) -> Status:
    """Return membership, thresholds and positions."""
    cell, status = core.cell, core.status()
    return Status.of(
        mode=cell.mode.name,
        f=cell.f,
        f_prime=cell.f_prime,
        threshold=cell.threshold,
        keeps_server=core.keeps_server,
        delivered=cell.sequence,
        stable=status.stable,
        stable_all=cell.stable_all,
        servers=[
            Server(server, member.is_live, member.stable, member.durable)
            for server, member in sorted(cell.members.items())
        ],
        buffer=Buffer(status.buffered_updates, status.buffered_bytes, status.buffered_disk_bytes),
        clients=len(cell.clients),
        standing=core.member_state.value,
        waits_for=status.awaited_servers if core.member_state in COMING_BACK else [],
        suspected=_reasons(core, lambda record: record.suspicion if record.role is not Role.RETIRED else ""),
        convicted=_reasons(core, lambda record: record.reason if record.reason.startswith("convicted") else ""),
        repair=repair_report(core),
        snapshot_for=cell.state_point.kind if cell.state_point else None,
        recovery=recovery_report(core),
        last_recovery=None if status.last_recovery is None else EndedRecovery.parse(status.last_recovery),
        recoveries={"begun": cell.recoveries.begun_count, "incomplete_in_a_row": cell.recoveries.debt},
        images=_by_server(cell.roll_outs.settled),
        state_format=cell.roll_outs.state_format,
        roll_out=roll_out_report(core),
        roll_outs=[_roll_out_row(roll_out) for roll_out in cell.roll_outs.ended],
        rolling=_rolling(core),
        stuck_request=stuck_request(core),
        open_requests=status.open_count,
        reads={
            "answered": status.reads_answered,
            "ordered": status.reads_ordered,
            "detached": sum(len(feed.detached) for feed in core.feeds.values()),
            "executing": sum(
                len(feed.reading) + sum(len(read.reads.payloads) for read in feed.reads) for feed in core.feeds.values()
            ),
        },
    )


def absent_members(facts: Facts, others: Iterable[MemberId]) -> list[str]:
    """Return the members that no server hears, and those in maintenance."""
    heard = facts.unable.union(*(members for member, members in facts.hears.items() if member.is_server))
    return [str(member) for member in sorted(facts.maintenance | (set(others) - heard))]


def _by_server(texts: Mapping[Any, str]) -> dict[str, str]:
    return {str(server): text for server, text in sorted(texts.items())}


def _reasons(core: ManagerCore, reason_of: Callable[[DomainRecord], str]) -> list[Accusation]:
    found = [(domain, reason_of(record)) for domain, record in sorted(core.cell.domains.items())]
    return [Accusation(domain, reason) for domain, reason in found if reason]


def repair_report(core: ManagerCore) -> Repair | None:
    """Return the progress of the repair on this server; None if there is none."""
    fresh, filling = core.fresh_domain, core.filling
    if fresh is None:
        return None
    if filling is not None:
        return Repair(fresh, "takes its state", *filling.progress)
    if core.former_of(fresh) is not None and core.feeds[fresh].is_linked:
        return Repair(fresh, f"applies missed updates, at position {core.feeds[fresh].confirmed}")
    if core.clean_disk_of(fresh) is not None:
        return Repair(fresh, "starts on a copy of a clean disk")
    has_booted = fresh in core.feeds and core.feeds[fresh].power is not Power.STARTING
    return Repair(fresh, "waits for agreed state" if has_booted else "boots")


def roll_out_report(core: ManagerCore) -> reported.RollOut | None:
    """Return the progress of the current image roll-out; None if there is none."""
    current, status = core.cell.roll_outs.current, core.status()
    if current is None:
        return None
    return _roll_out_row(current) | reported.RollOut.of(
        outcome="goes back" if current.halted else "under way",
        step=status.roll_out_step,
        votes=status.proof_votes,
        votes_wanted=core.settings.recovery.proving_votes,
    )


def _roll_out_row(roll_out: RollOut) -> reported.RollOut:
    return reported.RollOut.of(
        number=roll_out.number,
        began_at=roll_out.began_at,
        ended_at=roll_out.ended_at or None,
        images=_by_server(roll_out.targets),
        former=_by_server(roll_out.former),
        proved=list(roll_out.proved),
        halted=roll_out.halted,
        left_out=_by_server(roll_out.left_out),
        outcome=roll_out.outcome,
    )


def _rolling(core: ManagerCore) -> dict[str, int]:
    roll_outs = core.cell.roll_outs
    current = roll_outs.current
    return {
        "begun": roll_outs.begun_count,
        "under_way": int(current is not None),
        "goes_back": int(current is not None and bool(current.halted)),
    }


def recovery_report(core: ManagerCore) -> reported.Recovery | None:
    """Return the progress of the current proactive recovery, by server; None if there is none."""
    current = core.cell.recoveries.current
    if current is None:
        return None
    return reported.Recovery(
        number=current.number,
        kind=current.kind,
        stage=current.stage,
        point=current.point or None,
        servers=[
            reported.Renewal(renewal.server, renewal.fresh or None, _renewal_step(core, current, renewal))
            for renewal in current.renewals
        ],
        renewed=list(current.renewed),
        given_up={str(server): reason for server, reason in current.given_up},
    )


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
        is_clone = renewal.fresh in core.cell.table.origins
        return "waits for agreed state" if current.point and not is_clone else "is booted"
    return "boots" if current.turn == renewal.server else "waits to boot"


def stuck_request(core: ManagerCore) -> StuckRequest | None:
    """Return the oldest open request if it is held, contested or stalled, with its votes and the silent domains."""
    record = core.held_by_restart() or core.request(core.position.stable + 1)
    if record is None or not (record.is_held or record.is_contested or record.stalled_ms is not None):
        return None
    groups: dict[str, list[str]] = {}
    for domain, digest in sorted(record.votes.items()):
        if core.cell.is_counted(domain):
            groups.setdefault(digest.hex(), []).append(domain)
    silent = [row.domain for row in core.cell.domains_in(Role.ACTIVE) if row.domain not in record.votes]
    return StuckRequest(record.sequence, record.is_held, groups, silent)


_STOPPED_POWER = {Power.SUSPENDING: "stopping", Power.SUSPENDED: "stopped", Power.RESUMING: "booting"}


def domain_reports(core: ManagerCore, local: LocalDomains) -> list[Domain]:
    """Return one row per domain of the cell. Rows of this server's domains also have local measurements."""
    rows = []
    for domain, record in sorted(core.cell.domains.items()):
        feed, seen = core.feeds.get(domain), local.observed.get(domain)
        role = "starting" if feed is not None and feed.power is Power.STARTING else record.role.value
        row = Domain.of(domain, record.server, role, record.reason, record.image)
        if role == "retired":
            row |= Domain.of(domain, record.server, role, since=record.since)
        if feed is not None:
            row |= Domain.of(
                domain,
                record.server,
                role,
                cursor=feed.cursor,
                confirmed=feed.confirmed,
                power=_STOPPED_POWER[feed.power] if feed.is_stopped else feed.power.value,
                hypervisor_state=None if seen is None else seen.state.value,
                cpu_seconds=None if seen is None else round(seen.cpu_seconds, 3),
                memory_bytes=None if seen is None else seen.memory_bytes,
                written_bytes=None if seen is None else seen.written_bytes,
                suspended_seconds=round(local.suspended_s(domain), 3),
                waiting_updates=core.waiting_updates(feed),
                memory=local.memory_state(domain),
            )
        rows.append(row)
    return rows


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
    if digest == ABSTAINED:
        return "abstains"
    if record.stable_digest is not None:
        return "agrees" if digest == record.stable_digest else "differs"
    return "agrees" if len(set(record.votes.values())) == 1 else "differs"
