"""The commands that act on a running cell: on a request, a domain or a server, or on all of them."""

from collections.abc import Mapping
from functools import partial
from typing import Any, Literal

import click
lazy import msgspec

from agreement.identifiers import MemberId
from replica_manager.cli.deploy import host_options, install_options
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, number_option, output_option, plan_options
from replica_manager.cli.output import console, inert, print_json, progress, report_missing, table, time_text
from replica_manager.cli.questions import confirm_plan
from replica_manager.cli.terminal import Terminal, wrapped_progress
from replica_manager.protocol.reasons import display_reason
lazy from replica_manager.admin.cell_view import look_at_servers, no_server_responds
lazy from replica_manager.admin.commands import UnknownDomain, order, resolve_all
lazy from replica_manager.admin.drills import plan_drill, plan_lines, run_drill, summary_lines
lazy from replica_manager.admin.fault_model import fault_model
lazy from replica_manager.admin.operations import operations_of, take_checkpoint
lazy from replica_manager.admin.scrubs import check_disks, note_checkpoint, reporting_waits
lazy from replica_manager.cli.host_recovery import recover_hosts
lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy.hosts.cell_file import Host
lazy from replica_manager.deploy.hosts.deployment import replace_member
lazy from replica_manager.deploy.interface import Options
lazy from replica_manager.protocol.control_errors import RequestRefused
lazy from replica_manager.protocol.control_methods import Control
lazy from replica_manager.protocol.health import SERVES, Kind, span_text
lazy from replica_manager.state.started_role import A_STANDBY, started_role

RESOLVED_MAX = 10_000
"""Maximum number of requests per `resolve`, so that a typo cannot keep the cell busy for hours."""
_IS_FINAL = {"skip": True, "retry": False}
"""Whether an action of `resolve` cannot be undone, and so needs a confirmation."""
JOIN_MARGIN_S = 120.0
"""Time allowed in addition to `boot_ms`, for contacting the cell and transferring the service state."""
MARGIN_S = 300.0
"""Time allowed in addition to one boot per server, for sending, comparing and loading snapshots."""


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
@click.option("--accept-loss", is_flag=True, help="With --skip: go on even if that may undo an acknowledged write.")
@config_option
@output_option
@plan_options
@click.pass_obj
def resolve(
    settings: Settings,
    sequence: int,
    action: Literal["skip", "retry"] | None,
    through: int | None,
    output: str,
    yes: bool,
    dry_run: bool,
    accept_loss: bool = False,
) -> int:
    """Skip or retry a request that cannot become stable.

    Request SEQUENCE stays open when more domains fail on it than the cell tolerates. `spare status` and the event
    `request_held` show its number, and `spare explain SEQUENCE` shows the votes. A skipped request can never be
    executed again, and the domains that received it are replaced.
    """
    if action is None:
        raise click.UsageError("specify --skip or --retry")
    if accept_loss and action != "skip":
        raise click.UsageError("--accept-loss needs --skip")
    if through is not None and not 0 <= through - sequence < RESOLVED_MAX:
        raise click.UsageError(f"--through must be from {sequence} to {sequence + RESOLVED_MAX - 1}, not {through}")
    config = settings.load()
    what = f"request {sequence}" if through is None else f"the open requests from {sequence} to {through}"
    operations = operations_of(config)
    if not confirm_plan(
        operations.resolve_plan(action, what), yes=yes, dry_run=dry_run, needs_answer=_IS_FINAL[action]
    ):
        return ExitCode.OK
    if through is None:
        result = operations.resolve(config, sequence, action, accepts_loss=accept_loss)
        where = f" on servers {', '.join(map(str, result['servers']))}" if "servers" in result else ""
        _print_result(output, f"{what}: {action}{where}", result)
        return ExitCode.OK
    resolved = resolve_all(config, sequence, through, action, progress(), accepts_loss=accept_loss)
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
    _print_result(output, f"{domain} is active", order(config, Control.activate(domain=domain)))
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
    Terminal(settings, yes).deployment().leave(server_id)
    _print_result(output, f"server {server_id} has left", {"server": server_id, "state": "left"})
    return ExitCode.OK


