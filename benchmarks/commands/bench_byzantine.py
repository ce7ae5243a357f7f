"""`spare bench byzantine`: what the modes `pbft` and `rebft` cost."""

from pathlib import Path
from typing import Any

import click

from benchmarks.commands.options import directory_option
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import print_json, progress

PARTS = ("sizes", "null", "scaling", "switch", "wide-area", "rubis")


@click.command("byzantine")
@output_option
@directory_option("bench/byzantine")
@click.option("--part", "parts", type=click.Choice(PARTS), multiple=True, help="Repeatable.  [default: all]")
@click.option("--rounds", type=click.IntRange(1, 100), default=7, show_default=True, help="A verdict needs at least 7.")
@click.option(
    "--session-s",
    type=click.FloatRange(0.1, 180),
    default=1,
    show_default=True,
    help="Length of one measurement; three times this with RUBiS.",
)
def byzantine_command(directory: Path, parts: tuple[str, ...], output: str, **numbers: Any) -> int:
    """Compare the modes rebft, pbft and spare.

    sizes: rebft against pbft with 4 KiB requests, replies or updates. null: pbft against spare. scaling: f = 2 against
    f = 1. switch: the longest wait when a server freezes. wide-area: weighted against plain quorums, simulated. rubis:
    all three modes; needs root. Domains are child processes. The exit code is 1 if a request fails.
    """
    from benchmarks.byzantine.run import run_byzantine_benchmark, summary_lines
    from benchmarks.byzantine.settings import ByzantineSettings

    settings = ByzantineSettings(directory.absolute(), tuple(dict.fromkeys(parts or PARTS)), **numbers)
    document = run_byzantine_benchmark(settings, progress())
    if output == "json":
        print_json(document)
    else:
        click.echo("\n".join(summary_lines(document)))
        click.echo(f"report: {directory / 'report.json'}")
    return ExitCode.ERROR if document["failed_requests"] else ExitCode.OK
