"""`spare bench`: the benchmarks. Each one writes a report to a directory of its own."""

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from benchmarks.commands.options import (
    choices_option,
    counts_option,
    directory_option,
    fresh_option,
    images_option,
    judged_rounds_option,
    parts_option,
    rounds_option,
    session_option,
    show,
)
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import choice_option, driver_option, number_option, output_option
from replica_manager.cli.output import console, print_json, progress, table
from replica_manager.system.directories import data_directory
lazy from benchmarks.byzantine.settings import ByzantineSettings
lazy from benchmarks.etcd.run import EtcdSettings, run_etcd_benchmark
lazy from benchmarks.evaluation.profile import IMAGES_DATA_SET, PROFILES, adjusted
lazy from benchmarks.evaluation.run import Evaluation, RunSettings, native_driver
lazy from benchmarks.faults.throughput import ThroughputSettings
lazy from benchmarks.harness.figure import report_table
lazy from benchmarks.lanes.run import LanesSettings, run_lanes_benchmark
lazy from benchmarks.recovery.fresh_machine import FreshMachineSettings
lazy from benchmarks.recovery.large_state import GrowthSettings
lazy from benchmarks.recovery.restarts import RestartSettings
lazy from benchmarks.recovery.session import SessionSettings
lazy from benchmarks.sites.in_cell import CellSettings, run_in_cell
lazy from benchmarks.sites.outside_costs import run_outside
lazy from benchmarks.sites.overhead import RATIO_MAX, run_overhead
lazy from benchmarks.sql.run import SqlSettings, run_sql_benchmark
lazy from benchmarks.stores.run import StoreSettings, run_store_benchmark


@click.group()
def bench() -> None:
    """Run a benchmark and write a report."""


def _chosen(options: dict[str, Any]) -> dict[str, Any]:
    """Drop the duplicates from repeatable options, and omit those that were not given, so that defaults apply."""
    return {
        name: tuple(dict.fromkeys(value)) if isinstance(value, tuple) else value
        for name, value in options.items()
        if value != ()
    }


# -- the evaluation, the null service and etcd -----------------------------------------------------------------


@bench.command("run")
@output_option
@click.option("--profile", "name", type=click.Choice(["quick", "full"]), default="quick", show_default=True)
@click.option(
    "--directory",
    type=click.Path(path_type=Path),
    help="Directory for the results.  [default: bench/PROFILE in the data directory]",
)
@images_option
@choice_option(
    "--driver",
    ["subprocess", "native", "lxc", "libvirt"],
    default="subprocess",
    help="native: virtual machines if KVM works, else containers.",
)
@parts_option("load", "scaling")
@choices_option(
    "--mode", "modes", ["alone", "crash", "appbft", "spare"], "Measure only this mode; repeatable.  [default: all]"
)
@choice_option("--service", ["rubis", "key-value"], default="rubis")
@choices_option("--data-set", "data_sets", ["tiny", "small", "large"])
@counts_option("--batch", "batches", 1_000_000, "Update batch size (U_max); repeatable.")
@choice_option("--passive-mode", ["suspended", "running", "stopped"], default="suspended")
@counts_option("--f", "faults", 16, "Faults to tolerate; repeatable.")
@counts_option("--clients", "clients", 50_000, "Clients with think time; repeatable.")
@click.option("--saturating-clients", type=click.IntRange(1, 50_000), help="Clients without think time.")
@click.option("--rounds", type=click.IntRange(1, 1000), help="Rounds; a verdict needs at least 7.")
@click.option("--session-s", type=click.FloatRange(0.1, 540), help="Length of one measurement.")
@click.option("--timeline-s", type=click.FloatRange(0, 540), help="Length of the CPU timeline; 0 omits it.")
@fresh_option
def run_command(output: str, name: str, directory: Path | None, images: Path, fresh: bool, **choices: Any) -> int:
    """Compare the cost of a cell with that of the baselines, with tables and plots.

    Cells of all modes run side by side and are measured in turn: throughput, latency, CPU time, network bytes, disk
    writes, memory and, where the machine reports it, energy. The profile `quick` takes up to 20 minutes, `full` up to 8
    hours. The same command resumes an interrupted run. A measurement that fails three times is skipped, and the exit
    code is 1. As root, each server gets its own networks, whose traffic is counted separately.
    """
    if choices["driver"] != "subprocess" and set(choices["data_sets"]) - {IMAGES_DATA_SET}:
        raise click.UsageError(
            f"images contain only the data set {IMAGES_DATA_SET}; use --driver subprocess for another one"
        )
    if choices["driver"] == "native":
        choices["driver"] = native_driver(images.absolute(), progress())
    place = (directory or data_directory() / "bench" / name).absolute()
    settings = RunSettings(place, images.absolute(), adjusted(PROFILES[name], **choices), is_fresh=fresh)
    outcome = Evaluation(settings, progress()).run()
    if output == "json":
        print_json(outcome.document)
    else:
        click.echo(outcome.text, nl=False)
        click.echo(f"results: {place / 'results.json'}; pictures: {place / 'plots'}")
    return ExitCode.ERROR if outcome.document["skipped"] else ExitCode.OK