@click.command("join")
@click.argument("server_id", metavar="N", type=int)
@click.option("--timeout", "timeout_s", type=float, help="Seconds to wait.  [default: --wait, or boot_ms plus 120]")
@host_options
@config_option
@output_option
@click.pass_obj
def join_command(settings: Settings, server_id: int, timeout_s: float | None, options: Options, output: str) -> int:
    """Bring server N back into the running cell.

    Starts the server if necessary, on another host over SSH, and waits until it serves.
    """
    config = settings.load()
    require_server(config, server_id)
    limit_s = timeout_s or options.timeout_s or config.timeouts.boot_ms / 1000 + JOIN_MARGIN_S
    Terminal(settings, yes=False).deployment(options).join(server_id, limit_s)
    is_standby = started_role(config).text == A_STANDBY
    words, state = ("is part of the standby", "standby") if is_standby else ("serves", "serving")
    _print_result(output, f"server {server_id} {words}", {"server": server_id, "state": state})
    return ExitCode.OK


def require_server(config: Config, server: int) -> None:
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


def replace_command(kind: str) -> click.Command:
    """Return the command for `server` or `witness`."""

    @click.command("replace", help=f"Move {kind} N from a lost or live host to a new one, while the cell serves.")
    @click.argument("number", metavar="N", type=click.IntRange(0, 255))
    @click.option("--host", required=True, metavar="[USER@]HOST", help="The new host.")
    @click.option("--private-address", default="", metavar="HOST", help="Address for members.  [default: --host]")
    @click.option("--public-address", default="", metavar="HOST", hidden=kind != "server", help="Address for clients.")
    @host_options
    @config_option
    @plan_options
    @click.pass_obj
    def replace(
        settings: Settings, /, options: Options, number: int, host: str, yes: bool, dry_run: bool, **addresses: str
    ) -> int:
        config, target = settings.load(), Host.parse(host)
        member = MemberId.server(number) if kind == "server" else MemberId.witness(number)
        if not dry_run:
            plan = [f"prepare {target.name}", f"stop {kind} {number} if it is running, and revoke its key for good"]
            plan += [f"start it on {target.name}", f"edit {config.path}"]
            confirm_plan(plan, yes=yes, dry_run=False)
        is_well = replace_member(config, options, member, target, wrapped_progress(), dry_run=dry_run, **addresses)
        click.echo("dry run: nothing was changed" if dry_run else f"{kind} {number} runs on {target.name}")
        return ExitCode.OK if is_well else ExitCode.DEGRADED

    return replace


# -- recoveries, checkpoints and drills ----------------------------------------------------------------------


