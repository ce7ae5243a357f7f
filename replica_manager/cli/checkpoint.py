"""`spare checkpoint`."""

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import console, inert, print_json, report_missing, table


@click.command()
@config_option
@output_option
@click.option("--timeout", "timeout_s", type=float, default=300.0, show_default=True, help="Seconds to wait.")
@click.pass_obj
def checkpoint(settings: Settings, output: str, timeout_s: float) -> int:
    """Compare the state of all domains.

    Every active and passive replica takes a snapshot at the same sequence number. The exit code is 1 if the digests
    differ. It is 3 if they are equal, but a domain was lost on the way, or a server lacks one.
    """
    from replica_manager.admin.operations import take_checkpoint

    taken = take_checkpoint(settings.load(), timeout_s)
    is_incomplete = bool(taken.lost or taken.missing)
    if output == "json":
        document = {"point": taken.point, "digests": dict(taken.digests), "equal": taken.is_equal}
        print_json(document | {"lost": dict(taken.lost), "complete": not is_incomplete})
    else:
        console().print(table(("DOMAIN", "STATE DIGEST"), sorted(taken.digests.items())))
        verdict = "all equal" if taken.is_equal else "NOT EQUAL"
        if is_incomplete:
            absent = [*taken.lost] or [f"a domain of server {server}" for server in sorted(taken.missing)]
            verdict = f"{'equal' if taken.is_equal else verdict}, but INCOMPLETE without {', '.join(absent)}"
        click.echo(f"{len(taken.digests)} domains at sequence {taken.point}: {verdict}")
    for server, reason in sorted(taken.missing.items()):
        report_missing(f"s{server}", reason)
    for domain, reason in taken.lost.items():
        click.echo(inert(f"error: {domain} was lost during the checkpoint: {reason}"), err=True)
    if taken.lost:
        click.echo("hint: see `spare status` and `spare events` before you stop the cell", err=True)
    return ExitCode.ERROR if not taken.is_equal else ExitCode.DEGRADED if is_incomplete else ExitCode.OK
