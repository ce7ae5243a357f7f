"""`spare bench faults` and `spare bench recovery`: what clients notice of faults and of proactive recoveries."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import click

from benchmarks.commands.options import directory_option, fresh_option, images_option
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import print_json, progress


@click.command("faults")
@output_option
@directory_option("bench/faults")
@images_option
@click.option("--driver", type=click.Choice(["libvirt", "lxc", "subprocess"]), default="libvirt", show_default=True)
@click.option(
    "--part",
    "parts",
    type=click.Choice(["wake-up", "latency", "throughput", "outage"]),
    multiple=True,
    help="Run only this part; repeatable.  [default: all]",
)
@click.option("--size", "sizes", type=click.IntRange(2, 10_000), multiple=True, help="U_max.  [default: 100, 200, 500]")
@click.option(
    "--service",
    "services",
    type=click.Choice(["key-value", "rubis"]),
    multiple=True,
    help="Service of the latency part; rubis needs an image.  [default: both]",
)
@click.option(
    "--mode", "modes", type=click.Choice(["suspended", "running"]), multiple=True, help="passive_mode.  [default: both]"
)
@click.option(
    "--fault", "faults", type=click.Choice(["lie", "kill"]), multiple=True, help="Fault to inject.  [default: both]"
)
@click.option("--samples", type=click.IntRange(1, 1000), default=5, show_default=True, help="Faults per point.")
@click.option("--quick", is_flag=True, help="A smoke test: one batch size, two samples, one round.")
def faults_command(
    directory: Path,
    images: Path,
    driver: Literal["libvirt", "lxc", "subprocess"],
    parts: tuple[Literal["wake-up", "latency", "throughput", "outage"], ...],
    sizes: tuple[int, ...],
    services: tuple[Literal["key-value", "rubis"], ...],
    modes: tuple[Literal["suspended", "running"], ...],
    faults: tuple[Literal["lie", "kill"], ...],
    samples: int,
    quick: bool,
    output: str,
) -> int:
    """Measure how long clients wait when something fails.

    The parts are: the time to pause and resume a domain; the worst-case latency of fault handling (the passive replica
    is paused and U_max - 1 updates behind when an active replica lies or is killed); the throughput after an active
    replica crashes; and the outage when a server is killed, frozen or partitioned. Virtual machines and containers need
    root; virtual machines take one to two hours. The exit code is 1 if a target is missed.
    """
    from benchmarks.faults.run import PARTS, FaultBenchmark, FaultSettings, summary_lines
    from benchmarks.faults.throughput import ThroughputSettings

    settings = FaultSettings(
        directory.absolute(),
        images.absolute(),
        driver,
        parts or PARTS,
        services or (("key-value",) if quick else FaultSettings.services),
        sizes or ((100,) if quick else FaultSettings.sizes),
        modes or (("suspended",) if quick else FaultSettings.modes),
        faults or FaultSettings.faults,
        2 if quick else samples,
        ThroughputSettings(saturation_s=2, before_s=2, after_s=3, rounds=1) if quick else ThroughputSettings(),
        ("killed",) if quick else FaultSettings.outages,
    )
    document = FaultBenchmark(settings, progress()).run()
    return _conclude(document, summary_lines(document), directory, output)


@click.command("recovery")
@output_option
@directory_option("bench/recovery")
@images_option
@click.option("--driver", type=click.Choice(["libvirt", "lxc", "subprocess"]), default="libvirt", show_default=True)
@click.option(
    "--part",
    "parts",
    type=click.Choice(["load", "large-state", "data-set", "growth"]),
    multiple=True,
    help="Run only this part; repeatable.  [default: load, large-state]",
)
@click.option(
    "--recoveries", type=click.IntRange(2, 1000), default=10, show_default=True, help="Recoveries at half load."
)
@click.option(
    "--interval-s",
    type=click.FloatRange(0, 86_400),
    default=90,
    show_default=True,
    help="Minimum time between two recoveries.",
)
@click.option("--users", type=click.IntRange(1, 2000), default=64, show_default=True, help="Emulated RUBiS users.")
@click.option(
    "--saturation-s", type=click.FloatRange(1, 3600), default=60, show_default=True, help="Time to measure saturation."
)
@click.option(
    "--values",
    type=click.IntRange(1, 1_000_000),
    default=65_536,
    show_default=True,
    help="Size of the large state, in values of 4 KiB.",
)
@click.option(
    "--data-set",
    type=click.Choice(["tiny", "small", "large"]),
    default="small",
    show_default=True,
    help="RUBiS data set of the part data-set.",
)
@click.option(
    "--cpu-weight-background",
    type=click.FloatRange(0.01, 1),
    show_default="as in a cell",
    help="CPU share of domains that boot, or load or send a snapshot.",
)
@click.option(
    "--state-mib",
    type=click.IntRange(1, 8192),
    default=256,
    show_default=True,
    help="Smaller state of the part growth.",
)
@fresh_option
def recovery_command(
    directory: Path,
    images: Path,
    driver: Literal["libvirt", "lxc", "subprocess"],
    parts: tuple[Literal["load", "large-state", "data-set", "growth"], ...],
    recoveries: int,
    interval_s: float,
    users: int,
    saturation_s: float,
    values: int,
    data_set: str,
    cpu_weight_background: float | None,
    fresh: bool,
    output: str,
    state_mib: int = 256,
) -> int:
    """Measure the duration of proactive recoveries and their effect on clients.

    The part `load` runs lightweight recoveries under the RUBiS bidding mix at half load, and one at saturation.
    `large-state` recovers a large key-value store. `data-set` runs one lightweight and one resilient recovery with a
    data set of the thesis, and `growth` recovers a state and one ten times as large under writes, which needs 17 GiB of
    memory; both always use child processes. Virtual machines and containers need root and take one to two hours. The
    same command resumes an interrupted run. The exit code is 1 if a target is missed.
    """
    from benchmarks.recovery.data_set import DataSetSettings
    from benchmarks.recovery.growth import GrowthSettings
    from benchmarks.recovery.large_state import StateSettings
    from benchmarks.recovery.run import PARTS, RecoveryBenchmark, RecoverySettings, summary_lines
    from benchmarks.recovery.session import SessionSettings

    settings = RecoverySettings(
        directory.absolute(),
        images.absolute(),
        driver,
        parts or PARTS,
        SessionSettings(recoveries, interval_s, users, saturation_s),
        StateSettings(values),
        DataSetSettings(data_set, interval_s=interval_s),
        cpu_weight_background,
        GrowthSettings(state_mib, min(saturation_s, GrowthSettings.saturation_s)),
    )
    document = RecoveryBenchmark(settings, progress()).run(is_fresh=fresh)
    return _conclude(document, summary_lines(document), directory, output)


def _conclude(document: dict[str, Any], lines: Sequence[str], directory: Path, output: str) -> int:
    """Print a report that has targets, and return the exit code."""
    if output == "json":
        print_json(document)
    else:
        for line in lines:
            click.echo(line)
        click.echo(f"report: {directory / 'report.json'}")
    return ExitCode.OK if all(target["is_met"] for target in document["bars"]) else ExitCode.ERROR
