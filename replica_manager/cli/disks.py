"""`spare disks`: disks and logs that servers have set aside."""

from typing import Any

import click

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import no_server_responds
from replica_manager.admin.commands import TIMEOUT_S, send_command
from replica_manager.admin.connections import is_local
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.members import ask_all
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import bytes_text, console, inert, print_json, table
from replica_manager.cli.questions import confirm_plan
from replica_manager.cli.terminal import Terminal
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.former_state import hidden_state
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable
from replica_manager.protocol.control_methods import Control
from replica_manager.server.domains.disks import bytes_of, find_unused
lazy from replica_manager.admin.byzantine.operations import require_service
lazy from replica_manager.deploy.machine.implementation import one_machine

NOT_RUNNING = "its server does not run"


@click.group()
def disks() -> None:
    """List, delete and put back set-aside disks and logs.

    Servers set old disks and logs aside in case their state is needed, and delete them automatically once enough other
    domains hold the state.
    """


@disks.command("list")
@config_option
@output_option
@click.pass_obj
def list_command(settings: Settings, output: str) -> int:
    """List set-aside disks and logs, and why they are kept."""
    config = settings.load()
    for path in hidden_state(config):
        click.echo(f"an unfinished restore, import or upgrade keeps {inert(path)}", err=True)
    found, unknown = _find(config)
    if output == "json":
        print_json({"set_aside": found, "unknown": unknown})
    elif found:
        rows = [(one["server"], one["path"], bytes_text(one["bytes"]), one["kept_because"] or "-") for one in found]
        console().print(table(("SERVER", "PATH", "SIZE", "KEPT BECAUSE"), rows))
    else:
        click.echo(_nothing(unknown))
    return ExitCode.OK


@disks.command()
@click.argument("paths", metavar="[PATH]...", nargs=-1, type=click.Path())
@click.option("--force", is_flag=True, help="Delete the given paths even if the cell may need them after a fault.")
@config_option
@output_option
@plan_options
@click.pass_obj
def prune(settings: Settings, paths: tuple[str, ...], force: bool, output: str, yes: bool, dry_run: bool) -> int:
    """Delete set-aside disks and logs that are not needed.

    If PATHs are given, only those are deleted. Even with --force, nothing is deleted unless enough domains hold the
    state for the cell to serve.
    """
    if force and not paths:
        raise click.UsageError("--force needs the paths to delete; `spare disks list` shows them")
    config = settings.load()
    listed, unknown = _find(config)
    found = [disk for disk in listed if not paths or disk["path"] in paths]
    for path in sorted(set(paths) - {disk["path"] for disk in found}):
        raise click.BadParameter(f"{path} is not set aside; see `spare disks list`", param_hint="PATH")
    chosen = [disk for disk in found if not disk["kept_because"] or (force and disk["kept_because"] != NOT_RUNNING)]
    if chosen and not confirm_plan([_step(disk) for disk in chosen], yes=yes, dry_run=dry_run):
        return ExitCode.OK
    if chosen and fault_model(config.cell).liars_max:
        require_service(config)  # otherwise these disks may be the last copies of the state
    kept = {disk["path"]: disk["kept_because"] for disk in found if disk not in chosen}
    for disk in chosen:
        kept |= send_command(config, disk["server"], Control.prune(paths=[disk["path"]], force=force))["kept"]
    deleted = [disk["path"] for disk in chosen if disk["path"] not in kept]
    if output == "json":
        print_json({"deleted": deleted, "kept": kept, "unknown": unknown})
    else:
        lines = [*(f"deleted {path}" for path in deleted), *(f"kept {path}: {why}" for path, why in kept.items())]
        click.echo("\n".join(map(inert, lines)) or _nothing(unknown))
    return ExitCode.ERROR if paths and kept else ExitCode.OK


@disks.command("put-back")
@click.argument("time")
@config_option
@plan_options
@click.pass_obj
def put_back(settings: Settings, time: str, yes: bool, dry_run: bool) -> int:
    """Undo --fresh in a stopped one-machine cell.

    The logs and disks named *.former-cell-TIME become the cell's state again, and the present ones are kept in the same
    way. Use the cell file of that time. If the command is interrupted, repeat it.
    """
    one_machine(settings.load(), Terminal(settings, yes, dry_run)).put_back(time)
    return ExitCode.OK


def _step(one: dict[str, Any]) -> str:
    risk = f"at risk: {one['kept_because']}" if one["kept_because"] else "nothing is at risk"
    return f"delete {one['path']} ({bytes_text(one['bytes'])}); {risk}"


def _nothing(unknown: list[int]) -> str:
    return "nothing is set aside" + (" on the servers that respond" if unknown else "")


def _find(config: Config) -> tuple[list[dict[str, Any]], list[int]]:
    """Ask each server what it has set aside. Also return the servers on other hosts that do not respond.

    For a stopped server on this machine, list all its disks, because only the running server knows which are in use.
    """
    listings, errors = ask_all(config, Control.set_aside(), timeout_s=TIMEOUT_S)
    found: list[dict[str, Any]] = [
        {**file, "server": server} for server, listing in listings.items() for file in listing["set_aside"]
    ]
    unknown: dict[int, ControlError] = {}
    for server, error in errors.items():
        if not isinstance(error, ControlUnavailable) and not fault_model(config.cell).liars_max:
            raise error
        if isinstance(error, ControlUnavailable) and is_local(config, MemberId.server(server)):
            found += [
                {"server": server, "path": str(one.path), "bytes": bytes_of(one.path), "kept_because": NOT_RUNNING}
                for one in find_unused(config, server)
            ]
        else:
            unknown[server] = error
    if len(unknown) == len(config.server):
        raise no_server_responds(config, unknown)
    for number, error in unknown.items():
        click.echo(f"s{number}: unknown: {inert(error)}", err=True)
    return sorted(found, key=lambda file: file["server"]), list(unknown)
