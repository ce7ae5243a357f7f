"""Describes a view of the cell for people: what it guarantees, its members, and the work in progress. No I/O."""

import re
from collections.abc import Iterator, Mapping

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import COMING, UNKNOWN, CellView
from replica_manager.admin.drill_report import progress_lines
from replica_manager.admin.hostile_text import masked_text
from replica_manager.admin.scrubs import upkeep_of
from replica_manager.admin.standby_view import standby_view
from replica_manager.admin.trusted import merged_recovery, roll_out_text
from replica_manager.api.models import (
    Backup,
    Cell,
    Condition,
    Confirmed,
    CpuSaving,
    Disk,
    Domain,
    Guarantee,
    Outbox,
    Server,
    Standby,
    Step,
    Task,
    Upkeep,
    Witness,
)
from replica_manager.protocol import status
from replica_manager.protocol.drills import DrillState
from replica_manager.protocol.health import SERVES, Effect, Kind
from replica_manager.protocol.identifiers import DomainId, generation_of, member_name, server_of
from replica_manager.protocol.reasons import PROVEN_FAULTY_PREFIX, display_reason
from replica_manager.protocol.status import NO_STATUS, Status
from replica_manager.records.events.wording import renewal_text, step_text
from replica_manager.state.backups.ages import backup_ages
from replica_manager.system.manual import locate_pages

_ABOUT_OTHERS = (Kind.SERVER_MISSING, Kind.WITNESS_MISSING, Kind.MAINTENANCE, Kind.REQUEST_UNDECIDED)
_ABOUT_THE_NAMED = (Kind.LINK_MISSING, Kind.REPLICA_MISSING)
"""Conditions that every server reports. They say nothing about the reporting server, unless they name it."""
_SOCKET = re.compile(r"(?<!\S)/\S*/control\.sock\b")


def describe(view: CellView, at_us: int, cores: Mapping[str, float], saving: CpuSaving | None) -> Cell:
    """Return the API's document for `view`. `cores` has the CPU use by name of member or domain."""
    config, facts = view.config, view.verdict.facts if view.verdict else None
    has_upkeep = view.answers and view.state != "standby"
    return Cell(
        name=config.cell.name,
        mode=view.mode,
        f=view.f,
        observed_at_us=at_us,
        age_s=0.0,
        state=view.shown_state,
        faults_tolerated_now=view.faults_tolerated_now,
        votes_needed=view.newest.threshold,
        guarantee=guarantee(view),
        conditions=[Condition(effect=effect, text=_message(text)) for effect, text in dict.fromkeys(_issues(view))],
        servers=[_server(view, server.id, server.host, cores) for server in config.server],
        witnesses=[_witness(view, witness.id, witness.host) for witness in config.witness],
        progress=list(_tasks(view)),
        cpu=saving if config.cell.mode == "spare" else None,
        confirmed=Confirmed.model_validate(facts, from_attributes=True) if facts else None,
        outbox=Outbox.model_validate(outbox, from_attributes=True) if (outbox := view.outbox) else None,
        maintenance=list(map(masked_text, view.maintenance)),
        backup=_backup(view, at_us / 1e6),
        upkeep=Upkeep.model_validate(upkeep_of(view, at_us / 1e6).document) if has_upkeep else None,
        standby=Standby(**standby._asdict()) if (standby := standby_view(view)) else None,
    )


def guarantee(view: CellView) -> Guarantee:
    """Say what clients can rely on now, and name a drill or maintenance. Claim no more than the servers report."""
    plain = _guarantee_of_pair(view) or _plain_guarantee(view)
    if drills := [f"{drill.kind} on {drill.domain}" for drill in _running_drills(view)]:
        cause, remark = "Drill", f"A drill is running: {', '.join(drills)}."
    elif view.is_in_maintenance:
        cause, remark = "Maintenance", "This is planned work."
    else:
        return plain
    headline = f"{cause}: {plain.headline[0].lower()}{plain.headline[1:]}"
    return Guarantee(level=plain.level, headline=headline, detail=f"{masked_text(remark)} {plain.detail}")


def _running_drills(view: CellView) -> Iterator[DrillState]:
    for server, answer in sorted(view.answers.items()):
        drill = answer.drills.latest if answer.drills else None
        if drill and not drill.outcome and server_of(DomainId(drill.domain)) == server:
            yield drill