@bench.command("null")
@output_option
@directory_option("bench/null")
@session_option(default_s=2, least_s=0.1)
@judged_rounds_option
@click.option("--plain-python", is_flag=True, help="Compare the first cell with one whose servers are not compiled.")
@number_option(
    "--memory-requests",
    click.IntRange(0, 100_000_000),
    default=1_000_000,
    help="Measure the memory of the servers after this many requests; 0 omits it.",
)
@click.option(
    "--durability",
    "durabilities",
    type=click.Choice(("sync", "async", "none")),
    multiple=True,
    default=("sync",),
    show_default=True,
    help="Log durability; repeatable, with one cell for each.",
)
@click.option(
    "--mode",
    "modes",
    type=click.Choice(("spare", "crash", "appbft")),
    multiple=True,
    default=("spare",),
    show_default=True,
    help="Cell mode; repeatable. crash and appbft are baselines.",
)
def null_command(directory: Path, plain_python: bool, output: str, **options: Any) -> None:
    """Measure the cost of replication with a service that does no work.

    Runs the key-value service in child processes with f = 1 and 128-byte reads and writes. In turn, the same client
    measures the service without replication.
    """
    from benchmarks.null.run import NullSettings, run_null_benchmark, summary_lines

    settings = NullSettings(directory.absolute(), has_plain_python=plain_python, **_chosen(options))
    document = run_null_benchmark(settings, progress())
    show(document, output, summary_lines(document), directory)


@bench.command("etcd")
@output_option
@directory_option("bench/etcd")
@click.option("--clients", type=click.IntRange(1, 512), multiple=True, default=(1, 64), show_default=True)
@number_option("--payload-bytes", click.IntRange(1, 512 * 1024), default=128, help="Value size.")
@click.option("--shared-connection", is_flag=True, help="Use one connection for all clients, instead of one each.")
@judged_rounds_option
@session_option(default_s=2, least_s=0.5)
def etcd_command(directory: Path, output: str, **options: Any) -> None:
    """Compare a whole cell of the key-value service with etcd.

    Both run on loopback, tolerate one fault, and sync their logs before they acknowledge a write. Each client writes
    its own key. Needs the Debian package etcd-server. The same command resumes an interrupted run.
    """

    document = run_etcd_benchmark(EtcdSettings(directory.absolute(), **_chosen(options)), progress())
    show(document, output, report_table(document), directory)


# -- faults and recoveries -------------------------------------------------------------------------------------


