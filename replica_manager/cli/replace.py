"""`spare server replace` and `spare witness replace`."""

from typing import TYPE_CHECKING

import click

from agreement.identifiers import MemberId
from replica_manager.cli.deploy import host_options, wrapped_progress
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, plan_options
from replica_manager.cli.questions import confirm_plan

if TYPE_CHECKING:
    from replica_manager.hosts.deployment import Options


def replace_command(kind: str) -> click.Command:
    """Return the command for `server` or `witness`."""

    @click.command("replace", help=f"Move {kind} N from a lost host to a new one, while the cell serves.")
    @click.argument("number", metavar="N", type=click.IntRange(0, 255))
    @click.option("--host", required=True, metavar="[USER@]HOST", help="The new host.")
    @click.option("--private-address", default="", metavar="HOST", help="Its address for members.  [default: --host]")
    @click.option("--public-address", default="", metavar="HOST", hidden=kind != "server", help="And for clients.")
    @host_options
    @config_option
    @plan_options
    @click.pass_obj
    def replace(
        settings: Settings, /, options: "Options", number: int, host: str, yes: bool, dry_run: bool, **addresses: str
    ) -> int:
        from replica_manager.hosts.cell_file import Host
        from replica_manager.hosts.deployment import replace_member

        config, target = settings.load(), Host.parse(host)
        member = MemberId.server(number) if kind == "server" else MemberId.witness(number)
        if not dry_run:
            plan = [f"revoke the key of {kind} {number} for good", f"set it up on {target.name}", f"edit {config.path}"]
            confirm_plan(plan, yes=yes, dry_run=False)
        replace_member(config, options, member, target, wrapped_progress(), dry_run=dry_run, **addresses)
        click.echo("dry run: nothing was changed" if dry_run else f"{kind} {number} runs on {target.name}")
        return ExitCode.OK

    return replace
