"""`spare bench services`: the overhead of the generic adapter."""

from pathlib import Path
from typing import Any

import click

from benchmarks.commands.options import directory_option, images_option
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import console, print_json, progress, table

SERVICES = ("wordpress", "mediawiki", "dokuwiki", "django")


@click.command("services")
@output_option
@directory_option("bench/services")
@images_option
@click.option("--service", "names", type=click.Choice(SERVICES), multiple=True, help="Repeatable.  [default: all]")
@click.option("--rounds", type=click.IntRange(1, 1000), default=10, show_default=True, help="Runs of the user's flow.")
def services_command(directory: Path, images: Path, names: tuple[str, ...], rounds: int, output: str) -> int:
    """Measure the overhead of the generic adapter for each example service.

    Runs the service alone, and with the shim and state capture, without a cell. Missing images are built. Needs root.
    The exit code is 1 if a service misses the target.
    """
    from benchmarks.sites.overhead import RATIO_MAX, run_overhead

    results: dict[str, Any] = run_overhead(names or SERVICES, images.absolute(), rounds, directory, progress())
    if output == "json":
        print_json(results)
    else:
        columns = ("service", "requests", "alone ms", "wrapped ms", "ratio", "until idle", f"at most {RATIO_MAX}")
        keys = ("requests", "alone_ms", "wrapped_ms", "ratio", "ratio_until_idle")
        rows = [
            (name, *(one[key] for key in keys), "yes" if one["is_within_target"] else "no")
            for name, one in results.items()
        ]
        console().print(table(columns, rows, right=columns[1:]))
        click.echo(f"report: {directory / 'report.json'}")
    return ExitCode.OK if all(one["is_within_target"] for one in results.values()) else ExitCode.ERROR
