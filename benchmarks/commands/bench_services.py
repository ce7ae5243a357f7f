"""`spare bench services`: the overhead of the generic adapter, and of a whole cell."""

from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from benchmarks.commands.options import directory_option, images_option
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import console, print_json, progress, table

SERVICES = ("wordpress", "mediawiki", "dokuwiki", "django")
CELL_SERVICES = ("wordpress", "django")
"""These accept the same edit again and again. A wiki would report a conflict."""


@click.command("services")
@output_option
@directory_option("bench/services")
@images_option
@click.option("--service", "names", type=click.Choice(SERVICES), multiple=True, help="Repeatable.  [default: all]")
@click.option("--rounds", type=click.IntRange(1, 1000), default=10, show_default=True, help="Interleaved repetitions.")
@click.option("--cell", is_flag=True, help="Compare a whole cell with the service alone; WordPress and Django only.")
@click.option("--lanes", type=click.IntRange(1, 64), default=1, show_default=True, help="With --cell: per replica.")
@click.option("--clients", type=click.IntRange(1, 256), default=8, show_default=True, help="With --cell.")
@click.option("--session-s", type=click.FloatRange(0.5, 600), default=3, show_default=True, help="With --cell.")
def services_command(
    directory: Path, images: Path, names: tuple[str, ...], rounds: int, cell: bool, output: str, **load: Any
) -> int:
    """Measure the overhead of the generic adapter, or of a cell, for each example service.

    Runs the service alone, and with the shim and state capture. The exit code is 1 if a service misses the target. With
    --cell, it measures throughput, latency and CPU time of a cell of child processes instead. Missing images are built.
    Needs root.
    """
    if cell:
        return _measure_cells(names or CELL_SERVICES, directory, images, rounds, output, load)
    for name in load:
        if click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"--{name.replace('_', '-')} needs --cell")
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


def _measure_cells(
    names: tuple[str, ...], directory: Path, images: Path, rounds: int, output: str, load: dict[str, Any]
) -> int:
    from benchmarks.evaluation.figure import Figure, figure_lines
    from benchmarks.sites.in_cell import CellSettings, run_in_cell

    if others := [name for name in names if name not in CELL_SERVICES]:
        raise click.UsageError(f"--cell has no load for {others[0]}; choose {' or '.join(CELL_SERVICES)}")
    settings = CellSettings(directory.absolute() / "in-cell", images.absolute(), rounds, **load)
    document = run_in_cell(list(dict.fromkeys(names)), settings, progress())
    if output == "json":
        print_json(document)
    else:
        click.echo("\n".join(figure_lines([Figure(**one) for one in document["figures"]])))
        click.echo(f"report: {settings.directory / 'report.json'}")
    return ExitCode.OK
