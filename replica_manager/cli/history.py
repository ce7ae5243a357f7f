"""`spare events`, `spare history`, `spare explain`."""

import contextlib
from collections.abc import Mapping, Sequence
lazy import time
lazy from dataclasses import asdict
lazy from datetime import datetime

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, require_servers
from replica_manager.cli.output import console, inert, is_wide, print_json, report_missing, state_text, table, time_text
from replica_manager.cli.streams import end_with_reader, stop_heartbeat
from replica_manager.protocol.reasons import display_reason
from replica_manager.records.events.wording import counted
lazy from replica_manager.admin.audit.changes import (
    Change,
    Command,
    Generation,
    changes_of,
    commands_of,
    generations_of,
)
lazy from replica_manager.admin.audit.verification import (
    Verification,
    VerifiedLog,
    read_chains,
    read_witness_chains,
    verify,
)
lazy from replica_manager.admin.disputes.collection import read_dispute
lazy from replica_manager.admin.disputes.nfs_paths import search_in, with_paths
lazy from replica_manager.admin.events.reader import newest_of
lazy from replica_manager.admin.events.timeline import EVENTS_READ_MAX
lazy from replica_manager.admin.fault_model import fault_model
lazy from replica_manager.admin.operations import explain_sequence, has_differing_votes, latest_dispute
lazy from replica_manager.cli.event_view import EventListing, parse_since
lazy from replica_manager.cli.explain_view import print_explanation
lazy from replica_manager.config.schema import Config
lazy from replica_manager.records.events.severity import Severity

ANSWER_TIMEOUT_S = 10.0
EVENTS_SHOWN = 50
SAME_US = 1_000_000
"""The servers' records of one command are at most this far apart."""


@click.command()
@config_option
@output_option
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, 1000),
    help=f"Number of recent events to show.  [default: {EVENTS_SHOWN}, or all with --since]",
)
@click.option("-k", "--kind", "kinds", multiple=True, help="Show only events of this kind. May be repeated.")
@click.option(
    "-s", "--server", "servers", type=int, multiple=True, help="Show only events of this server. May be repeated."
)
@click.option("--since", metavar="WHEN", help="Start at a time (14:30, 2025-03-01T14:30), or that long ago (15m).")
@click.option(
    "--severity", type=click.Choice(["debug", "info", "warning", "error"]), help="Show only this severity and above."
)
@click.option("-a", "--all", "is_all", is_flag=True, help="Show every event as each member logged it.")
@click.pass_obj
def events(
    settings: Settings,
    output: str,
    follow: bool,
    limit: int | None,
    kinds: tuple[str, ...],
    servers: tuple[int, ...],
    since: str | None = None,
    severity: Severity | None = None,
    is_all: bool = False,
) -> int:
    """Show what happened to the cell, oldest first.

    Each change is one line, and its steps have the severity debug. --all, --kind and -o json show each member's own
    events of any severity; JSON includes witnesses only with --all. For a member on this machine that is down, events
    are read from its event file.
    """
    since_us = 0 if since is None else parse_since(since, datetime.now().astimezone())
    config = settings.load()
    require_servers(config, servers)
    is_condensed = not (is_all or kinds or output == "json")
    has_witnesses = not servers and (is_all or output != "json")
    listing = EventListing(
        config,
        servers=sorted(set(servers)) or [one.id for one in config.server],
        witnesses=[one.id for one in config.witness] if has_witnesses else [],
        kinds=list(kinds) or None,
        severity=severity or ("info" if is_condensed else "debug"),
        since_us=since_us,
        limit=limit or (EVENTS_SHOWN if since is None else EVENTS_READ_MAX),
        output=output,
        is_condensed=is_condensed,
    )
    if not follow:
        listing.show()
        return ExitCode.OK
    end_with_reader()
    stop_heartbeat()
    with contextlib.suppress(KeyboardInterrupt):  # the normal way to stop --follow
        listing.follow()
    return ExitCode.OK


@click.command()
@config_option
@output_option
@click.option(
    "-n", "--limit", type=click.IntRange(min=1), default=50, show_default=True, help="Number of recent changes to show."
)
@click.option(
    "--verify",
    "is_verified",
    is_flag=True,
    help="List no changes, but check that the hashes in each audit log match its records. "
    "The exit code is 1 if they are not intact, and 3 if one cannot be fetched.",
)
@click.option("--all", "is_all", is_flag=True, help="Also show routine reads, such as status.")
@click.pass_obj
def history(settings: Settings, output: str, limit: int, is_verified: bool, is_all: bool) -> int:
    """Show changes and operators' commands from the audit logs.

    Lists role and membership changes with their evidence, each server's domain generations, and who gave which
    command. Logs on this machine are read even if the cell is down.

    Each audit log is a hash chain. --verify reports the first modified record of a log, missing records (also at the
    end), and positions in the agreed log at which servers contradict each other.
    """
    config = settings.load()
    if is_verified:
        return _verify(config, output)
    chains = read_chains(config, report_missing)
    witnesses = read_witness_chains(config, report_missing)
    commands = [command for command in commands_of(chains, witnesses) if is_all or not command.is_routine]
    commands = newest_of(config, commands, limit, lambda command: command.member)
    model = fault_model(config.cell)
    needed = model.confirmations
    changes = newest_of(config, changes_of(chains, needed), limit, lambda change: _claimed_by(change.servers, needed))
    generations = generations_of(chains) if model.has_cell_state else {}
    if output == "json":
        _print_history(changes, generations, commands)
    else:
        _show_history(changes, generations, needed)
        _show_commands(_merged(commands) if model.liars_max else commands)
    logs = (("server", chains), ("witness", witnesses))
    if broken := [f"{kind} {number}" for kind, some in logs for number, chain in some.items() if chain.first_break]:
        click.echo(f"the audit log of {', '.join(broken)} is broken; run spare history --verify", err=True)
    return ExitCode.OK


