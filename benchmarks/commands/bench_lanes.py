"""`spare bench lanes`: what concurrent reads gain."""

from pathlib import Path
from typing import Any

import click

from benchmarks.commands.options import directory_option, images_option
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import console, print_json, progress, table

WORKLOADS = ("waiting", "django", "rubis")


@click.command("lanes")
@output_option
@directory_option("bench/lanes")
@images_option
@click.option("--workload", "names", type=click.Choice(WORKLOADS), multiple=True, help="Repeatable.  [default: all]")
@click.option("--lanes", type=click.IntRange(2, 64), default=8, show_default=True, help="Lanes to compare with one.")
@click.option("--rounds", type=click.IntRange(1, 100), default=7, show_default=True, help="Interleaved repetitions.")
@click.option(
    "--session-s", type=click.FloatRange(0.1, 600), default=4, show_default=True, help="Length of one measurement."
)
def lanes_command(directory: Path, images: Path, names: tuple[str, ...], output: str, **numbers: Any) -> int:
    """Compare the read throughput of one replica with several lanes and with one.

    The workloads are reads that wait 50 ms, Django pages and the RUBiS browsing mix; the last two need root. The exit
    code is 1 if eight lanes miss a target.
    """
    from benchmarks.lanes.run import LanesSettings, run_lanes_benchmark

    settings = LanesSettings(
        directory.absolute(), images.absolute(), tuple(dict.fromkeys(names or WORKLOADS)), **numbers
    )
    document = run_lanes_benchmark(settings, progress())
    results = document["workloads"]
    if output == "json":
        print_json(document)
    else:
        columns = ("workload", "1 lane /s", f"{settings.lanes} lanes /s", "ratio", "95 % interval", "target")
        console().print(table(columns, [_row(name, one) for name, one in results.items()], right=columns[1:]))
        click.echo(f"report: {directory / 'report.json'}")
    return ExitCode.ERROR if any(one["is_within_target"] is False for one in results.values()) else ExitCode.OK


def _row(name: str, result: dict[str, Any]) -> tuple[str, ...]:
    ratio = result["ratio"]
    verdict = f"{result['target']}: {'met' if result['is_within_target'] else 'missed'}" if result["target"] else ""
    rates = (f"{result[key]:.1f}" for key in ("one_lane_rps", "many_lanes_rps"))
    return name, *rates, f"{ratio['value']:.2f}", f"{ratio['low']:.2f} to {ratio['high']:.2f}", verdict
