"""`spare drill`."""

from typing import Literal

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import print_json, progress
from replica_manager.cli.questions import confirm_plan


@click.command()
@click.argument("kind", type=click.Choice(["lie", "hang", "crash"]))
@click.argument("domain", required=False)
@click.option(
    "--wait-s",
    type=click.IntRange(1, 3600),
    default=60,
    show_default=True,
    help="How long a lie or hang waits for a request.",
)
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
    import msgspec

    from replica_manager.admin.drills import plan_drill, plan_lines, run_drill, summary_lines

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
