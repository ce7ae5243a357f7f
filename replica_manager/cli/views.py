"""Renders the status of a cell as tables, trees and JSON documents."""

import re
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
lazy from rich.console import Group
lazy from rich.text import Text

from replica_manager.admin.cell_view import CellView, version_lines, version_of
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.scrubs import upkeep_of
from replica_manager.admin.standby_view import standby_view
from replica_manager.admin.trusted import merged_recovery, recovery_text, roll_out_text
from replica_manager.cli.output import bytes_text, paragraph, seconds_text, state_text, table
from replica_manager.protocol.control_errors import InvalidAnswer
from replica_manager.protocol.health import Kind, offset_text
from replica_manager.protocol.modes import PASSIVE_SERVER_MODES, mode_of
from replica_manager.protocol.reasons import display_reason
from replica_manager.protocol.status import (
    Domain,
    Export,
    Refresh,
    Repair,
    SilentServer,
    Status,
    StuckRequest,
)
from replica_manager.records.events.wording import step_text
from replica_manager.state.backups.ages import backup_ages
from replica_manager.system.manual import locate_pages
lazy from replica_manager.admin.byzantine.verdict import Facts
lazy from replica_manager.config.byzantine_rules import started_proxy_address

SERVER_COLUMNS = (
    *("MEMBER", "HOST", "STATE", "LEADER", "DELIVERED", "STABLE", "BUFFERED", "REFRESHES", "LAST REFRESH"),
    *("CLIENTS", "CPU", "MEMORY", "RELEASE"),
)
DOMAIN_COLUMNS = ("DOMAIN", "SERVER", "ROLE", "POWER", "CURSOR", "WAITING", "CPU", "MEMORY", "SUSPENDED", "IMAGE")
CONVICTIONS_SHOWN = 3
"""`--all` shows the others."""
OWN_CLOCK_TOLERANCE_US = 60_000_000
"""Longer than it takes to collect the status. Hosts that are all wrong alike cannot find that out by themselves."""
_ALL_ACTIVE = "all execute until the first request, and for calm_slots after a fault or delay"
NUMBERS = frozenset(
    ("DELIVERED", "STABLE", "BUFFERED", "REFRESHES", "CLIENTS", "CPU", "MEMORY", "CURSOR", "WAITING", "SUSPENDED")
)


class _ServiceServer(NamedTuple):
    kind: str
    executions: int | None
    """Of each request without faults. None if the mode decides that."""


def status_document(view: CellView) -> dict[str, Any]:
    """Return the status as a JSON document: the cell, each server's own report, and each domain once."""
    return {
        "cell": view.config.cell.name,
        "state": view.shown_state,
        "mode": view.config.cell.mode,
        "f": view.config.cell.f,
        "faults_tolerated_now": view.faults_tolerated_now,
        "conditions": [condition.document for condition in view.conditions()],
        "threshold": view.newest.threshold,
        "service_server": server._asdict() if (server := _service_server(view)) else None,
        "leader": view.newest.leader,
        "configuration": view.newest.configuration,
        "version": version_of(view.newest) if view.answers else None,
        "servers": [_server_document(view, server.id) for server in view.config.server],
        "witnesses": [{"witness": number, "process": state} for number, state in view.witnesses.items()],
        "keeper": view.keeper,
        "trouble": trouble_lines(view),
        "domains": [domain.document for domain in view.domains()],
        "outbox": msgspec.to_builtins(view.outbox),
        "store": msgspec.to_builtins(view.store),
        "maintenance": view.maintenance,
        "backup": backup_ages(view, time.time())._asdict(),
        "standby": standby._asdict() if (standby := standby_view(view)) else None,
        "upkeep": upkeep_of(view, time.time()).document,
        **({"confirmed": msgspec.to_builtins(view.verdict.facts or {}), "version": None} if view.verdict else {}),
    }


