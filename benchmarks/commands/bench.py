"""`spare bench`: measurements, each a report under var/bench."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import click

from benchmarks.commands.bench_services import services_command
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import console, print_json, progress, table

fresh_option = click.option("--fresh", is_flag=True, help="Measure anew; earlier samples are moved aside.")


@click.group()
def bench() -> None:
    """Measure; every command writes a report with the command that made it."""


bench.add_command(services_command)


@bench.command("run")
@output_option
@click.option("--profile", "name", type=click.Choice(["quick", "full"]), default="quick", show_default=True)
@click.option(
    "--directory",
    type=click.Path(path_type=Path),
    default=None,
    show_default="var/bench/PROFILE",
    help="Of everything.",
)
@click.option("--images", type=click.Path(path_type=Path), default=Path("var/images"), show_default=True)
@click.option(
    "--driver",
    type=click.Choice(["subprocess", "native", "lxc", "libvirt"]),
    default="subprocess",
    show_default=True,
    help="native: virtual machines where a probe shows that KVM works, else containers.",
)
@click.option(
    "--part",
    "parts",
    type=click.Choice(["load", "scaling", "growth", "updates", "faults", "recovery"]),
    multiple=True,
    help="Only this one; may be repeated.  [default: all]",
)
@click.option(
    "--mode",
    "modes",
    type=click.Choice(["alone", "crash", "appbft", "spare"]),
    multiple=True,
    help="Only this one; may be repeated.  [default: all]",
)
@click.option("--service", type=click.Choice(["rubis", "key-value"]), default="rubis", show_default=True)
@click.option("--data-set", "data_sets", type=click.Choice(["tiny", "small", "large"]), multiple=True)
@click.option("--batch", "batches", type=click.IntRange(1, 1_000_000), multiple=True, help="U_max; figures: the first.")
@click.option("--f", "faults", type=click.IntRange(1, 16), multiple=True, help="Under the main load.")
@click.option("--clients", type=click.IntRange(1, 50_000), multiple=True, help="With think time.")
@click.option("--saturating-clients", type=click.IntRange(1, 50_000), default=None, help="Without think time.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=None, help="Figures are judged from 7 on.")
@click.option("--session-s", type=click.FloatRange(0.1, 540), default=None, help="One measurement under load.")
@click.option("--timeline-s", type=click.FloatRange(0, 540), default=None, help="CPU time over time; 0: leave it out.")
@fresh_option
def run_command(output: str, name: str, directory: Path | None, images: Path, fresh: bool, **wishes: Any) -> int:
    """Reproduce the evaluation of the thesis: figures, tables and pictures in the directory.

    Systems of all modes are up together and take turns; CPU time, network bytes, disk writes, memory and, where the
    machine tells, energy are counted beside throughput and latency.  Every point is kept when it is measured: the same
    command goes on where it was interrupted.  What fails is tried again, and skipped after three attempts; the exit
    code is 1 then.  quick takes up to 20 minutes, full up to 8 hours.  RUBiS runs in child processes, or with --driver
    lxc in containers, at native speed; as root each server has networks of its own, and what they carry is told apart.
    """
    from benchmarks.evaluation.profile import IMAGES_DATA_SET, PROFILES, adjusted
    from benchmarks.evaluation.run import Evaluation, RunSettings

    if wishes["driver"] != "subprocess" and set(wishes["data_sets"]) - {IMAGES_DATA_SET}:
        raise click.UsageError(f"images carry the data set {IMAGES_DATA_SET}; any other needs --driver subprocess")
    if wishes["driver"] == "native":
        from benchmarks.evaluation.native_speed import native_driver

        wishes["driver"] = native_driver(images.absolute(), progress())
    place = (directory or Path("var/bench") / name).absolute()
    settings = RunSettings(place, images.absolute(), adjusted(PROFILES[name], **wishes), is_fresh=fresh)
    outcome = Evaluation(settings, progress()).run()
    if output == "json":
        print_json(outcome.document)
    else:
        click.echo(outcome.text, nl=False)
        click.echo(f"results: {place / 'results.json'}; pictures: {place / 'plots'}")
    return ExitCode.ERROR if outcome.document["skipped"] else ExitCode.OK


@bench.command("null")
@output_option
@click.option("--directory", type=click.Path(path_type=Path), default=Path("var/bench/null"), show_default=True)
@click.option("--session-s", type=click.FloatRange(1, 600), default=8, show_default=True, help="One measurement.")
@click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True, help="Interleaved repetitions.")
@click.option(
    "--memory-requests",
    type=click.IntRange(0, 100_000_000),
    default=1_000_000,
    show_default=True,
    help="Requests after which the managers' memory is looked at; 0: leave it out.",
)
@click.option(
    "--durability",
    "durabilities",
    type=click.Choice(("sync", "async", "none")),
    multiple=True,
    default=("sync",),
    show_default=True,
    help="Several: a cell for each, measured in turn.",
)
@click.option(
    "--mode",
    "modes",
    type=click.Choice(("spare", "crash", "appbft")),
    multiple=True,
    default=("spare",),
    show_default=True,
    help="Several: a cell for each; crash and appbft are baselines.",
)
def null_command(
    directory: Path,
    session_s: float,
    rounds: int,
    memory_requests: int,
    durabilities: tuple[Literal["sync", "async", "none"], ...],
    modes: tuple[Literal["spare", "crash", "appbft"], ...],
    output: str,
) -> None:
    """What replication costs when the service costs nothing: report.json in the directory.

    Subprocess domains with the key-value service, f = 1, witnesses, 128-byte requests, everything on this machine,
    the agreement log synced; beside it, interleaved, the same client against the bare service.
    """
    from benchmarks.null.run import NullSettings, run_null_benchmark

    settings = NullSettings(
        directory.absolute(),
        session_s,
        rounds=rounds,
        memory_requests=memory_requests,
        durabilities=tuple(dict.fromkeys(durabilities)),
        modes=tuple(dict.fromkeys(modes)),
    )
    report = run_null_benchmark(settings, progress())
    if output == "json":
        print_json(report)
        return
    for row in report["runs"]:
        latency = row["latency_ms"]
        click.echo(
            f"{row['system']:>13} {row['clients']:>3} clients: {row['throughput_rps']:>9.1f}/s  "
            f"p50 {latency['p50']:.3f} ms  p99 {latency['p99']:.3f} ms"
        )
        for name, microseconds in row["cpu_us_per_request"].items():
            click.echo(f"{'':>15}{name:<16} {microseconds:>8.1f} µs CPU per request")
    for system, figures in report["replication"].items():
        for name in ("fsyncs_per_request", "votes_per_request", "witness_messages"):
            click.echo(f"{system}, {name}: {figures[name]}")
    click.echo(f"report: {directory / 'report.json'}")


@bench.command("faults")
@output_option
@click.option("--directory", type=click.Path(path_type=Path), default=Path("var/bench/faults"), show_default=True)
@click.option("--images", type=click.Path(path_type=Path), default=Path("var/images"), show_default=True)
@click.option("--driver", type=click.Choice(["libvirt", "lxc", "subprocess"]), default="libvirt", show_default=True)
@click.option(
    "--part",
    "parts",
    type=click.Choice(["wake-up", "latency", "throughput", "outage"]),
    multiple=True,
    help="Only this one; may be repeated.  [default: all]",
)
@click.option("--size", "sizes", type=click.IntRange(2, 10_000), multiple=True, help="U_max.  [default: 100, 200, 500]")
@click.option(
    "--service",
    "services",
    type=click.Choice(["key-value", "rubis"]),
    multiple=True,
    help="Of the latency; rubis not with child processes.  [default: both]",
)
@click.option(
    "--mode", "modes", type=click.Choice(["suspended", "running"]), multiple=True, help="passive_mode.  [default: both]"
)
@click.option("--fault", "faults", type=click.Choice(["lie", "kill"]), multiple=True, help="[default: both]")
@click.option("--samples", type=click.IntRange(1, 1000), default=5, show_default=True, help="Faults per point.")
@click.option("--quick", is_flag=True, help="One batch size, two samples, one round: to see that it works.")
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
    """How long clients wait when something fails: report.json and pictures in the directory.

    Latency of fault handling in its worst case (the passive domain sleeps, U_max - 1 updates wait for it, an active
    domain lies or is killed), throughput after the crash of an active domain, time without service when a server is
    killed, frozen or cut off; and how long a domain takes to sleep and to wake up.  Key-value service, and the latency
    of RUBiS; with virtual machines or containers it needs root, with virtual machines an hour or two.  The exit code
    is 1 if a bar is missed.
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


