"""`spare chaos`: injects faults on a schedule under load, and checks the outcome."""

from pathlib import Path

import click

from benchmarks.commands.options import directory_option, images_option
from replica_manager.cli.options import output_option
from replica_manager.cli.output import print_json, progress


@click.command()
@click.argument("file")
@output_option
@directory_option("chaos")
@images_option
@click.option("--seed", type=int, default=None, help="Override the seed of the schedule.")
@click.option("--check", "is_check", is_flag=True, help="Only check the schedule.")
@click.option("--plot/--no-plot", default=None, help="Draw throughput.png; by default if matplotlib is installed.")
@click.option("--skip-passed", is_flag=True, help="Show the last report instead if it passed with the same code.")
def chaos(
    file: str,
    directory: Path,
    images: Path,
    seed: int | None,
    is_check: bool,
    plot: bool | None,
    skip_passed: bool,
    output: str,
) -> None:
    """Inject faults on a schedule under load; check the outcome.

    FILE is a TOML file or the name of a shipped schedule: `quick` (every kind of fault, with a key-value store in
    child processes; two minutes), `quick-pairs` (the same with f = 2 and two faults at a time), `standard` and `pairs`
    (RUBiS in virtual machines).

    The command creates a cell on this machine and removes it at the end, also after Ctrl-C. It succeeds only if no
    request failed, no acknowledged write was lost or applied twice, no correct domain was declared faulty, all states
    are equal, and every fault was noticed. Writes report.json and events.jsonl. Needs root.
    """
    import msgspec

    from benchmarks.chaos.run import ChaosSettings, run_chaos
    from benchmarks.chaos.schedule_check import find_schedule, load_schedule

    schedule = load_schedule(find_schedule(file))
    if seed is not None:
        schedule = msgspec.structs.replace(schedule, seed=seed)
    if is_check:
        click.echo(f"{schedule.name}: {len(schedule.step)} steps, {len(schedule.faults)} faults: no errors found")
        return
    document = run_chaos(
        ChaosSettings(schedule, directory.absolute(), images.absolute(), plot, skip_passed), progress()
    )
    if output == "json":
        print_json(document)
    else:
        click.echo(document["summary"], nl=False)
        click.echo(f"report: {directory / 'report.json'}")
