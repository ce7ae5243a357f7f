"""`spare certificate`: the HTTPS certificates of the front hosts."""

import time
from pathlib import Path
from typing import Any, Literal

import click
from msgspec.structs import asdict

from replica_manager.cli.deploy import login_options
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import console, inert, paragraph, print_json, table
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.cli.terminal import wrapped_progress
from replica_manager.deploy.errors import DeployError, HostsFailed
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.front.certificates import Certificates
from replica_manager.deploy.hosts.front.gateways import gateway_hosts
from replica_manager.deploy.hosts.front.site_certificate.chain import utc_text
from replica_manager.deploy.hosts.front.site_certificate.keeper import Keeper, prepare
from replica_manager.deploy.interface import Options

_DIRECTORY = click.Path(path_type=Path, exists=True, file_okay=False)


@click.group()
def certificate() -> None:
    """Show or renew the site's HTTPS certificate on each host in [front]."""


@certificate.command()
@login_options
@config_option
@output_option
@click.pass_obj
def status(settings: Settings, options: Options, output: str) -> int:
    """Show the certificate that each front host serves.

    Logs in over SSH, and shows the result of each host's last check. The exit code is 3 if a host has a problem.
    """
    return ExitCode.OK if _show(settings, options, "show", output) else ExitCode.DEGRADED


@certificate.command()
@login_options
@config_option
@output_option
@click.pass_obj
def renew(settings: Settings, options: Options, output: str) -> int:
    """Give each front host a new certificate now, without a restart.

    With ACME, each host orders one, which counts against the authority's rate limits. With your own files, they are
    checked and copied. The exit code is 1 if a host keeps its previous certificate because of a problem.
    """
    return ExitCode.OK if _show(settings, options, "renew", output) else ExitCode.ERROR


def _show(settings: Settings, options: Options, action: Literal["show", "renew"], output: str) -> bool:
    """Act on each front host in turn, and print the results. Return whether no host has a problem."""
    config = settings.load()
    if not config.front.is_enabled:
        hint = "see docs/operate/address.md; the certificates of the members are renewed with `spare keys renew`"
        raise DeployError(f"cell {config.cell.name} has no [front]", hint)
    if config.front.nfs_port:
        raise DeployError("a front for NFS has no certificate", "`spare keys renew` renews those of the members")
    certificates = Certificates(config, Request(str(config.path)), options, wrapped_progress())
    if action == "renew":
        certificates.check()
    rows: list[dict[str, Any]] = []
    for host in gateway_hosts(config):
        try:
            found = certificates.run(host, action)[1]
            values = asdict(found) if found else {"error": "HAProxy is not running, or has only just started"}
        except HostsFailed as error:
            values = {"error": str(error).removeprefix(f"{host.name}: ")}
        rows.append({"host": host.name, **values})
    if output == "json":
        print_json({"hosts": rows})
    else:
        _print(rows)
    return not any(row["error"] for row in rows)


def _print(rows: list[dict[str, Any]]) -> None:
    def cells(row: dict[str, Any]) -> list[str | None]:
        times = (utc_text(row[key]) if row.get(key) else None for key in ("expires_s", "next_order_s"))
        return [row["host"], row.get("issuer"), *times, row.get("serial")]

    columns = ("HOST", "ISSUER", "EXPIRES", "NEXT ORDER", "SERIAL")
    console().print(table(columns, map(cells, rows), wide=("SERIAL",), optional=("ISSUER",)))
    for row in (one for one in rows if one["error"]):
        console().print(paragraph(row["error"], f"{row['host']}: "))


@certificate.command(hidden=True)
@click.option("--state", type=_DIRECTORY, required=True, help="HAProxy's state directory.")
@click.option("--runtime", type=_DIRECTORY, help="HAProxy's runtime directory.")
@click.option("--files", "prefix", type=click.Path(path_type=Path), help="Start of the path of each deployed file.")
def keep(state: Path, runtime: Path | None, prefix: Path | None) -> int:
    """Check this host's certificate once. With only --state, make sure that HAProxy has one to start with."""
    stop_heartbeat()
    if runtime is None or prefix is None:
        prepare(state, time.time())
        return ExitCode.OK
    files = {path.name.removeprefix(prefix.name): path.read_bytes() for path in prefix.parent.glob(f"{prefix.name}*")}
    error = Keeper(files, state, runtime, time.time, lambda line: click.echo(inert(line))).run().error
    if error:
        click.echo(f"warning: the site's certificate was not replaced: {inert(error)}", err=True)
    return ExitCode.DEGRADED if error else ExitCode.OK
