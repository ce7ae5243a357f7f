"""`spare keys init|issue|renew|show`."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import console, print_json, table

if TYPE_CHECKING:
    from replica_manager.config.schema import Config


@click.group()
def keys() -> None:
    """Manage the members' keys and certificates.

    In a one-machine cell, `spare cell up` and the supervisor do this automatically. For a cell of hosts, run `init` and
    `issue` on the operator's machine, and `renew` every week. Copy three files to each member: authority.crt,
    MEMBER.crt and MEMBER.key.
    """


def _directory(config: "Config") -> Path:
    from replica_manager.config.paths import CellPaths

    return CellPaths.of(config).keys


@keys.command()
@config_option
@click.pass_obj
def init(settings: Settings) -> int:
    """Create the cell's certificate authority if it is missing."""
    from replica_manager.admin.pki.keys import init as make_authority

    config = settings.load()
    made = make_authority(_directory(config), config.cell.name)
    click.echo(f"authority of cell {config.cell.name} {'created' if made else 'already exists'}: {_directory(config)}")
    return ExitCode.OK


@keys.command()
@config_option
@click.option("--always", is_flag=True, help="Also replace certificates that are still valid.")
@click.pass_obj
def issue(settings: Settings, always: bool) -> int:
    """Issue keys and certificates to members that need them.

    A member needs them if they are missing, invalid or due for renewal.
    """
    from replica_manager.lab.up import issue_keys

    config = settings.load()
    issued = issue_keys(config, _directory(config), always=always)
    click.echo(f"issued: {', '.join(issued) or 'nothing, all certificates are valid'}")
    return ExitCode.OK


@keys.command()
@config_option
@click.option("--always", is_flag=True, help="Also renew certificates that are not due.")
@click.pass_obj
def renew(settings: Settings, always: bool) -> int:
    """Renew certificates that are due, keeping their addresses."""
    from replica_manager.admin.pki.keys import renew as renew_keys
    from replica_manager.config.key_files import member_name

    config = settings.load()
    renewed = [member_name(member) for member in renew_keys(_directory(config), config.cell.name, always=always)]
    click.echo(f"renewed: {', '.join(renewed) or 'nothing is due'}")
    return ExitCode.OK


@keys.command()
@config_option
@output_option
@click.pass_obj
def show(settings: Settings, output: str) -> int:
    """Show the identity and expiry date of each certificate."""
    from replica_manager.admin.pki.keys import show as read_certificates

    found = read_certificates(_directory(settings.load()))
    rows = [(one.name, one.identity, one.expires.strftime("%Y-%m-%d %H:%M UTC")) for one in found]
    if output == "json":
        fields = ("name", "identity", "expires")
        print_json({"certificates": [dict(zip(fields, row, strict=True)) for row in rows]})
    else:
        console().print(table(("NAME", "IDENTITY", "EXPIRES"), rows))
    return ExitCode.OK