@bench.command("agreement")
@output_option
@click.option("--directory", type=click.Path(path_type=Path), default=Path("var/bench/agreement"), show_default=True)
@click.option(
    "--system",
    "systems",
    type=click.Choice(["spare", "etcd", "pysyncobj"]),
    multiple=True,
    help="Only this one; may be repeated.  [default: all that are installed]",
)
@click.option(
    "--durability",
    "durabilities",
    type=click.Choice(["sync", "none"]),
    multiple=True,
    help="Only this one: acknowledged when durable at a quorum, or without any sync.  [default: both]",
)
@click.option(
    "--outstanding",
    type=click.IntRange(1, 4096),
    multiple=True,
    help="Requests under way; may be repeated.  [default: 1, 16, 128]",
)
@click.option(
    "--payload-bytes",
    type=click.IntRange(1, 512 * 1024),
    multiple=True,
    help="May be repeated.  [default: 64, 1024, 16384]",
)
@click.option("--rounds", type=click.IntRange(1, 100), default=7, show_default=True, help="Interleaved repetitions.")
@click.option("--session-s", type=click.FloatRange(0.5, 600), default=4, show_default=True, help="One measurement.")
@click.option("--warm-up-s", type=click.FloatRange(0.1, 60), default=1, show_default=True, help="Before each of them.")
def agreement_command(
    directory: Path,
    systems: tuple[Literal["spare", "etcd", "pysyncobj"], ...],
    durabilities: tuple[Literal["sync", "none"], ...],
    outstanding: tuple[int, ...],
    payload_bytes: tuple[int, ...],
    rounds: int,
    session_s: float,
    warm_up_s: float,
    output: str,
) -> None:
    """The agreement stage alone beside etcd and PySyncObj: report.json and figures in the directory.

    Three members per system in processes of their own, on loopback; one process of clients with so many requests
    under way.  Every figure has its 95 % interval; ratios are taken within each round.  What is not installed is left
    out and named: etcd is the Debian package etcd-server, the rest comes with pip install 'spare[agreement-bench]'.
    With the defaults half an hour; the same command goes on where it was interrupted.
    """
    from benchmarks.replicated_logs.benchmark import LogSettings, run_log_benchmark
    from benchmarks.replicated_logs.rows import NUMBER_COLUMNS, TABLE_COLUMNS, table_rows

    settings = LogSettings(
        directory.absolute(),
        tuple(dict.fromkeys(systems)),
        tuple(dict.fromkeys(durabilities)) or LogSettings.durabilities,
        tuple(dict.fromkeys(outstanding)) or LogSettings.outstanding,
        tuple(dict.fromkeys(payload_bytes)) or LogSettings.payload_bytes,
        rounds,
        warm_up_s,
        session_s,
    )
    document = run_log_benchmark(settings, progress())
    if output == "json":
        print_json(document)
        return
    title = f"medians, rounds: {rounds}; ratios with their 95 % interval"
    console().print(table(TABLE_COLUMNS, table_rows(document), title=title, right=NUMBER_COLUMNS))
    for system, note in document["notes"].items():
        click.echo(f"{system} {document['settings']['versions'][system]}: {note}")
    for row in document["left_out"]:
        click.echo(f"left out with durability {row['durability']}: {row['system']}: {row['reason']}")
    click.echo(f"report: {directory / 'report.json'}")


