"""`spare resolve`, `spare activate`, `spare retire`, and `spare server leave`, `spare server join`."""

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from replica_manager.cli.deploy import host_options, wrapped_progress
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import inert, print_json, progress
from replica_manager.cli.questions import confirm_plan

if TYPE_CHECKING:
    from replica_manager.config.schema import Config
    from replica_manager.hosts.deployment import Options

RESOLVED_MAX = 10_000
"""Maximum number of requests per `resolve`, so that a typo cannot keep the cell busy for hours."""
_IS_FINAL = {"skip": True, "retry": False}
"""Whether an action of `resolve` cannot be undone, and so needs a confirmation."""
JOIN_MARGIN_S = 120.0
"""Time allowed in addition to `boot_ms`, for contacting the cell and transferring the service state."""


@click.command()
@click.argument("sequence", type=click.IntRange(min=1))
@click.option(
    "--skip",
    "action",
    flag_value="skip",
    help="Abort the request. Its client gets an error and the state does not change.",
)
@click.option("--retry", "action", flag_value="retry", help="Execute the request again after a repair.")
@click.option(
    "--through",
    type=click.IntRange(min=1),
    help="Apply the same action to all open requests up to this sequence number.",
)
@config_option
@output_option
@plan_options
@click.pass_obj
def resolve(
    settings: Settings,
    sequence: int,
    action: str | None,
    through: int | None,
    output: str,
    yes: bool,
    dry_run: bool,
) -> int:
    """Skip or retry a request that cannot become stable.

    Request SEQUENCE stays open when more domains fail on it than the cell tolerates. `spare status` and the event
    `request_held` show its number, and `spare explain SEQUENCE` shows the votes. A skipped request can never be
    executed again, and the domains that received it are replaced.
    """
    if action is None:
        raise click.UsageError("specify --skip or --retry")
    if through is not None and not 0 <= through - sequence < RESOLVED_MAX:
        raise click.UsageError(f"--through must be from {sequence} to {sequence + RESOLVED_MAX - 1}, not {through}")
    config = settings.load()
    what = f"request {sequence}" if through is None else f"the open requests from {sequence} to {through}"
    from replica_manager.admin.operations import operations_of

    operations = operations_of(config)
    if not confirm_plan(
        operations.resolve_plan(action, what), yes=yes, dry_run=dry_run, needs_answer=_IS_FINAL[action]
    ):
        return ExitCode.OK
    if through is None:
        result = operations.resolve(config, sequence, action)
        where = f" on servers {', '.join(map(str, result['servers']))}" if "servers" in result else ""
        _print_result(output, f"{what}: {action}{where}", result)
        return ExitCode.OK
    from replica_manager.admin.commands import resolve_all

    resolved = resolve_all(config, sequence, through, action, progress())
    document = {"sequence": sequence, "through": through, "action": action, "resolved": resolved}
    _print_result(output, f"{len(resolved)} of requests {sequence} to {through}: {action}", document)
    return ExitCode.OK


@click.command()
@click.argument("domain")
@config_option
@output_option
@plan_options
@click.pass_obj
def activate(settings: Settings, domain: str, output: str, yes: bool, dry_run: bool) -> int:
    """Make the passive replica DOMAIN active.

    The cell automatically returns to its normal number of active domains as soon as that is safe.
    """
    config = settings.load()
    if not confirm_plan([f"make {domain} active"], yes=yes, dry_run=dry_run, needs_answer=False):
        return ExitCode.OK
    from replica_manager.admin.commands import order

    _print_result(output, f"{domain} is active", order(config, "activate", domain=domain))
    return ExitCode.OK


@click.command()
@click.argument("domain")
@click.option("--reason", default="the operator retired it", show_default=True, help="Recorded in the audit log.")
@config_option
@output_option
@plan_options
@click.pass_obj
def retire(settings: Settings, domain: str, reason: str, output: str, yes: bool, dry_run: bool) -> int:
    """Destroy DOMAIN and replace it with a new domain."""
    from replica_manager.admin.commands import UnknownDomain
    from replica_manager.admin.operations import operations_of

    config, confirm = settings.load(), partial(confirm_plan, yes=yes, dry_run=dry_run)
    try:
        result = operations_of(config).retire(config, domain, reason, confirm, progress())
    except UnknownDomain as error:
        raise click.BadParameter(str(error), param_hint="DOMAIN") from error
    if result is not None:
        _print_result(output, f"{domain} is retired", result)
    return ExitCode.OK