@click.command()
@click.option("--resilient", is_flag=True, help="Also compare the state of active replicas, and rebuild clean disks.")
@click.option("--timeout", "timeout_s", type=float, help="Seconds to wait.  [default: as long as there is progress]")
@click.option("--hosts", "of_hosts", is_flag=True, help="Reinstall each server's host with `host_command` instead.")
@click.option("--server", "servers", type=int, multiple=True, help="With --hosts: only this server. May be repeated.")
@click.option("--schedule", is_flag=True, help="With --hosts: keep running, and renew each host in every interval.")
@install_options
@config_option
@output_option
@plan_options
@click.pass_obj
def recover(
    settings: Settings,
    /,
    resilient: bool,
    timeout_s: float | None,
    output: str,
    *,
    options: Options,
    of_hosts: bool,
    servers: tuple[int, ...],
    **flags: bool,
) -> int:
    """Run a proactive recovery now.

    On every server, the passive replica replaces the active one, and a new domain from a clean image becomes the
    passive replica. Clients are not interrupted.

    Waits until the recovery ends. Ctrl-C stops waiting but does not stop the recovery. The exit code is 1 if a server
    was skipped; another recovery, which compares more states, then follows automatically.

    With pbft and rebft, this command has one server after the other replace its domain, and Ctrl-C stops it.

    With --hosts, one server after the other is locked out, its host is erased and deployed again, and it loads the
    state from the others. The same command resumes after an interruption. The exit code is 3 if a host was only
    rebooted. --timeout limits each wait for the servers.
    """
    config = settings.load()
    if of_hosts:
        if resilient or (servers and flags["schedule"]):
            raise click.UsageError("--hosts always compares the states, and --schedule always renews all servers")

        def limit_of(current: Config) -> float:
            return timeout_s or (current.timeouts.boot_ms + current.timeouts.state_ms) / 1000 + MARGIN_S

        return recover_hosts(settings, options, servers, limit_of, output, **flags)
    if servers or flags["schedule"] or flags["dry_run"] or options != type(options)():
        raise click.UsageError("--server, --schedule, --dry-run and the options for reaching hosts need --hosts")
    limit_s = timeout_s or config.timeouts.boot_ms / 1000 * len(config.server) + MARGIN_S
    operations, is_fixed = operations_of(config), bool(timeout_s)
    outcome = operations.recover(config, progress(), limit_s, is_resilient=resilient, is_fixed=is_fixed)
    if output == "json":
        print_json(outcome.document)
    else:
        left_out = "; ".join(f"server {server}: {display_reason(why)}" for server, why in outcome.given_up.items())
        renewed = ", ".join(f"server {server}" for server in sorted(outcome.renewed)) or "no server"
        number = f" {outcome.number}" if outcome.number else ""
        click.echo(f"recovery{number} ({outcome.recovery}) renewed {renewed}")
        if left_out:
            click.echo(f"skipped: {inert(left_out)}", err=True)
    return ExitCode.ERROR if outcome.given_up else ExitCode.OK


@click.command()
@config_option
@output_option
@click.option("--timeout", "timeout_s", type=float, default=300.0, show_default=True, help="Seconds to wait.")
@click.pass_obj
def checkpoint(settings: Settings, output: str, timeout_s: float) -> int:
    """Check the disks of all domains, and compare their states.

    Every active and passive replica checks its disk, and then takes a snapshot at the same sequence number. The cell
    replaces one that is damaged or outvoted. The exit code is 1 if a disk is damaged or the digests differ. Otherwise
    it is 3 if a check has failed, a domain was lost on the way, or a server lacks one.
    """
    config = settings.load()
    disks = check_disks(config, timeout_s)
    for domain, reason in disks.damaged.items():
        click.echo(inert(f"error: the disk of {domain} is damaged: {reason}"), err=True)
    for name, reason in disks.unchecked.items():
        click.echo(inert(f"warning: the disk of {name} was not checked: {reason}"), err=True)
    with reporting_waits(lambda: look_at_servers(config).answers, progress()):
        taken = take_checkpoint(config, timeout_s)
    is_incomplete = bool(taken.lost or taken.missing)
    if output == "json":
        document = {"point": taken.point, "digests": dict(taken.digests), "equal": taken.is_equal}
        print_json(document | {"lost": dict(taken.lost), "complete": not is_incomplete} | disks._asdict())
    else:
        console().print(table(("DOMAIN", "STATE DIGEST"), sorted(taken.digests.items())))
        verdict = "all equal" if taken.is_equal else "NOT EQUAL" if taken.digests else "none compared"
        if is_incomplete:
            absent = [*taken.lost] or [f"a domain of server {server}" for server in sorted(taken.missing)]
            verdict = f"{'equal' if taken.is_equal else verdict}, but INCOMPLETE without {', '.join(absent)}"
        verdict += f"; DAMAGED: {', '.join(disks.damaged)}" if disks.damaged else ""
        click.echo(inert(f"{len(taken.digests)} domains at sequence {taken.point}: {verdict}"))
    for server, reason in sorted(taken.missing.items()):
        report_missing(f"s{server}", reason)
    for domain, reason in taken.lost.items():
        click.echo(inert(f"error: {domain} was lost during the checkpoint: {reason}"), err=True)
    if taken.lost:
        click.echo("hint: see `spare status` and `spare events` before you stop the cell", err=True)
    if disks.damaged or not taken.is_equal:
        if output != "json":
            click.echo("hint: `spare status` shows whether the cell is replacing a replica, or cannot decide", err=True)
        return ExitCode.ERROR
    if is_incomplete or disks.unchecked:
        return ExitCode.DEGRADED
    note_checkpoint(config)
    return ExitCode.OK


