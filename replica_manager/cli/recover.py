"""`spare recover`."""

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import inert, print_json, progress
from replica_manager.protocol.reasons import display_reason

MARGIN_S = 300.0
"""Time allowed in addition to one boot per server, for sending, comparing and loading snapshots."""


@click.command()
@click.option("--resilient", is_flag=True, help="Also compare the state of active replicas.")
@click.option("--timeout", "timeout_s", type=float, help="Seconds to wait.  [default: as long as there is progress]")
@config_option
@output_option
@click.pass_obj
def recover(settings: Settings, resilient: bool, timeout_s: float | None, output: str) -> int:
    """Run a proactive recovery now.

    On every server, the passive replica replaces the active one, and a new domain from a clean image becomes the
    passive replica. Clients are not interrupted.

    Waits until the recovery ends. Ctrl-C stops waiting but does not stop the recovery. The exit code is 1 if a server
    was skipped; another recovery, which compares more states, then follows automatically.

    With pbft and rebft, this command has one server after the other replace its domain, and Ctrl-C stops it.
    """
    config = settings.load()
    from replica_manager.admin.operations import recover_and_wait

    limit_s = timeout_s or config.timeouts.boot_ms / 1000 * len(config.server) + MARGIN_S
    outcome = recover_and_wait(
        config, is_resilient=resilient, report=progress(), limit_s=limit_s, is_fixed=bool(timeout_s)
    )
    if output == "json":
        print_json(dict(outcome))
    else:
        left_out = "; ".join(f"server {server}: {display_reason(why)}" for server, why in outcome["given_up"].items())
        renewed = ", ".join(f"server {server}" for server in sorted(outcome["renewed"])) or "no server"
        number = f" {outcome['number']}" if outcome["number"] else ""
        click.echo(f"recovery{number} ({outcome['recovery']}) renewed {renewed}")
        if left_out:
            click.echo(f"skipped: {inert(left_out)}", err=True)
    return ExitCode.ERROR if outcome["given_up"] else ExitCode.OK