def _server_document(view: CellView, server: int) -> dict[str, Any]:
    if server in view.answers:
        return {**view.answers[server].document, "state": view.state_of(server), "domains": None}
    reason = {"reason": str(view.silent[server])} if server in view.silent else {}
    return {"server": server, "state": view.state_of(server), **reason}


def status_tables(view: CellView, *, is_all: bool = False, front_lines: Sequence[str] = ()) -> Any:
    """Return the status as rich tables; with `is_all`, including retired domains."""
    newest = view.newest
    head = Text.assemble((f"cell {view.config.cell.name}", "bold"), "  ", state_text(view.shown_state))
    head.append(f"  {_kind_text(view)}")
    if view.answers and view.faults_tolerated_now is not None:
        head.append(f" (now {view.faults_tolerated_now})")
    parts = [paragraph(head.append(f"  {time.strftime('%H:%M:%S')}"))]
    if view.verdict:
        parts += map(paragraph, [*_confirmed_lines(view.verdict.facts), *_share_lines(view)])
    elif view.answers and not view.is_standby:
        agreed = f"votes needed {newest.threshold}  leader {newest.leader or 'none'}"
        parts.append(paragraph(f"{agreed}  configuration {newest.configuration}  version {version_of(newest)}"))
    if server := _service_server(view):
        cost = f", {server.executions} executions of each request" if server.executions else ""
        parts.append(paragraph(f"service: {server.kind} server{cost}"))
    if standby := standby_view(view):
        parts.append(paragraph(standby.line))
    if store := view.store:
        used = f"{bytes_text(store.used_bytes)} used of a quota of {bytes_text(store.quota_bytes)}"
        parts.append(paragraph(f"store: {used}"))
    if outbox := view.outbox:
        used = f"{bytes_text(outbox.used_bytes)} of {bytes_text(outbox.bytes_max)}"
        parts.append(paragraph(f"outbox: {outbox.waiting} waiting, {outbox.failed} failed, {used}"))
    if view.answers and not view.is_standby and (backups := backup_ages(view, time.time()).text):
        parts.append(paragraph(backups))
    if view.answers and view.state != "standby":
        parts += map(paragraph, upkeep_of(view, time.time()).lines)
    parts += [*map(paragraph, front_lines), Text(), server_table(view)]
    if view.answers:
        parts += [Text(), domain_table(view, is_all=is_all)]
    older = [] if is_all else _conviction_lines(view)[:-CONVICTIONS_SHOWN]
    notes = [line for line in trouble_lines(view) if line not in older]
    notes += [f"{len(older)} more were proven faulty (spare status --all)"] if older else []
    if notes:
        parts += [Text(), *(paragraph(line, "- ") for line in notes)]
    return Group(*parts)


def _service_server(view: CellView) -> _ServiceServer | None:
    """Return the kind of a wrapped service's server. A member knows it only once its domains run."""
    service = view.config.service
    is_kept = sum(answer.keeps_server for answer in view.answers.values()) > view.liars_max
    is_wrapped = service.listen == "http" and service.determinism == "best-effort"
    if not (is_kept or (is_wrapped and view.state in ("serving", "degraded"))):
        return None
    executions = (view.f + 1) * (2 if is_kept else 1) if view.mode == "spare" else None
    return _ServiceServer("kept" if is_kept else "replaceable", executions)


def _confirmed_lines(facts: Facts | None) -> list[str]:
    """Return what `f + 1` servers of a cell with `pbft` or `rebft` confirm."""
    if not facts:
        return []
    shown = {key: "?" if value is None else value for key, value in msgspec.structs.asdict(facts).items()}
    for role, servers in (("active", facts.active), ("passive", facts.passive)):
        shown[role] = "?" if servers is None else " ".join(f"s{server}" for server in servers) or "none"
    lines = (
        "epoch {epoch}  view {view}  leader {leader}  active {active}  passive {passive}",
        "delivered {delivered}  executed {stable}  slot {slot}  checkpoint {checkpoint_slot}",
        "faults tolerated now: {faults_tolerated[safety]} for safety, {faults_tolerated[liveness]} for liveness",
        *[_ALL_ACTIVE] * (facts.mode in PASSIVE_SERVER_MODES and facts.passive == []),
        "At least {threshold} servers confirm this. Their own claims follow; ? marks unconfirmed.",
    )
    return [line.format_map(shown) for line in lines]