@bench.command("faults")
@output_option
@directory_option("bench/faults")
@images_option
@driver_option()
@parts_option("latency", "throughput", "outage")
@click.option("--size", "sizes", type=click.IntRange(2, 10_000), multiple=True, help="U_max.  [default: 100, 200, 500]")
@choices_option(
    "--service",
    "services",
    ["key-value", "rubis"],
    "Service of the latency part; rubis needs an image.  [default: both]",
)
@choices_option("--mode", "modes", ["suspended", "running", "stopped"], "passive_mode.  [default: the first two]")
@choices_option("--fault", "faults", ["lie", "kill"], "Fault to inject.  [default: both]")
@number_option("--samples", click.IntRange(1, 1000), default=5, help="Faults per point.")
@click.option("--quick", is_flag=True, help="A smoke test: one batch size, two samples, one round.")
def faults_command(directory: Path, images: Path, quick: bool, output: str, **options: Any) -> int:
    """Measure how long clients wait when something fails.

    The parts are: the worst-case latency of fault handling (the passive replica is paused and U_max - 1 updates behind
    when an active replica lies or is killed); the throughput after an active replica crashes; and the outage when a
    server is killed, frozen or partitioned. Virtual machines and containers need root; virtual machines take one to two
    hours. The same command resumes an interrupted run. The exit code is 1 if a target is missed.
    """
    from benchmarks.faults.run import FaultSettings, run_fault_benchmark, summary_lines

    options = {name: value for name, value in options.items() if value != ()}
    if quick:
        options = {"services": ("key-value",), "sizes": (100,), "modes": ("suspended",), **options, "samples": 2}
        options["throughput"] = ThroughputSettings(saturation_s=2, before_s=2, after_s=3, rounds=1)
        options["outages"] = ("killed",)
    settings = FaultSettings(directory.absolute(), images.absolute(), **options)
    document = run_fault_benchmark(settings, progress())
    return _conclude(document, summary_lines(document), directory, output)


@bench.command("recovery")
@output_option
@directory_option("bench/recovery")
@images_option
@driver_option()
@choices_option(
    "--part",
    "parts",
    ["load", "growth", "fresh-machine", "restarts"],
    "Run only this part; repeatable.  [default: load]",
)
@number_option("--recoveries", click.IntRange(2, 1000), default=10, help="Recoveries at half load.")
@number_option("--interval-s", click.FloatRange(0, 86_400), default=90, help="Minimum time between two recoveries.")
@number_option("--users", click.IntRange(1, 2000), default=64, help="Emulated RUBiS users.")
@number_option("--saturation-s", click.FloatRange(1, 3600), default=60, help="Time to measure saturation.")
@click.option(
    "--cpu-weight-background",
    type=click.FloatRange(0.01, 1),
    show_default="as in a cell",
    help="CPU share of domains that boot, or load or send a snapshot.",
)
@number_option("--state-mib", click.IntRange(1, 8192), default=256, help="Smaller state of the part growth.")
@click.option("--recipe", default="rubis-mariadb", show_default=True, help="Image of the part fresh-machine.")
@rounds_option(summary="Rounds of the part fresh-machine.")
@click.option(
    "--database-mib",
    type=click.IntRange(1, 65_536),
    nargs=2,
    default=(200, 2048),
    show_default=True,
    help="The two states of the part restarts.",
)
@number_option("--missed-writes", click.IntRange(1, 1_000_000), default=1000, help="Writes while a server is away.")
@number_option("--restarts", click.IntRange(1, 100), default=3, help="Restarts and returns with each state.")
@choice_option(
    "--repair", ["immediate", "next-recovery"], default="immediate", help="[cell] repair in the part restarts."
)
@fresh_option
def recovery_command(directory: Path, images: Path, fresh: bool, output: str, **options: Any) -> int:
    """Measure the duration of proactive recoveries and their effect on clients.

    The part `load` runs lightweight recoveries under the RUBiS bidding mix at half load, and one at saturation.
    `growth` recovers a state and one ten times as large under writes, which needs 17 GiB of memory. `restarts` times a
    cell restart and a server's return with two sizes of a MariaDB database, and needs root. These two always use child
    processes. Virtual machines and containers need root and take one to two hours. The same command resumes an
    interrupted run. The exit code is 1 if a target is missed.

    `fresh-machine` compares the time to restore a virtual machine with the time to boot it, whatever the driver.
    """
    from benchmarks.recovery.run import PARTS, RecoveryBenchmark, RecoverySettings, summary_lines

    settings = RecoverySettings(
        directory.absolute(),
        images.absolute(),
        options["driver"],
        tuple(dict.fromkeys(options["parts"])) or PARTS,
        SessionSettings(options["recoveries"], options["interval_s"], options["users"], options["saturation_s"]),
        options["cpu_weight_background"],
        GrowthSettings(options["state_mib"], min(options["saturation_s"], GrowthSettings.saturation_s)),
        FreshMachineSettings(options["recipe"], options["rounds"]),
        RestartSettings(options["database_mib"], options["missed_writes"], options["restarts"], options["repair"]),
    )
    document = RecoveryBenchmark(settings, progress(), is_fresh=fresh).run()
    return _conclude(document, summary_lines(document), directory, output)