@bench.command("profile")
@output_option
@click.option("--directory", type=click.Path(path_type=Path), default=Path("var/bench/profile"), show_default=True)
@click.option("--service", type=click.Choice(["key-value", "rubis"]), default="key-value", show_default=True)
@click.option("--clients", type=click.IntRange(1, 4096), default=64, show_default=True)
@click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True, help="Interleaved repetitions.")
@click.option("--session-s", type=click.FloatRange(1, 600), default=10, show_default=True, help="One measurement.")
@click.option("--rate-hz", type=click.IntRange(5, 500), default=50, show_default=True, help="Samples per second.")
def profile_command(
    directory: Path,
    service: Literal["key-value", "rubis"],
    clients: int,
    rounds: int,
    session_s: float,
    rate_hz: int,
    output: str,
) -> None:
    """Where the CPU time of a request goes: report.json and flame graphs in the directory.

    A cell of child processes.  py-spy (pip install 'spare[profile]') samples both managers in every other session, and
    wrapper and application server of RUBiS; CPU times are those of the sessions between, and how much sampling slows
    the cell down is said.  Needs root, or the right to trace processes.
    """
    from benchmarks.request_profile.benchmark import ProfileSettings, run_profile
    from benchmarks.request_profile.rows import summary_lines

    settings = ProfileSettings(directory.absolute(), service, clients, rounds, session_s, rate_hz=rate_hz)
    document = run_profile(settings, progress())
    if output == "json":
        print_json(document)
        return
    for line in summary_lines(document):
        click.echo(line)
    click.echo(f"report: {directory / 'report.json'}, flame graphs beside it")