def _share_lines(view: CellView) -> list[str]:
    """With selective execution, return which part of the requests each server claims to have executed."""
    shares = {server: answer.execution_share for server, answer in sorted(view.answers.items()) if answer.is_selective}
    shown = [f"s{server} {'-' if share is None else f'{share:.0%}'}" for server, share in shares.items()]
    return [f"share of requests executed: {'  '.join(shown)}"] if shown else []


def _kind_text(view: CellView) -> str:
    """Return the mode, unless it is `spare`, and the number of faults that the cell tolerates."""
    if view.verdict:
        return f"{view.mode}, f = {view.f}"
    mode = mode_of(view.config.cell.mode, view.config.cell.f)
    return f"{mode.name} (baseline), f = {mode.f}" if mode.is_baseline else f"f = {mode.f}"


def trouble_lines(view: CellView) -> list[str]:
    """Return one line for each current problem and each operation in progress."""
    newest, now_us = view.newest, time.time_ns() // 1000
    versions = version_lines(view)  # these name the members that hold the version back
    shown = [one for one in view.conditions() if not (versions and one.kind == Kind.VERSION_HELD_BACK)]
    lines = [f"{one.effect.replace('_', ' ')}: {one.text}" for one in shown]
    lines += [f"{row.domain} is suspected: {display_reason(row.reason)}" for row in newest.suspected]
    lines += _conviction_lines(view)
    invalid = {server: error for server, error in view.silent.items() if isinstance(error, InvalidAnswer)}
    lines += [f"server {server} counts as silent: {error}" for server, error in sorted(invalid.items())]
    for server, answer in sorted(view.answers.items()):
        if answer.waits_for:
            missed = ", ".join(f"server {number}" for number in answer.waits_for)
            lines.append(f"server {server} has restarted and is waiting for {missed}")
        lines += [_silence_line(server, row) for row in answer.silent_servers]
        if answer.state == "restarting" and not answer.outage:
            lines.append(f"server {server} is booting its domains; if that lasts, see `spare events`")
        if outage := answer.outage:
            lines += [f"server {server}: {outage.reason}", f"hint: {locate_pages(outage.hint)}"]
        if (certificate := answer.certificate) and certificate.warning:
            lines.append(f"server {server}: {certificate.warning}")
        if (clock := answer.clock) and abs(lead_us := clock.now_us - now_us) > OWN_CLOCK_TOLERANCE_US:
            lines.append(f"warning: the clock of server {server} is {offset_text(lead_us)} that of this machine")
        if answer.repair:
            lines.append(f"server {server} repairs: {repair_text(answer.repair)}")
        if answer.export:
            lines.append(f"server {server} exports: {export_text(answer.export)}")
    lines += [f"warning: {line}" for line in versions]
    recovery = merged_recovery(view)
    if recovery is not None:
        lines.append(f"recovery {recovery.number} ({recovery.kind}) is {recovery_text(recovery)}")
    rolling = roll_out_text(view)
    if rolling:
        lines.append(f"roll-out {newest.roll_out.number if newest.roll_out else ''} {rolling}")
    if newest.stuck_request:
        lines += _stuck_lines(newest.stuck_request)
    return lines + view.unreachable_lines()


def _conviction_lines(view: CellView) -> list[str]:
    """Return a line for each domain that was proven faulty, oldest generation first."""
    drilled = {domain for answer in view.answers.values() if answer.drills for domain in answer.drills.domains}
    rows = sorted(view.newest.convicted, key=lambda row: _place(row.domain)[::-1])
    return [
        f"{row.domain} was {display_reason(row.reason)}{' (drill)' if row.domain in drilled else ''}" for row in rows
    ]