def _conclude(document: dict[str, Any], lines: Sequence[str], directory: Path, output: str) -> int:
    """Print a report that has targets, and return the exit code."""
    show(document, output, lines, directory)
    return ExitCode.OK if all(target["is_met"] for target in document["bars"]) else ExitCode.ERROR


# -- the Byzantine modes ---------------------------------------------------------------------------------------

PARTS = ("sizes", "tpm", "null", "reads", "scaling", "selective", "standby", "fabric", "switch", "wide-area", "rubis")


@bench.command("byzantine")
@output_option
@directory_option("bench/byzantine")
@choices_option("--part", "parts", PARTS, "Repeatable.  [default: all but reads and fabric]")
@judged_rounds_option
@session_option(default_s=1, least_s=0.1, most_s=180, summary="Length of one measurement; three times this with RUBiS.")
def byzantine_command(directory: Path, parts: tuple[str, ...], output: str, **numbers: Any) -> int:
    """Compare the modes rebft, pbft and spare.

    sizes: rebft against pbft with 4 KiB requests, replies or updates. null: pbft against spare. reads: only the reads
    of null. scaling: f = 2 against f = 1. switch: the longest wait when a server freezes. wide-area: weighted against
    plain quorums, simulated. selective: selective execution against plain pbft, with synthetic writes of 10 ms.
    standby: writes that wait for a standby against writes in one cell. tpm: reminbft against minbft; needs swtpm.
    fabric: the ordering service against null writes. rubis: all three modes; needs root. Domains are child processes.
    The exit code is 1 if a request fails.
    """
    from benchmarks.byzantine.run import run_byzantine_benchmark, summary_lines

    parts = parts or tuple(part for part in PARTS if part not in ("reads", "fabric"))
    settings = ByzantineSettings(directory.absolute(), tuple(dict.fromkeys(parts)), **numbers)
    document = run_byzantine_benchmark(settings, progress())
    show(document, output, summary_lines(document), directory)
    return ExitCode.ERROR if document["failed_requests"] else ExitCode.OK


# -- lanes -----------------------------------------------------------------------------------------------------

WORKLOADS = ("waiting", "django", "rubis")


@bench.command("lanes")
@output_option
@directory_option("bench/lanes")
@images_option
@choices_option("--workload", "names", WORKLOADS, "Repeatable.  [default: all]")
@number_option("--lanes", click.IntRange(2, 64), default=8, help="Lanes to compare with one.")
@rounds_option()
@session_option(default_s=4, least_s=0.1)
def lanes_command(directory: Path, images: Path, names: tuple[str, ...], output: str, **numbers: Any) -> int:
    """Compare the read throughput of one replica with several lanes and with one.

    The workloads are reads that wait 50 ms, Django pages and the RUBiS browsing mix; the last two need root. The exit
    code is 1 if eight lanes miss a target.
    """
    settings = LanesSettings(
        directory.absolute(), images.absolute(), tuple(dict.fromkeys(names or WORKLOADS)), **numbers
    )
    document = run_lanes_benchmark(settings, progress())
    results = document["workloads"]
    if output != "json":
        columns = ("workload", "1 lane /s", f"{settings.lanes} lanes /s", "ratio", "95 % interval", "target")
        rows = [_row(name, result) for name, result in results.items()]
        console().print(table(columns, rows, right=columns[1:]))
    show(document, output, (), directory)
    return ExitCode.ERROR if any(row["is_within_target"] is False for row in results.values()) else ExitCode.OK


