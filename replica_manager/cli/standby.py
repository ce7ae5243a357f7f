"""`spare standby`."""

from functools import partial
from pathlib import Path

import click

from replica_manager.cli.deploy import install_options, login_options
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import DEFAULT_FILE, Settings, config_option, plan_options
from replica_manager.cli.output import progress
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.cli.terminal import Terminal, exit_code
lazy from replica_manager.admin.fault_model import fault_model
lazy from replica_manager.config.loader import load
lazy from replica_manager.deploy import pairs
lazy from replica_manager.deploy.interface import Options
lazy from replica_manager.deploy.machine.follower_process import stop_follower
lazy from replica_manager.proxy_startup.standby import sockets_of
lazy from replica_manager.state.standby.procedures import Cells

_standby_argument = click.argument("place", metavar="STANDBY", type=click.Path(path_type=Path, exists=True))


@click.group()
def standby() -> None:
    """Keep a second cell up to date, and switch to it.

    Run these commands in the primary's directory. STANDBY is the directory or the cell file of the other cell.
    """


@standby.command()
@_standby_argument
@click.option("--wait", "waits", is_flag=True, help="Hold replies until the standby has their effects (pbft, rebft).")
@click.option("--fresh", is_flag=True, help="Stop the other cell and replace its state, if it has one.")
@install_options
@config_option
@plan_options
@click.pass_obj
def create(
    settings: Settings, place: Path, waits: bool, fresh: bool, options: Options, yes: bool, dry_run: bool
) -> int:
    """Start a standby from a backup of this cell.

    This cell keeps serving. After an interruption, run the command again, with --fresh if the other cell has a state by
    then. For an existing standby, it only copies the updates and applies --wait.
    """
    cells = _cells(settings, place)
    other = Terminal(Settings(cells.standby.path), yes=True).deployment(options)
    operator = Terminal(settings, yes, dry_run)
    return exit_code(pairs.create(cells, other, operator, options, waits=waits, fresh=fresh, place=place))


@standby.command()
@_standby_argument
@config_option
@click.pass_obj
def follow(settings: Settings, place: Path) -> int:
    """Keep copying this cell's updates to the standby.

    On hosts, `spare deploy` runs this command. It ends after a detachment or a promotion. A second follower waits until
    the first one stops.
    """
    stop_heartbeat()
    cells = _cells(settings, place)
    cells.follow(partial(stop_follower, cells.primary, cells.standby))
    return ExitCode.OK


@standby.command()
@_standby_argument
@click.option("--accept-loss", is_flag=True, help="Promote even if the standby may lack acknowledged writes.")
@login_options
@config_option
@plan_options
@click.pass_obj
def promote(settings: Settings, place: Path, accept_loss: bool, options: Options, yes: bool, dry_run: bool) -> int:
    """Make the standby serve in place of this cell.

    If this cell can be reached, its writes are stopped and copied first, and nothing is lost. It can return only as a
    new standby.
    """
    pairs.promote(_cells(settings, place), Terminal(settings, yes, dry_run), options, accepts_loss=accept_loss)
    return ExitCode.OK


@standby.command()
@click.option("--force", is_flag=True, help="Detach even if that loses writes which only the standby has.")
@login_options
@config_option
@plan_options
@click.pass_obj
def detach(settings: Settings, force: bool, options: Options, yes: bool, dry_run: bool) -> int:
    """Let this cell go on without its standby.

    Replies stop waiting, and the standby can no longer be promoted. It need not be reachable.
    """
    pairs.detach(settings.load(), Terminal(settings, yes, dry_run), options, force=force)
    return ExitCode.OK


def _cells(settings: Settings, place: Path) -> Cells:
    primary, other = settings.load(), load(place / DEFAULT_FILE if place.is_dir() else place)
    if not fault_model(other.cell).has_proxy:
        return Cells(primary, other, progress())
    sockets = click.get_current_context().with_resource(sockets_of(other, is_leaving=False))
    return Cells(primary, other, progress(), sockets)
