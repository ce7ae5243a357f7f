"""`spare logs`."""

import contextlib
import json
import os
import sys
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path
from typing import Any

import click
lazy import msgspec

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, choice_option, config_option, output_option
from replica_manager.cli.output import print_json, time_text
from replica_manager.cli.streams import end_with_reader, stop_heartbeat
from replica_manager.cli.terminal import Terminal
lazy from replica_manager.admin.connections import members_of
lazy from replica_manager.admin.logs.entries import DOMAIN, LogEntry, LogQuery
lazy from replica_manager.admin.logs.journal import forward
lazy from replica_manager.cli.event_view import parse_since
lazy from replica_manager.config.paths import CellPaths
lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy.hosts.journals import journal_hint
lazy from replica_manager.deploy.interface import Options
lazy from replica_manager.records.events.severity import Severity

ENTRIES_SHOWN, ENTRIES_MAX = 100, 100_000
_COLOURS = {"warning": "yellow", "error": "red"}


@click.command()
@config_option
@output_option
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, ENTRIES_MAX),
    help=f"Number of recent lines to show.  [default: {ENTRIES_SHOWN}, or {ENTRIES_MAX} with --since]",
)
@click.option(
    "--source",
    "sources",
    type=click.Choice(["service", "event", "process", "front", "access"]),
    multiple=True,
    help="Show only this source. May be repeated. The output of a proxy is under `front`.",
)
@click.option(
    "-m", "--member", "members", metavar="NAME", multiple=True, help="Show only this member (s0, w0) and its domains."
)
@click.option("-d", "--domain", "domains", metavar="NAME", multiple=True, help="Show only this domain (s0.g1).")
@choice_option("--level", ["debug", "info", "warning", "error"], default="info", help="Show only this level and above.")
@click.option("--since", metavar="WHEN", help="Start at a time (14:30, 2025-03-01T14:30), or that long ago (15m).")
@click.option("--until", metavar="WHEN", help="End at a time, or that long ago.")
@click.option("-g", "--grep", "text", default="", help="Show only lines that contain this text, in any case.")
@click.option("--ssh-user", default="", metavar="USER", help="Log in as a user who may read the journal.")
@click.option(
    "--ssh-config",
    "ssh_file",  # unlike the commands with `ssh_config`, this one may use the cell file of a host
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="SSH configuration file.  [default: ~/.ssh/config]",
)
@click.option("--forward", is_flag=True, hidden=True)
@click.pass_obj
def logs(
    settings: Settings,
    /,
    output: str,
    follow: bool,
    ssh_user: str,
    ssh_file: Path | None,
    forward: bool,
    **filters: Any,
) -> int:
    """Show the output of the service, the members and the proxy.

    Lines are merged by time, oldest first. On hosts they come from each host's journal, over SSH; a host that cannot
    be reached is named and left out. Control characters are escaped, and credentials are masked.
    """
    config = settings.load()
    if forward:
        return _forward(config, CellPaths.of(config).log_directory)
    if follow and filters["until"]:
        raise click.UsageError("--follow and --until cannot be combined")
    query, missing = _query(config, **filters), dict[str, str]()

    def on_host(host: str, failure: str) -> None:
        missing[host] = failure
        warning = f"warning: the journal of {host} cannot be read: {failure}\nhint: {journal_hint(failure)}"
        click.echo(warning if failure else f"the journal of {host} can be read again", err=True)

    deployment = Terminal(settings, yes=False).deployment(Options(ssh_user=ssh_user, ssh_config=ssh_file))
    entries, hosts = deployment.read_logs(query, on_host, is_following=follow)
    host_width = max(map(len, hosts), default=0)
    end_with_reader()
    if follow:
        stop_heartbeat()
        with contextlib.suppress(KeyboardInterrupt):  # the normal way to stop --follow
            _print_each(entries, output, host_width)
    elif output == "json":
        print_json({"entries": list(map(_document, entries)), "unreachable": missing})
    elif not _print_each(entries, output, host_width):
        click.echo("no lines match", err=True)
    return ExitCode.OK


def _forward(config: Config, directory: Path) -> int:
    """Run the unit `spare-logs@`."""
    if "STATE_DIRECTORY" not in os.environ:
        raise click.UsageError("--forward is only for the unit spare-logs@")
    stop_heartbeat()
    with contextlib.suppress(KeyboardInterrupt):
        forward(config.cell.name, directory, Path(os.environ["STATE_DIRECTORY"]))
    return ExitCode.OK


def _query(
    config: Config,
    limit: int | None,
    sources: tuple[str, ...],
    members: tuple[str, ...],
    domains: tuple[str, ...],
    level: Severity,
    since: str | None,
    until: str | None,
    text: str,
) -> LogQuery:
    known, now = list(map(str, members_of(config))), datetime.now().astimezone()
    for member in members:
        if member not in known:
            message = f"the cell has no member {member!r}; it has {', '.join(known)}"
            raise click.BadParameter(message, param_hint="--member")
    for domain in domains:
        if not DOMAIN.fullmatch(domain):
            message = f"{domain!r} is not a name such as s0.g1; see `spare replicas --all`"
            raise click.BadParameter(message, param_hint="--domain")
    since_us = 0 if since is None else parse_since(since, now)
    until_us = None if until is None else parse_since(until, now, "--until")
    if until_us is not None and until_us < since_us:
        raise click.UsageError("--until is before --since")
    limit = limit or (ENTRIES_SHOWN if since is None else ENTRIES_MAX)
    return LogQuery(limit, frozenset(sources), frozenset(members), frozenset(domains), level, since_us, until_us, text)


def _document(entry: LogEntry) -> dict[str, Any]:
    return msgspec.structs.asdict(entry)


def _print_each(entries: Iterable[LogEntry], output: str, host_width: int) -> bool:
    """Print one line for each entry. Return whether there was any."""
    has_any, has_colour = False, sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    for entry in entries:
        has_any = True
        if output == "json":
            click.echo(json.dumps(_document(entry)))
            continue
        level = f"{entry.level:<7}"
        columns = [
            time_text(entry.at_us) if output == "wide" else time_text(entry.at_us)[len("2025-") : -len(".000")],
            *([entry.host.ljust(host_width)] if host_width else ()),
            f"{entry.origin:<7}",
            *([f"{entry.source:<7}"] if output == "wide" else ()),
            click.style(level, fg=_COLOURS.get(entry.level)) if has_colour else level,
        ]
        click.echo("  ".join([*columns, entry.text]))
    return has_any