@click.command()
@click.argument("sequence", type=click.IntRange(min=1), required=False)
@config_option
@output_option
@click.pass_obj
def explain(settings: Settings, sequence: int | None, output: str) -> int:
    """Show the votes on a sequence number, by default the latest dispute.

    If the votes differ, it also shows the request line and the first differing bytes, with credentials masked. -o wide
    shows more of both.
    """
    config = settings.load()
    sequence = sequence or latest_dispute(config, ANSWER_TIMEOUT_S)
    found = explain_sequence(config, sequence, ANSWER_TIMEOUT_S)
    is_disputed = has_differing_votes(found) and fault_model(config.cell).has_cell_state
    dispute = read_dispute(config, sequence) if is_disputed else None
    if dispute:
        dispute = with_paths(dispute, search_in(config))
    if output == "json":
        print_json({**found, "dispute": asdict(dispute) if dispute else None})
    else:
        print_explanation(found, dispute, is_disputed=is_disputed)
    return ExitCode.OK


def _merged(commands: list[Command]) -> list[Command]:
    """Combine the records of a command that was sent to several servers at once."""
    merged: list[Command] = []
    for new in commands:
        for index, first in reversed(list(enumerate(merged))):
            is_same = (first.caller, first.summary) == (new.caller, new.summary) and new.at_us - first.at_us < SAME_US
            if is_same and new.member not in first.member.split():
                merged[index] = first._replace(member=" ".join(sorted((*first.member.split(), new.member))))
                break
        else:
            merged.append(new)
    return merged


def _show_commands(commands: list[Command]) -> None:
    rows = [
        [
            time_text(command.at_us)[: None if is_wide() else -len(".000")],
            command.member,
            command.caller,
            command.address or None,
            command.summary,
        ]
        for command in commands
    ]
    if rows:
        console().print()
        console().print(table(("TIME", "TO", "BY", "FROM", "COMMAND"), rows, wide=("FROM",)))


def _print_history(
    changes: list[Change], generations: Mapping[int, Sequence[Generation]], commands: list[Command]
) -> None:
    document = {
        "changes": [one._asdict() for one in changes],
        "generations": {str(server): [one._asdict() for one in domains] for server, domains in generations.items()},
        "commands": [one._asdict() for one in commands],
    }
    print_json(document)


def _show_history(changes: list[Change], generations: Mapping[int, Sequence[Generation]], needed: int) -> None:
    """Mark the changes that fewer than `needed` servers have logged."""
    rows = [
        [
            time_text(change.at_us)[: None if is_wide() else -len(".000")],
            change.position or None,
            change.subject,
            state_text(change.what),
            _claimed_by(change.servers, needed) + display_reason(change.evidence),
            " ".join(f"s{server}" for server in change.servers),
        ]
        for change in changes
    ]
    columns = ("TIME", "POSITION", "SUBJECT", "CHANGE", "EVIDENCE", "LOGGED BY")
    out = console()
    out.print(table(columns, rows, right=("POSITION",), wide=("POSITION", "LOGGED BY")))
    present = [
        [
            f"s{server}",
            " → ".join(domain.domain.partition(".")[2] for domain in domains),
            ", ".join(f"{domain.domain} {domain.role}" for domain in domains if domain.role != "retired"),
        ]
        for server, domains in generations.items()
    ]
    if present:
        out.print()
        out.print(table(("SERVER", "GENERATIONS", "NOW"), present))


def _claimed_by(servers: tuple[int, ...], needed: int) -> str:
    return "" if len(servers) >= needed else f"according to {', '.join(f's{server}' for server in servers)}: "


def _verify(config: Config, output: str) -> int:
    found = verify(config, time.time_ns() // 1000)
    if output == "json":
        document = {
            "ok": found.is_intact,
            "logs": [_log_document("server", log) for log in found.logs],
            "contradictions": list(found.contradictions),
            "witness_logs": [_log_document("witness", log) for log in found.witness_logs],
            "unknown": _unknown_logs(found),
        }
        print_json(document)
    else:
        _show_verification(found)
    if not found.is_intact:
        return ExitCode.ERROR
    return ExitCode.OK if found.is_complete else ExitCode.DEGRADED


def _log_document(member: str, log: VerifiedLog) -> dict[str, object]:
    return {
        member: log.server,
        "file": str(log.file),
        "records": log.record_count,
        "head": log.head,
        "problems": list(log.problems),
        "notes": list(log.notes),
        "host": log.host or None,
    }


def _unknown_logs(found: Verification) -> dict[str, str]:
    errors = {"s": found.unknown, "w": found.unknown_witnesses}
    return {f"{letter}{number}": str(error) for letter, some in errors.items() for number, error in some.items()}


def _show_verification(found: Verification) -> None:
    for member, logs in (("server", found.logs), ("witness", found.witness_logs)):
        for log in logs:
            state, place = "BROKEN" if log.problems else "intact", f"{log.host}:{log.file}" if log.host else log.file
            click.echo(
                f"{member} {log.server}: {state}: {counted(log.record_count, 'record')} in {place}; "
                f"head {log.head or 'none'}"
            )
            for line in (*log.problems, *(f"note: {note}" for note in log.notes)):
                click.echo(f"  {inert(line)}")
    for name, error in _unknown_logs(found).items():
        click.echo(f"{name}: unknown: {inert(error)}")
    for line in found.contradictions:
        click.echo(f"CONTRADICTION: {inert(line)}")
    if not found.logs:
        click.echo("no audit logs on this machine", err=True)