def _guarantee_of_pair(view: CellView) -> Guarantee | None:
    """Return None unless the cell's role, or its standby, keeps clients from getting replies."""
    if (standby := standby_view(view)) is None:
        return None
    if standby.role == "former_primary":
        detail = f"Clients belong at cell {standby.name}. This cell can return as its standby."
        return Guarantee(level="warning", headline="Replaced by its standby", detail=detail)
    if standby.waits and standby.state != "following" and view.state in SERVES:
        detail = "Clients get no replies until the standby follows again, or is detached."
        return Guarantee(level="critical", headline="Waiting for the standby", detail=detail)
    detail = "The cell serves no clients until it is promoted. Only its primary knows whether it keeps up."
    if view.is_standby and view.shown_state == "degraded":
        return Guarantee(level="warning", headline="Standby, but degraded", detail=detail)
    return Guarantee(level="ok", headline="Standby", detail=detail) if view.shown_state == "standby" else None


def _plain_guarantee(view: CellView) -> Guarantee:
    state, tolerated, f = view.state, view.faults_tolerated_now, view.newest.f or view.config.cell.f
    if state == UNKNOWN or view.is_timeout:
        detail = "The dashboard reaches no server that knows the state of the cell. Clients may still be served."
        return Guarantee(level="unknown", headline="State unknown", detail=detail)
    if state in COMING:
        return Guarantee(level="warning", headline=f"Not serving yet: {state}", detail="Clients get no replies yet.")
    if state not in SERVES:
        return Guarantee(level="critical", headline="Not serving", detail="Clients get no replies.")
    replies = _about_replies(view)
    if tolerated is None:
        detail = f"{replies} The servers' release does not report how many faults the cell tolerates."
        return Guarantee(level="ok" if state == "serving" else "warning", headline="Serving", detail=detail)
    if tolerated == 0:
        detail = f"{replies} Another fault now could stop the service."
        return Guarantee(level="warning", headline="Serving, but tolerates no further fault", detail=detail)
    faults = "a server crash" if view.config.cell.mode == "crash" else "a server crash, or a replica that lies or hangs"
    faults = "a whole server that lies, hangs or crashes" if view.verdict else faults
    if state == "serving" and tolerated >= f:
        headline = f"Serving, and tolerates {f} {'fault' if f == 1 else 'faults'}"
        return Guarantee(level="ok", headline=headline, detail=f"{replies} A fault is {faults}.")
    # The servers notice a crash only after `crash_ms`, so until then their figure is too high.
    headline = f"Serving, and tolerates {tolerated} of {f} faults" if tolerated < f else "Serving, but degraded"
    return Guarantee(level="warning", headline=headline, detail=f"{replies} Redundancy is not complete.")


def _about_replies(view: CellView) -> str:
    votes = view.newest.threshold or 1
    if votes < 2:
        return "Replies come from one replica and are not compared."
    if view.verdict:
        return f"The proxy accepts only replies on which {votes} servers agree."
    if view.config.service.determinism == "best-effort":
        return "Replicas vote on every reply, with best-effort determinism."
    return f"Clients get only replies on which {votes} replicas agree."


def _issues(view: CellView) -> Iterator[tuple[str, str]]:
    for condition in view.conditions():
        yield condition.effect, condition.text
    for line in view.unreachable_lines():
        yield UNKNOWN, line
    for server, error in view.silent.items():
        if server not in view.elsewhere:
            yield UNKNOWN, f"server {server}: {error}" + (f"; {locate_pages(error.hint)}" if error.hint else "")
    for server, answer in sorted(view.answers.items()):
        if outage := answer.outage:
            yield Effect.NOT_SERVING, f"server {server}: {outage.reason}; {locate_pages(outage.hint)}"
        if answer.certificate and (warning := answer.certificate.warning):
            yield Effect.WARNING, f"server {server}: {warning}"


def _message(text: str) -> str:
    """The path of a socket on the dashboard's machine is of no use in a browser."""
    return masked_text(_SOCKET.sub("its control socket", text))


def _server(view: CellView, server: int, host: str, cores: Mapping[str, float]) -> Server:
    answer = view.answers.get(server, NO_STATUS)
    rows = sorted(
        (row for row in view.domains() if row.server == server), key=lambda row: generation_of(DomainId(row.domain))
    )
    current = sorted((row for row in rows if row.role != "retired"), key=lambda row: row.role != "active")
    retired = [row for row in rows if row.role == "retired"]
    retired.sort(key=lambda row: (row.since, _is_proven_faulty(row)))
    faulty = [row for row in retired[-1:] if _is_proven_faulty(row)]
    return Server(
        id=server,
        host=host,
        state=view.state_of(server),
        problem=_message(str(view.silent.get(server, ""))),
        own_state=_own_state(view, MemberId.server(server), view.state_of(server), answer),
        disks=_disks(answer),
        is_leader=answer.is_leader,
        release=masked_text(answer.release),
        cpu_cores=cores.get(f"s{server}"),
        domains=[_domain(view, row, cores) for row in (*current, *faulty)],
    )