def _row(name: str, result: dict[str, Any]) -> tuple[str, ...]:
    ratio = result["ratio"]
    verdict = f"{result['target']}: {'met' if result['is_within_target'] else 'missed'}" if result["target"] else ""
    rates = (f"{result[key]:.1f}" for key in ("one_lane_rps", "many_lanes_rps"))
    return name, *rates, f"{ratio['value']:.2f}", f"{ratio['low']:.2f} to {ratio['high']:.2f}", verdict


# -- wrapped services ------------------------------------------------------------------------------------------

SERVICES = ("wordpress", "mediawiki", "dokuwiki", "django")
CELL_SERVICES = ("wordpress", "django")
"""These accept the same edit again and again. A wiki would report a conflict."""
CELL_LOADS, SHOP_LOADS = ("reads", "10% writes", "writes"), ("write", "mail", "lookup", "effect")


@bench.command("services")
@output_option
@directory_option("bench/services")
@images_option
@choices_option("--service", "names", SERVICES, "Repeatable.  [default: all]")
@rounds_option(default=10, most=1000)
@click.option("--cell", is_flag=True, help="Compare a whole cell with the service alone; WordPress and Django only.")
@click.option("--outside", is_flag=True, help="Like --cell, for a shop's requests with a mail or an outside call.")
@choices_option("--load", "loads", CELL_LOADS + SHOP_LOADS, "With --cell or --outside; repeatable.  [default: all]")
@number_option("--lanes", click.IntRange(1, 64), default=1, help="With --cell: per replica.")
@click.option("--kept", is_flag=True, help="With --cell: keep the server, and also measure the idle cell.")
@number_option("--clients", click.IntRange(1, 256), default=8, help="With --cell or --outside.")
@session_option(default_s=3, least_s=0.5, summary="With --cell or --outside.")
def services_command(
    directory: Path, images: Path, names: tuple[str, ...], cell: bool, outside: bool, output: str, **load: Any
) -> int:
    """Measure the overhead of the generic adapter, or of a cell, for each example service.

    Runs the service alone, and with the shim and state capture. The exit code is 1 if a service misses the target. With
    --cell, it measures throughput, latency and CPU time of a cell of child processes instead. Missing images are built.
    Needs root.
    """
    rounds = load.pop("rounds")
    load["loads"] = tuple(dict.fromkeys(load["loads"]))
    for name in load["loads"]:
        if name not in (SHOP_LOADS if outside else CELL_LOADS if cell else ()):
            raise click.UsageError(f"--load '{name}' needs {'--outside' if name in SHOP_LOADS else '--cell'}")
    if outside and load["kept"]:
        raise click.UsageError("--kept needs --cell")
    if outside:
        return _measure_outside(names, directory, images, rounds, output, load)
    if cell:
        return _measure_cells(names or CELL_SERVICES, directory, images, rounds, output, load)
    for name in load:
        if click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"--{name.replace('_', '-')} needs --cell")
    results: dict[str, Any] = run_overhead(names or SERVICES, images.absolute(), rounds, directory, progress())
    if output != "json":
        columns = ("service", "requests", "alone ms", "wrapped ms", "ratio", "until idle", f"at most {RATIO_MAX}")
        keys = ("requests", "alone_ms", "wrapped_ms", "ratio", "ratio_until_idle")
        rows = [
            (name, *(row[key] for key in keys), "yes" if row["is_within_target"] else "no")
            for name, row in results.items()
        ]
        console().print(table(columns, rows, right=columns[1:]))
    show(results, output, (), directory)
    return ExitCode.OK if all(row["is_within_target"] for row in results.values()) else ExitCode.ERROR


def _measure_outside(
    names: tuple[str, ...], directory: Path, images: Path, rounds: int, output: str, load: dict[str, Any]
) -> int:
    if names:
        raise click.UsageError("--outside measures its own shop; remove --service")
    if find_spec("aiosmtpd") is None:
        raise click.UsageError("--outside needs an SMTP server; run `pip install 'spare-replication[bench]'`")
    settings = CellSettings(directory.absolute() / "outside", images.absolute(), rounds, **load)
    document = run_outside(settings, progress())
    show(document, output, report_table(document), settings.directory)
    return ExitCode.OK


