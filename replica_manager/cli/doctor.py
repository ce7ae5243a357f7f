"""`spare doctor`."""

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import console, paragraph, print_json


@click.command()
@output_option
def doctor(output: str) -> int:
    """Show what this machine lacks, and how to get it.

    The exit code is 1 if anything is missing that is not optional.
    """
    from replica_manager.admin.checks.machine import check_machine

    checks = list(check_machine())
    if output == "json":
        print_json({"checks": [check._asdict() for check in checks]})
    else:
        out = console()
        for check in checks:
            verdict = "ok" if not check.problem else "optional" if check.is_optional else "missing"
            out.print(paragraph(check.name + (f": {check.problem}" if check.problem else ""), f"{verdict:<9}"))
            if check.remedy:
                click.echo(f"{'':<9}fix: {check.remedy}")  # not wrapped, so that a command can be copied
    return ExitCode.ERROR if any(check.problem and not check.is_optional for check in checks) else ExitCode.OK
