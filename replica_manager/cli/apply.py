"""`spare cell apply`, `spare server reload` and `spare witness reload`."""

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, plan_options
from replica_manager.cli.output import inert
from replica_manager.cli.terminal import Terminal
lazy from replica_manager.admin.commands import TIMEOUT_S
lazy from replica_manager.admin.connections import connect, members_of
lazy from replica_manager.deploy.machine.implementation import one_machine
lazy from replica_manager.protocol.control_methods import Control


@click.command()
@click.option("--restart", "restarts_all", is_flag=True, help="Restart every member, even if nothing has changed.")
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=1),
    help="Seconds to wait for each member.  [default: twice boot_ms plus two minutes]",
)
@config_option
@plan_options
@click.pass_obj
def apply(settings: Settings, restarts_all: bool, timeout_s: float | None, yes: bool, dry_run: bool) -> int:
    """Apply the edited cell file to a running one-machine cell.

    The members reload the settings that allow it. For other settings, and after an upgrade of SPARE, they are restarted
    one at a time. The cell keeps serving, and raises no alarm. `spare deploy` does the same.
    """
    one_machine(settings.load(), Terminal(settings, yes, dry_run)).apply(restarts_all=restarts_all, limit_s=timeout_s)
    return ExitCode.OK


def reload_command(kind: str) -> click.Command:
    """Return `spare server reload` or `spare witness reload`."""

    @click.command("reload", short_help=f"Make {kind} N read its cell file again.")
    @click.argument("number", metavar="N", type=int)
    @config_option
    @click.pass_obj
    def reload(settings: Settings, number: int) -> int:
        """Make member N read the cell file on its own host again. `systemctl reload` runs this command.

        If the file is invalid, or changes a setting that needs a restart, the member keeps all its former settings.
        """
        config = settings.load()
        members = [one for one in members_of(config) if (one.is_server, one.number) == (kind == "server", number)]
        if not members:
            raise click.BadParameter(f"the cell has no {kind} {number}", param_hint="N")
        with connect(config, members[0], TIMEOUT_S) as client:
            changed = client.call(Control.reload())["changed"]
        click.echo(inert(f"{kind} {number} has reloaded {', '.join(changed) or 'its unchanged settings'}"))
        return ExitCode.OK

    return reload