@bench.command("recovery")
@output_option
@click.option("--directory", type=click.Path(path_type=Path), default=Path("var/bench/recovery"), show_default=True)
@click.option("--images", type=click.Path(path_type=Path), default=Path("var/images"), show_default=True)
@click.option("--driver", type=click.Choice(["libvirt", "lxc", "subprocess"]), default="libvirt", show_default=True)
@click.option(
    "--part",
    "parts",
    type=click.Choice(["load", "large-state", "data-set"]),
    multiple=True,
    help="Only this one; may be repeated.  [default: load, large-state]",
)
@click.option("--recoveries", type=click.IntRange(2, 1000), default=10, show_default=True, help="At half load.")
@click.option(
    "--interval-s",
    type=click.FloatRange(0, 86_400),
    default=90,
    show_default=True,
    help="From the end of one to the begin of the next, at least.",
)
@click.option("--users", type=click.IntRange(1, 2000), default=64, show_default=True, help="Of the auction site.")
@click.option(
    "--saturation-s", type=click.FloatRange(1, 3600), default=60, show_default=True, help="Time to measure saturation."
)
@click.option(
    "--values",
    type=click.IntRange(1, 1_000_000),
    default=65_536,
    show_default=True,
    help="Of 4 KiB each: the large state.",
)
@click.option(
    "--data-set",
    type=click.Choice(["tiny", "small", "large"]),
    default="small",
    show_default=True,
    help="Of the part data-set.",
)
@click.option(
    "--cpu-weight-background",
    type=click.FloatRange(0.01, 1),
    show_default="that of a cell",
    help="Share of a busy processor for auction sites that boot, are filled or give their state.",
)
@fresh_option
def recovery_command(
    directory: Path,
    images: Path,
    driver: Literal["libvirt", "lxc", "subprocess"],
    parts: tuple[Literal["load", "large-state", "data-set"], ...],
    recoveries: int,
    interval_s: float,
    users: int,
    saturation_s: float,
    values: int,
    data_set: str,
    cpu_weight_background: float | None,
    fresh: bool,
    output: str,
) -> int:
    """What clients notice of proactive recoveries, and how long those take: report.json and pictures in the directory.

    Under the bidding mix of the auction site, at half of its saturation throughput, lightweight recoveries in a row,
    and one at saturation; then one recovery of a key-value store with a large state.  With --part data-set one
    lightweight and one resilient recovery of the auction site with a data set of the thesis, a few requests a second
    beside them, in child processes whatever the driver.  The exit code is 1 if a bar is missed.  With virtual machines
    or containers it needs root, and an hour or two; the same command goes on with the part that was interrupted.
    """
    from benchmarks.recovery.data_set import DataSetSettings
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
        cpu_weight_background or RecoverySettings.cpu_weight_background,
    )
    document = RecoveryBenchmark(settings, progress()).run(is_fresh=fresh)
    return _conclude(document, summary_lines(document), directory, output)


def _conclude(document: dict[str, Any], lines: Sequence[str], directory: Path, output: str) -> int:
    """Print a report that has bars; return the exit code."""
    if output == "json":
        print_json(document)
    else:
        for line in lines:
            click.echo(line)
        click.echo(f"report: {directory / 'report.json'}")
    return ExitCode.OK if all(bar["is_met"] for bar in document["bars"]) else ExitCode.ERROR
