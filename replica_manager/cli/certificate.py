"""`spare certificate`: the HTTPS certificates of the front hosts."""

import time
from pathlib import Path

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.output import inert
from replica_manager.cli.streams import stop_heartbeat

_DIRECTORY = click.Path(path_type=Path, exists=True, file_okay=False)


@click.group()
def certificate() -> None:
    """Show or renew the site's HTTPS certificate on each host in [front]."""


@certificate.command(hidden=True)
@click.option("--state", type=_DIRECTORY, required=True, help="HAProxy's state directory.")
@click.option("--runtime", type=_DIRECTORY, help="HAProxy's runtime directory.")
@click.option("--files", "prefix", type=click.Path(path_type=Path), help="Start of the path of each deployed file.")
def keep(state: Path, runtime: Path | None, prefix: Path | None) -> int:
    """Check this host's certificate once. With only --state, make sure that HAProxy has one to start with."""
    from replica_manager.hosts.site_certificate.keeper import Keeper, prepare

    stop_heartbeat()
    if runtime is None or prefix is None:
        prepare(state, time.time())
        return ExitCode.OK
    files = {path.name.removeprefix(prefix.name): path.read_bytes() for path in prefix.parent.glob(f"{prefix.name}*")}
    status = Keeper(files, state, runtime, time.time, lambda line: click.echo(inert(line))).run()
    if status.error:
        click.echo(f"warning: the site's certificate was not replaced: {inert(status.error)}", err=True)
    return ExitCode.DEGRADED if status.error else ExitCode.OK