def _measure_cells(
    names: tuple[str, ...], directory: Path, images: Path, rounds: int, output: str, load: dict[str, Any]
) -> int:
    if others := [name for name in names if name not in CELL_SERVICES]:
        raise click.UsageError(f"--cell has no load for {others[0]}; choose {' or '.join(CELL_SERVICES)}")
    settings = CellSettings(directory.absolute() / "in-cell", images.absolute(), rounds, **load)
    document = run_in_cell(list(dict.fromkeys(names)), settings, progress())
    show(document, output, report_table(document), settings.directory)
    return ExitCode.OK


# -- PostgreSQL ------------------------------------------------------------------------------------------------


_SERIAL_LOADS = ("tpcb-like", "one-query", "beside-sleep", "beside-idle", "sessions")
_CONCURRENT_LOADS = tuple(f"{name}-concurrent" for name in (*_SERIAL_LOADS, "pausing"))
SQL_LOADS = ("select-only", "select-distant", *_SERIAL_LOADS, *_CONCURRENT_LOADS, "add-column")


@bench.command("sql")
@output_option
@directory_option("bench/sql")
@images_option
@choice_option("--driver", ["lxc", "libvirt", "subprocess"], default="lxc")
@choice_option("--mode", ["spare", "rebft", "pbft"], default="spare")
@number_option("--scale", click.IntRange(1, 100), default=10, help="Accounts, in units of 100,000.")
@choices_option(
    "--load", "loads", SQL_LOADS, f"One of {', '.join(SQL_LOADS)}; repeatable.  [default: all]", metavar="NAME"
)
@counts_option("--clients", "clients", 64, "For select-only, tpcb-like and one-query; repeatable.  [default: 1, 8]")
@choice_option("--protocol", ["simple", "extended", "prepared"], default="simple")
@judged_rounds_option
@number_option("--duration-s", click.IntRange(1, 600), default=5, help="Length of one measurement.")
def sql_command(directory: Path, images: Path, output: str, **options: Any) -> int:
    """Compare a PostgreSQL cell with a primary and a synchronous standby.

    Both take turns under pgbench, and ratios are taken within each round. Needs root and the Debian package postgresql.
    The exit code is 1 if a target is missed, or if the cell has raised an alarm.
    """
    document = run_sql_benchmark(SqlSettings(directory.absolute(), images.absolute(), **_chosen(options)), progress())
    alarms = sorted({f"the cell was disturbed: {event['kind']}" for event in document["alarms"]})
    show(document, output, [*report_table(document), *alarms], directory)
    is_missed = any(figure["reached"] is False for figure in document["figures"])
    return ExitCode.ERROR if alarms or is_missed else ExitCode.OK


# -- the sizes of stores ---------------------------------------------------------------------------------------

STORE_CASES = (
    "state-files", "state-directories", "state-file-size", "state-sqlite", "mariadb-rows", "mariadb-tables",
    "postgresql-rows", "postgresql-tables", "redis-keys", "redis-hash", "redis-list", "nfs-files",
    "nfs-directories", "nfs-file-size", "sql-rows", "sql-tables", "shop",
)  # fmt: skip


@bench.command("stores")
@output_option
@directory_option("bench/stores")
@images_option
@choices_option(
    "--case", "cases", STORE_CASES, f"One of {', '.join(STORE_CASES)}; repeatable.  [default: all]", metavar="NAME"
)
@judged_rounds_option
@number_option("--writes", click.IntRange(1, 10_000), default=40, help="Writes of one measurement.")
def stores_command(directory: Path, images: Path, output: str, **options: Any) -> int:
    """Compare the CPU time of a small write and read in a store with that in one ten times as large.

    Each case has two cells of child processes. Missing images are built. All cases but those of NFS need root. The exit
    code is 1 if a target is missed.
    """
    settings = StoreSettings(directory.absolute(), images.absolute(), **_chosen(options))
    document = run_store_benchmark(settings, progress())
    show(document, output, report_table(document), directory)
    return ExitCode.ERROR if any(figure["reached"] is False for figure in document["figures"]) else ExitCode.OK
