"""`spare clock accept`."""

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import inert, print_json, time_text
from replica_manager.cli.questions import confirm_plan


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
    from replica_manager.admin.cell_view import look_at_servers, no_server_responds
    from replica_manager.admin.fault_model import fault_model
    from replica_manager.admin.operations import operations_of
    from replica_manager.protocol.control_errors import RequestRefused
    from replica_manager.protocol.health import SERVES, Kind, span_text

    config = settings.load()
    view = look_at_servers(config)
    if not view.answers:
        raise no_server_responds(config, view.silent)
    clocks = {server: answer["clock"] for server, answer in sorted(view.answers.items()) if answer.get("clock")}
    if not clocks:
        raise RequestRefused("no_effect", "no server runs a release that watches its clock", "upgrade the cell")
    if differences := [one["text"] for one in view.conditions() if one["kind"] == Kind.CLOCK_SKEW]:
        raise RequestRefused("no_effect", "; ".join(differences), "correct the clocks first")
    plan = [
        f"trust the clock of server {server}, which shows {time_text(one['now_us'])}" for server, one in clocks.items()
    ]
    ahead_us = max(one["service_ahead_us"] for one in clocks.values())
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