def _witness(view: CellView, witness: int, host: str) -> Witness:
    state = view.witnesses.get(witness, UNKNOWN)
    return Witness(
        id=witness,
        host=host,
        state=state,
        problem=_message(str(view.witness_errors.get(witness, ""))),
        own_state=_own_state(view, MemberId.witness(witness), state, NO_STATUS),
        disks=_disks(view.witness_answers.get(witness, NO_STATUS)),
    )


def _own_state(view: CellView, member: MemberId, state: str, answer: Status) -> str:
    """A server calls itself `degraded` whenever the cell is. Return what is true of the member itself."""
    if state not in (*SERVES, "running", "disagrees") and view.is_away(member):
        return "maintenance"
    if state != "degraded":
        return state
    # Only the text says whom a condition is about. The status has no field for that.
    is_named = re.compile(rf"\b{member_name(member)}\b").search
    causes = [condition for condition in answer.conditions if condition.effect == Effect.DEGRADED]
    is_of_others = [
        cause.kind in _ABOUT_OTHERS or (cause.kind in _ABOUT_THE_NAMED and not is_named(cause.text)) for cause in causes
    ]
    return "serving" if causes and all(is_of_others) else state


def _disks(answer: Status) -> list[Disk]:
    return [
        Disk(use=masked_text(disk.use), free_bytes=disk.free_bytes, size_bytes=disk.size_bytes) for disk in answer.disks
    ]


def _backup(view: CellView, now_s: float) -> Backup | None:
    if view.is_standby or len(view.answers) <= view.liars_max:
        return None
    ages = backup_ages(view, now_s)
    return Backup(
        interval_s=ages.interval_s,
        age_s=ages.backup_age_s,
        is_overdue=ages.is_overdue,
        restore_test_age_s=ages.restore_test_age_s,
        archive_interval_s=ages.archive_interval_s,
        archive_age_s=ages.archive_age_s,
    )


def _is_proven_faulty(row: status.Domain) -> bool:
    return row.reason.startswith(PROVEN_FAULTY_PREFIX)


def _domain(view: CellView, row: status.Domain, cores: Mapping[str, float]) -> Domain:
    suspicion = next((suspect.reason for suspect in view.newest.suspected if suspect.domain == row.domain), "")
    return Domain(
        name=row.domain,
        role=row.role,
        reason=_reason(row.reason),
        suspicion=_reason(suspicion),
        is_proven_faulty=_is_proven_faulty(row),
        is_drill=any(row.domain in answer.drills.domains for answer in view.answers.values() if answer.drills),
        image=row.image,
        cpu_cores=cores.get(row.domain),
        memory_bytes=row.memory_bytes,
        waiting_updates=row.waiting_updates,
    )


def _reason(recorded: str) -> str:
    """A reason may quote a replica's own error message."""
    return masked_text(display_reason(recorded))


def _tasks(view: CellView) -> Iterator[Task]:
    recovery = merged_recovery(view)
    for server, answer in sorted(view.answers.items()):
        if repair := answer.repair:
            text = step_text(repair.domain, repair.step)
            step = Step(text=text, done=repair.parts or 0, total=repair.parts_total or 0)
            yield Task(title=f"Fresh replica for server {server}", steps=[step])
        if export := answer.export:
            step = Step(text="writing agreed parts", done=export.parts, total=export.parts_agreed or 0)
            yield Task(title=f"Export on server {server}", steps=[step])
    for drill in _running_drills(view):
        steps = [Step(text=line) for line in progress_lines(drill)]
        yield Task(title=f"Drill: {drill.kind} on {drill.domain}", steps=steps)
    if recovery:
        yield Task(title=f"Recovery {recovery.number} ({recovery.kind})", steps=list(_recovery_steps(recovery)))
    if roll_out := view.newest.roll_out:
        step = Step(text=masked_text(roll_out_text(view)), done=len(roll_out.proved), total=len(roll_out.images))
        yield Task(title=f"Roll-out {roll_out.number}", steps=[step])


def _recovery_steps(recovery: status.Recovery) -> Iterator[Step]:
    for row in recovery.servers:
        yield Step(text=renewal_text(row))
    for server, reason in recovery.given_up.items():
        yield Step(text=f"Server {server} is skipped: {_reason(reason)}")
    done = len(recovery.renewed)
    total = done + len(recovery.servers) + len(recovery.given_up)
    yield Step(text=f"{done} of {total} servers renewed", done=done, total=total)