def _place(domain: str) -> list[int]:
    """Return the server and the generation of a domain."""
    return [int(number) for number in re.findall(r"\d+", domain)]


def _domains(view: CellView, is_all: bool) -> list[Domain]:
    rows = [row for row in view.domains() if is_all or row.role != "retired"]
    return sorted(rows, key=lambda row: _place(row.domain))


def repair_text(repair: Repair) -> str:
    """Describe the progress of a repair."""
    parts = f", {repair.parts} of {repair.parts_total} parts" if repair.parts_total else ""
    return step_text(repair.domain, repair.step) + parts


def export_text(export: Export) -> str:
    """Describe the progress of an export."""
    if not export.parts_agreed:
        return "waiting for the vote on a snapshot"
    return f"{export.parts} of {export.parts_agreed} agreed parts written, {bytes_text(export.bytes)}"


def _silence_line(server: int, row: SilentServer) -> str:
    if row.fenced:
        what = "is fenced"
    elif row.failures:
        what = f"cannot be fenced ({row.failures} attempts): {row.last_failure}"
    else:
        what = "is silent and is about to be fenced"
    return f"server {server} says that server {row.server} {what}"


def _stuck_lines(stuck: StuckRequest) -> list[str]:
    sequence = stuck.sequence
    how = "crashed or hung too many domains and is quarantined" if stuck.held else "is not stable"
    votes = [f"{', '.join(domains)}: {digest[:12]}" for digest, domains in stuck.votes.items()]
    silent = [f"{', '.join(stuck.silent)}: no vote"] if stuck.silent else []
    return [f"request {sequence} {how}; {'; '.join((*votes, *silent))} (spare explain {sequence})"]


def server_table(view: CellView) -> Any:
    """Return one row per server and witness."""
    rows = [
        _member_row(view, f"s{server.id}", server.host, view.state_of(server.id), view.answers.get(server.id))
        for server in view.config.server
    ]
    for witness in view.config.witness:
        state, answer = view.witnesses.get(witness.id, "unknown"), view.witness_answers.get(witness.id)
        rows.append(_member_row(view, f"w{witness.id}", witness.host, state, answer))
    wide = ["LEADER", "REFRESHES", "LAST REFRESH", "CLIENTS", "CPU", "MEMORY"]
    wide += ["BUFFERED"] if view.verdict else []
    wide += [] if any(row[SERVER_COLUMNS.index("HOST")] for row in rows) else ["HOST"]
    optional = ("DELIVERED", "STABLE", "RELEASE", "BUFFERED")
    return table(SERVER_COLUMNS, rows, right=sorted(NUMBERS), wide=wide, optional=optional)


def _marked(view: CellView, claimed: int | None, confirmed: int | None) -> int | str | None:
    """Mark a position that a server claims beyond the one that the others confirm."""
    is_unconfirmed = view.verdict and claimed is not None and (confirmed is None or claimed > confirmed)
    return f"{claimed}?" if is_unconfirmed else claimed


def _member_row(view: CellView, name: str, host: str, state: str, answer: Status | None) -> list[Any]:
    known = [name, host or None, state_text(state)]
    if answer is None:
        return [*known, *[None] * (len(SERVER_COLUMNS) - len(known))]
    return [
        *known,
        "leader" if answer.is_leader else "",
        _marked(view, answer.delivered, view.newest.delivered),
        _marked(view, answer.stable, view.newest.stable),
        f"{answer.buffer.updates} / {bytes_text(answer.buffer.bytes)}" if answer.buffer else None,
        answer.refreshes,
        _refresh(answer.last_refresh),
        answer.clients,
        seconds_text(answer.cpu_seconds),
        bytes_text(answer.rss_bytes),
        answer.release or "older",
    ]


def _power_text(row: Domain) -> Any:
    if row.power in ("stopping", "stopped", "booting"):  # With `passive_mode = "stopped"`, this is no failure.
        return row.power
    return state_text(row.hypervisor_state or row.power or "-")