@click.command("leave")
@click.argument("server_id", metavar="N", type=int)
@config_option
@output_option
@plan_options
@click.pass_obj
def leave_command(settings: Settings, server_id: int, output: str, yes: bool, dry_run: bool) -> int:
    """Remove server N from the cell for maintenance.

    The server exits and keeps its disks. The cell tolerates one fault fewer until the server joins again.
    """
    config = settings.load()
    require_server(config, server_id)
    plan = [
        f"make server {server_id} leave the cell, unless the others have too few domains",
        "stop its process and its domains, and keep their disks",
        "risk an outage if more faults occur than the remaining servers tolerate",
    ]
    if not confirm_plan(plan, yes=yes, dry_run=dry_run):
        return ExitCode.OK
    from replica_manager.admin.cell_view import servers_here
    from replica_manager.admin.maintenance import leave_from_afar
    from replica_manager.lab.directories import require_own
    from replica_manager.lab.membership import leave

    if server_id not in servers_here(config):
        leave_from_afar(config, server_id, progress())
    else:
        if config.cell.kind == "one-machine":  # cells of hosts have no owner markers
            require_own(config)
        leave(config, server_id, progress())
    _print_result(output, f"server {server_id} has left", {"server": server_id, "state": "left"})
    return ExitCode.OK


@click.command("join")
@click.argument("server_id", metavar="N", type=int)
@click.option("--timeout", "timeout_s", type=float, help="Seconds to wait.  [default: boot_ms plus two minutes]")
@host_options
@config_option
@output_option
@click.pass_obj
def join_command(settings: Settings, server_id: int, timeout_s: float | None, options: "Options", output: str) -> int:
    """Bring server N back into the running cell.

    Starts the server if necessary, on another host over SSH, and waits until it serves.
    """
    config = settings.load()
    require_server(config, server_id)
    limit_s = timeout_s or config.timeouts.boot_ms / 1000 + JOIN_MARGIN_S
    if config.cell.kind == "one-machine":
        from replica_manager.lab.directories import require_own
        from replica_manager.lab.membership import join
        from replica_manager.lab.network.cell_network import network_of

        require_own(config)
        join(config, server_id, network_of(config), progress(), limit_s)
    else:
        _join_on_host(config, server_id, options, limit_s)
    _print_result(output, f"server {server_id} serves", {"server": server_id, "state": "serving"})
    return ExitCode.OK


def _join_on_host(config: "Config", server: int, options: "Options", limit_s: float) -> None:
    from dataclasses import replace

    from agreement.identifiers import MemberId
    from replica_manager.admin.cell_view import ask_status
    from replica_manager.admin.connections import is_local
    from replica_manager.admin.maintenance import wait_until_joined
    from replica_manager.hosts.deployment import start_member
    from replica_manager.hosts.errors import DeployError
    from replica_manager.protocol.control_errors import AccessDenied, ControlError, ProcessError

    member, by_hand = MemberId.server(server), f"start it on its host: systemctl start spare-server@{server}"
    status = ask_status(config, member)
    if isinstance(status, ControlError):
        if is_local(config, member):
            raise click.UsageError(f"{by_hand}; it then joins automatically")
        if isinstance(status, AccessDenied):
            raise AccessDenied(str(status), f"{by_hand}\n{status.hint}") from status
        try:
            options = replace(options, timeout_s=options.timeout_s or round(limit_s))
            start_member(config, options, member, wrapped_progress())
        except DeployError as error:
            raise ProcessError(str(error), f"{error.hint}\nor {by_hand}".lstrip()) from error
    wait_until_joined(config, server, progress(), limit_s)


def require_server(config: "Config", server: int) -> None:
    """Raise a usage error if the cell has no server with this id."""
    known = [one.id for one in config.server]
    if server not in known:
        there = ", ".join(map(str, known))
        raise click.BadParameter(f"the cell has no server {server}; it has {there}", param_hint="N")


def _print_result(output: str, sentence: str, document: Mapping[str, Any]) -> None:
    if output == "json":
        print_json(dict(document))
    else:
        click.echo(inert(sentence, multiline=True))
