"""`spare chaos`: injects faults on a schedule under load, and checks the outcome."""

from pathlib import Path
from typing import Any

import click
lazy import msgspec

from benchmarks.commands.options import directory_option, images_option, show
from replica_manager.cli.options import output_option
from replica_manager.cli.output import progress
lazy from benchmarks.chaos.byzantine.faults import faults_of
lazy from benchmarks.chaos.byzantine.run import ByzantineChaosSettings, run_byzantine_chaos
lazy from benchmarks.chaos.run import ChaosSettings, run_chaos
lazy from benchmarks.chaos.schedule import find_schedule, load_schedule


@click.command()
@click.argument("file")
@output_option
@directory_option("chaos")
@images_option
@click.option("--seed", type=int, default=None, help="Override the seed of the schedule.")
@click.option("--check", "is_check", is_flag=True, help="Only check the schedule.")
@click.option("--plot/--no-plot", default=None, help="Draw throughput.png; by default if matplotlib is installed.")
@click.option("--skip-passed", is_flag=True, help="Show the last report instead if it passed with the same code.")
@click.option(
    "--mode",
    type=click.Choice(["pbft", "rebft", "minbft", "reminbft"]),
    help="The mode of the cell; required with `byzantine`.",
)
@click.option("--fault", "faults", multiple=True, metavar="NAME", help="With `byzantine`: only this fault. Repeatable.")
def chaos(
    file: str,
    directory: Path,
    images: Path,
    seed: int | None,
    is_check: bool,
    plot: bool | None,
    skip_passed: bool,
    output: str,
    mode: str | None = None,
    faults: tuple[str, ...] = (),
) -> None:
    """Inject faults on a schedule under load; check the outcome.

    FILE is a TOML file or the name of a shipped schedule: `quick` (every kind of fault, with a key-value store in
    child processes; two minutes), `quick-pairs` (the same with f = 2 and two faults at a time), `standard` and `pairs`
    (RUBiS in virtual machines).

    The command creates a cell on this machine and removes it at the end, also after Ctrl-C. It succeeds only if no
    request failed, no acknowledged write was lost or applied twice, no correct domain was declared faulty, all states
    are equal, and every fault was noticed. Writes report.json and events.jsonl. Needs root.

    `spare chaos byzantine --mode MODE` instead makes whole servers misbehave, one fault at a time, in under three
    minutes: wrong-replies, wrong-updates, wrong-state-parts, wrong-reads, flood, killed-server, equivocating-leader,
    censoring-leader, frozen-leader, wiped-server and power-cut. Only the power cut needs root. minbft and reminbft also
    get misused-tpm, and need swtpm. reminbft has no wrong-reads, because it orders its reads.
    """
    if file == "byzantine" and (mode or not Path(file).is_file()):
        if is_check or plot or skip_passed:
            raise click.UsageError("--check, --plot and --skip-passed apply only to schedules")
        document = _run_byzantine(mode, faults, directory.absolute(), seed)
        show(document, output, document["summary"].splitlines(), directory)
        return
    if mode or faults:
        raise click.UsageError("--mode and --fault apply only to `spare chaos byzantine`")
    schedule = load_schedule(find_schedule(file))
    if seed is not None:
        schedule = msgspec.structs.replace(schedule, seed=seed)
    if is_check:
        click.echo(f"{schedule.name}: {len(schedule.step)} steps, {len(schedule.faults)} faults: no errors found")
        return
    document = run_chaos(
        ChaosSettings(schedule, directory.absolute(), images.absolute(), plot, skip_passed), progress()
    )
    show(document, output, document["summary"].splitlines(), directory)


def _run_byzantine(mode: str | None, faults: tuple[str, ...], directory: Path, seed: int | None) -> dict[str, Any]:
    if mode is None:
        raise click.UsageError("`spare chaos byzantine` needs --mode pbft or --mode rebft, or minbft or reminbft")
    if unknown := [name for name in faults if name not in faults_of(mode)]:
        raise click.BadParameter(
            f"{unknown[0][:40]!r} is not one of {', '.join(faults_of(mode))}", param_hint="--fault"
        )
    settings = ByzantineChaosSettings(mode, directory, faults or tuple(faults_of(mode)), 1 if seed is None else seed)
    return run_byzantine_chaos(settings, progress())