def domain_table(view: CellView, *, is_all: bool = False) -> Any:
    """Return one row per domain; with `is_all`, also per retired domain."""
    rows = [
        [
            row.domain,
            f"s{row.server}",
            state_text(row.role),
            _power_text(row),
            row.cursor,
            row.waiting_updates,
            seconds_text(row.cpu_seconds),
            bytes_text(row.memory_bytes),
            seconds_text(row.suspended_seconds),
            row.image or None,
        ]
        for row in _domains(view, is_all)
    ]
    wide = ("SERVER", "SUSPENDED", "IMAGE", *["WAITING"] * bool(view.verdict))
    optional = ("CURSOR", "WAITING", "CPU", "MEMORY")
    return table(DOMAIN_COLUMNS, rows, right=sorted(NUMBERS), wide=wide, optional=optional)


def topology_document(view: CellView) -> dict[str, Any]:
    """Return the topology as a JSON document."""
    domains = view.domains()
    return {
        "cell": view.config.cell.name,
        "kind": view.config.cell.kind,
        "servers": [
            {
                "server": server.id,
                "host": server.host or None,
                "public_address": server.public_address,
                "framed_address": server.framed_address or None,
                "private_address": server.private_address,
                "publish": server.publish or None,
                "admin_address": server.admin_address or None,
                "storage": server.storage,
                "image": server.image or None,
                "state": view.state_of(server.id),
                "domains": [row.domain for row in domains if row.server == server.id],
            }
            for server in view.config.server
        ],
        "witnesses": [
            {
                "witness": one.id,
                "host": one.host or None,
                "private_address": one.private_address,
                "admin_address": one.admin_address or None,
            }
            for one in view.config.witness
        ],
    }


def topology_tree(view: CellView, *, is_all: bool = False) -> Any:
    """Return the topology as an indented list; with `is_all`, including retired domains."""
    cell = view.config.cell
    lines = [_titled(f"cell {cell.name}", f"{cell.kind}, {_kind_text(view)}  ", view.state, "")]
    if fault_model(cell).has_proxy:
        lines.append(paragraph(f"clients connect only to {_proxy_text(view)}", "  "))
    for document in topology_document(view)["servers"]:
        lines.append(_titled(f"server {document['server']}", "", str(document["state"]), "  "))
        for key in ("host", "public_address", "framed_address", "publish", "private_address", "admin_address", "image"):
            if document[key]:
                lines.append(paragraph(f"{key.replace('_', ' ')}: {document[key]}", "    "))
        lines += [paragraph(f"storage: {directory}", "    ") for directory in document["storage"]]
        own = [row for row in _domains(view, is_all) if row.server == document["server"]]
        lines += [_titled(f"domain {row.domain}", "", row.role, "    ") for row in own]
    for witness in view.config.witness:
        lines.append(_titled(f"witness {witness.id}", "", view.witnesses.get(witness.id, "unknown"), "  "))
        lines += [paragraph(f"host: {witness.host}", "    ")] if witness.host else []
        lines.append(paragraph(f"private address: {witness.private_address}", "    "))
        lines += [paragraph(f"admin address: {witness.admin_address}", "    ")] if witness.admin_address else []
    return Group(*lines)


def _proxy_text(view: CellView) -> str:
    address = started_proxy_address(view.config)
    return f"the proxy at {address.text}" if address else "`spare proxy`"


def _titled(title: str, details: str, state: str, indent: str) -> Any:
    return paragraph(Text.assemble((title, "bold"), "  ", details, state_text(state)), indent)


def _refresh(last: Refresh | None) -> str | None:
    if last is None:
        return None
    took = "" if last.duration_ms is None else f" in {last.duration_ms:.0f} ms"
    return f"{last.updates} updates{took}, {seconds_text(max(0.0, time.time() - last.at_us / 1e6))} ago"