@click.command()
@click.argument("kind", type=click.Choice(["lie", "hang", "crash"]))
@click.argument("domain", required=False)
@number_option("--wait-s", click.IntRange(1, 3600), default=60, help="How long a lie or hang waits for a request.")
@plan_options
@config_option
@output_option
@click.pass_obj
def drill(
    settings: Settings,
    kind: Literal["lie", "hang", "crash"],
    domain: str | None,
    wait_s: int,
    yes: bool,
    dry_run: bool,
    output: str,
) -> int:
    """Make a domain fail, and report how the cell coped.

    DOMAIN defaults to the last server's active one. Needs `[drills] enabled` and full redundancy. Exits with 0 only if
    the domain was replaced and no request failed or was refused. Ctrl-C withdraws the fault if it still can.
    """
    config = settings.load()
    order = plan_drill(config, kind, domain)
    plan = plan_lines(config, order)
    if dry_run and output == "json":
        print_json({"kind": kind, "domain": order.domain, "plan": plan})
        return ExitCode.OK
    if not confirm_plan(plan, yes=yes, dry_run=dry_run):
        return ExitCode.OK
    report = run_drill(config, kind, order.domain, progress(), wait_s=wait_s)
    if output == "json":
        print_json(msgspec.to_builtins(report))
    else:
        click.echo("\n".join(summary_lines(report)))
        if report.sequence is not None:
            click.echo(f"`spare explain {report.sequence}` shows the lie.")
    return ExitCode.OK if report.is_masked else ExitCode.ERROR


# -- clocks --------------------------------------------------------------------------------------------------


@click.group()
def clock() -> None:
    """Recover from wrong clocks."""


@clock.command()
@config_option
@output_option
@plan_options
@click.pass_obj
def accept(settings: Settings, output: str, yes: bool, dry_run: bool) -> int:
    """Confirm that the hosts' clocks are right.

    This ends the warning about a clock that has jumped. If the service's time stands still because it is ahead of the
    clocks, it is set back to them. Times that the service has stored do not change. The exit code is 3 if a server did
    not respond.
    """
    config = settings.load()
    view = look_at_servers(config)
    if not view.answers:
        raise no_server_responds(config, view.silent)
    clocks = {server: answer.clock for server, answer in sorted(view.answers.items()) if answer.clock}
    if not clocks:
        raise RequestRefused("no_effect", "no server runs a release that watches its clock", "upgrade the cell")
    if differences := [found.text for found in view.conditions() if found.kind == Kind.CLOCK_SKEW]:
        raise RequestRefused("no_effect", "; ".join(differences), "correct the clocks first")
    plan = [
        f"trust the clock of server {server}, which shows {time_text(one.now_us)}" for server, one in clocks.items()
    ]
    ahead_us = max(reading.service_ahead_us for reading in clocks.values())
    if ahead_us > config.cell.max_clock_skew_ms * 1000 and fault_model(config.cell).has_cell_state:
        step = f"set the service's time back by {span_text(ahead_us)}, so that it sees those times a second time"
        plan.append("let the service's time continue" if config.service.clock_start_us else step)
    # The question is asked in any case: the service's time can get ahead while the operator reads the plan.
    if not confirm_plan(plan, yes=yes, dry_run=dry_run):
        return ExitCode.OK
    serving_first = sorted(clocks, key=lambda server: view.state_of(server) not in SERVES)
    released_s = operations_of(config).accept_clocks(config, serving_first)
    for server, error in view.silent.items():
        click.echo(inert(f"warning: server {server} was not told: {error}"), err=True)
    if output == "json":
        print_json({"servers": list(clocks), "released_s": released_s})
    else:
        ahead = span_text(round(released_s * 1_000_000))
        released = f"; the service's time was {ahead} ahead, and runs again" if released_s else ""
        click.echo(f"the clocks are accepted{released}")
    return ExitCode.DEGRADED if view.silent else ExitCode.OK
