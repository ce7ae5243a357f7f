"""Lets a cell and the baseline take turns under pgbench.

Both have the settings in the example's service.toml, and are reached by TCP on loopback without TLS. Otherwise the
baseline keeps PostgreSQL's defaults. These include READ COMMITTED, whereas the cell is serializable unless a
load has the setting `concurrent_writers`.
"""

import os
import re
import secrets
import shutil
import signal
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.cell import HEADER, MeasuredCell, build_site, directory_mark
from benchmarks.harness.environment import environment, machine_after, require_real_disk
from benchmarks.harness.figure import Figure, Goal, at_most, compared_figures, figure_of
from benchmarks.harness.link_delay import delayed_links
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.meter import Component, metered
from benchmarks.harness.programs import running_server
from benchmarks.harness.report import Report, plain_settings, write_report
from benchmarks.harness.rounds import WARM_UP, alternating, measure_rounds
from benchmarks.harness.run_directory import DATABASES, measuring_in, replace_cell
from benchmarks.harness.statistics import grouped
from benchmarks.harness.usage import peak_memory_bytes
from benchmarks.sql.cell import SERVICE, cell_document, first_process, running_front, writers_setting
from benchmarks.sql.client import OWNER, SEARCH_PATH, Endpoint, run_program
from benchmarks.sql.loads import ADD_COLUMN, LOADS, OTHER_TABLES, add_columns, replace_tables
from images.catalog import Catalog
from images.services.web_presets import setting_text
from replica_manager.admin.operations import take_checkpoint
from replica_manager.deploy.machine.cell import config_text, wait_until
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import parse_address
from replica_manager.services.site import Site, open_site

GOALS: Final = {name: load.goal for name, load in LOADS.items()}
MEMORY_GOALS: Final = {"front": at_most(100), "server": at_most(250)}
"""For the peak of one process with 200 sessions, in MiB."""
MEASURES: Final = {
    "tps": "transactions/s",
    "latency_ms": "mean latency, ms",
    "median_ms": "median latency, ms",
    "cpu_ms": "CPU per transaction, ms",
}
DELAYED_TRANSACTIONS: Final = 80
"""For each client. With fewer, the requests of the logins would hide those of the queries."""
_CHECKPOINT_S: Final = 900
ALARMS: Final = ("request_disputed", "read_outvoted", "domain_suspected", "domain_gone", "internal_error")
"""Events that a cell without faults never has."""


@dataclass(frozen=True)
class SqlSettings:
    """The options of `spare bench sql`."""

    directory: Path
    images: Path
    driver: str = "lxc"
    mode: str = "spare"
    scale: int = 10
    rounds: int = 7
    duration_s: int = 5
    protocol: str = "simple"
    loads: tuple[str, ...] = tuple(LOADS)
    clients: tuple[int, ...] = (1, 8)


class Side(NamedTuple):
    """The cell, or the baseline."""

    endpoint: Endpoint
    processes: Sequence[Component]
    is_done: Callable[[], bool]


class _Systems:
    """The cell with one front at a time, and the baseline if a load needs it."""

    def __init__(self, stack: ExitStack, site: Site, cell: MeasuredCell, *, has_baseline: bool) -> None:
        self.cell, self._site = cell, site
        self.sides = {"baseline": _baseline_side(stack, site)} if has_baseline else {}
        self._front = stack.enter_context(ExitStack())
        self.restart_front(is_concurrent=False)

    def restart_front(self, *, is_concurrent: bool) -> None:
        self._front.close()
        self._front.enter_context(writers_setting(self.cell, is_concurrent=is_concurrent))
        self.sides["cell"], self._is_concurrent = _cell_side(self._front, self._site, self.cell), is_concurrent

    def catch_up(self) -> None:
        """Make the passive replicas apply all updates."""
        take_checkpoint(self.cell.config, _CHECKPOINT_S)

    def side(self, system: str, *, is_concurrent: bool) -> Side:
        if is_concurrent != self._is_concurrent:
            self.restart_front(is_concurrent=is_concurrent)
        return self.sides["baseline" if system == "baseline" else "cell"]


def run_sql_benchmark(settings: SqlSettings, report: Report) -> dict[str, Any]:
    """Measure both systems; write and return the report.

    Raises:
        ControlError, ImageError, NotInTime: a system cannot be started.
        LoadFailed: a program is missing, or a transaction has failed.
    """
    if os.geteuid() or not shutil.which("initdb", path=SEARCH_PATH):
        raise LoadFailed("this benchmark needs root, and the Debian package postgresql")
    with measuring_in(settings.directory), ExitStack() as stack:
        require_real_disk(DATABASES)
        document = {**environment(), "settings": plain_settings(settings)}
        site = open_site(SERVICE, Catalog(settings.images))
        cell = stack.enter_context(_new_cell(site, settings, report).running(report))
        has_baseline = any("baseline" in LOADS[name].systems for name in settings.loads)
        systems = _Systems(stack, site, cell, has_baseline=has_baseline)
        if settings.loads != (ADD_COLUMN,):
            _load_accounts(systems, settings.scale, report)
        document["versions"] = {name: side.endpoint.sql("SHOW server_version") for name, side in systems.sides.items()}
        samples, alarms = _compare(systems, settings, report)
        document["figures"] = [asdict(figure) for figure in sql_figures(samples, settings.mode)]
        document |= {"samples": samples, "alarms": alarms, **machine_after()}
        write_report(settings.directory, document)
    return document


def _new_cell(site: Site, settings: SqlSettings, report: Report) -> MeasuredCell:
    name = f"sql-{directory_mark(settings.directory)}"
    image = build_site(site, settings.images, report).image_id
    document = cell_document(name, settings.mode, settings.driver, image, settings.images)
    return MeasuredCell(replace_cell(settings.directory, HEADER + config_text(document), report))


def _cell_side(stack: ExitStack, site: Site, cell: MeasuredCell) -> Side:
    cell.wait_until_whole()
    front = stack.enter_context(running_front(cell, site))
    processes = [Component("front", "front", 0, front.pid, is_family=False)]
    processes += [Component(row.name, row.kind, row.member, row.identity.pid, False) for row in cell.records()]
    for name, row in cell.own_domains().items():
        processes.append(Component(name, row.role, row.server, first_process(cell, name), is_family=True))
    return Side(front, processes, cell.is_done)


def _baseline_side(stack: ExitStack, site: Site) -> Side:
    assert site.description.postgresql is not None
    settings = {name: setting_text(value) for name, value in site.description.postgresql.settings.items()}
    primary, standby = stack.enter_context(primary_and_standby(settings))
    servers = {"primary": primary, "standby": standby}
    processes = [Component(name, name, 0, server.pid, is_family=True) for name, server in servers.items()]
    return Side(primary, processes, lambda: has_replayed(primary))


def _load_accounts(systems: _Systems, scale: int, report: Report) -> None:
    for system, side in systems.sides.items():
        report(f"{system}: loading scale {scale}")
        side.endpoint.pgbench("--initialize", "--quiet", f"--scale={scale}")
    systems.catch_up()  # The passive replicas would otherwise load their rows during the first rounds.
    systems.restart_front(is_concurrent=False)  # Its peak of memory is to be that of the sessions.


def sql_turns(settings: SqlSettings) -> list[tuple[int, tuple[str, int], str]]:
    """Return the round, load, clients and system of each run. `ADD_COLUMN` comes last, as it drops the accounts."""
    turns: list[tuple[int, tuple[str, int], str]] = []
    for name, load in LOADS.items():
        if name in settings.loads:
            counts = (load.clients,) if load.clients else settings.clients
            turns += alternating(load.systems, [(name, count) for count in counts], settings.rounds)
    return sorted(turns, key=lambda turn: (turn[1][0] == ADD_COLUMN, turn[0]))


def _compare(systems: _Systems, settings: SqlSettings, report: Report) -> tuple[list[dict[str, Any]], list[Any]]:
    """Return the samples and the alarms. Each sample is stored with the alarms so far, so that resuming hides none."""

    def measure(number: int, work: tuple[str, int], system: str) -> dict[str, Any]:
        load, clients = work
        side = systems.side(system, is_concurrent=LOADS[load].is_concurrent)
        if load == ADD_COLUMN:
            replace_tables(side.endpoint, OTHER_TABLES if system == "with" and number != WARM_UP else 0)
            systems.catch_up()
            sample = _run_session(side, add_columns)
        else:
            duration_s = (settings.duration_s + 1) // 2 if number == WARM_UP else settings.duration_s
            run = partial(_run_session, side, partial(_run_pgbench, work, system, duration_s, settings))
            sample = _run_delayed(systems.cell, LOADS[load].delay_ms, run) if LOADS[load].delay_ms else run()
        speed = f"{sample['tps']:.0f}/s" if "tps" in sample else f"{sample['median_ms']:.1f} ms"
        costs = ", ".join(f"{role} {ms:g}" for role, ms in sample["cpu_ms_by_role"].items() if ms)
        report(f"round {number + 1}: {_title(load, clients)}, {system}: {speed}; CPU ms: {costs}")
        sample["alarms"] = systems.cell.events(*ALARMS)
        return {"round": number, "load": load, "clients": clients, "system": system, **sample}

    found = measure_rounds(sql_turns(settings), measure, dict[str, Any], settings.directory, settings, report)
    samples = [sample for _, _, sample in found]
    alarms = {repr(alarm): alarm for sample in samples for alarm in sample.pop("alarms")}
    return samples, list(alarms.values())


def _run_delayed(cell: MeasuredCell, delay_ms: int, run: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Add the requests per transaction to a sample. They include the logins, and only the mode `spare` counts them."""

    def answered() -> float:
        return sum(status.counts.get("answered", 0) for status in cell.all_statuses())

    with delayed_links(cell, delay_ms):
        before, sample = answered(), run()
        count = answered() - before
    return sample | ({"requests": count / sample["transactions"]} if cell.config.cell.mode == "spare" else {})


def _run_pgbench(
    work: tuple[str, int], system: str, duration_s: int, settings: SqlSettings, to: Endpoint
) -> dict[str, float]:
    load, clients = LOADS[work[0]], work[1]
    # The logins count towards pgbench's time, and those of 200 sessions could use it up.
    count = DELAYED_TRANSACTIONS if load.delay_ms else 2 * duration_s
    length = f"--time={duration_s}" if len(load.systems) > 1 else f"--transactions={count}"
    options = [*load.options, f"--client={clients}", f"--protocol={load.protocol or settings.protocol}"]
    options += [f"--scale={settings.scale}", "--no-vacuum", length]
    with load.companion(to, duration_s) if load.companion and system == "with" else nullcontext():
        return read_summary(to.pgbench(*options, script=load.script))


def _run_session(side: Side, work: Callable[[Endpoint], dict[str, float]]) -> dict[str, Any]:
    with metered(side.processes, side.is_done) as meter:
        summary = work(side.endpoint)
    cpu_ms: defaultdict[str, float] = defaultdict(float)
    for use in meter.uses():
        cpu_ms[use.role] += 1000 * use.cpu_s / summary["transactions"]
    by_role = {role: round(ms, 3) for role, ms in cpu_ms.items()}
    watched = grouped([part for part in side.processes if part.role in MEMORY_GOALS], lambda part: part.role)
    peaks = {role: round(max(peak_memory_bytes(row.pid) for row in rows) / 2**20, 1) for role, rows in watched.items()}
    return {**summary, "cpu_ms": round(sum(cpu_ms.values()), 4), "cpu_ms_by_role": by_role, "peak_mib_by_role": peaks}


def read_summary(text: str) -> dict[str, float]:
    """Return the figures that pgbench has printed.

    Raises:
        LoadFailed: a transaction has failed, or none has ended.
    """
    total = text.partition("\nSQL script 1:")[0]
    found = re.search(r"(?s)processed: (\d+).*failed transactions: 0 .*average = ([\d.]+) ms.*tps = ([\d.]+)", total)
    if found is None:
        raise LoadFailed(f"pgbench reports failed transactions, or none within --duration-s:\n{text}")
    return {"transactions": int(found[1]), "latency_ms": float(found[2]), "tps": float(found[3])}


def sql_figures(samples: Sequence[Mapping[str, Any]], mode: str) -> Iterator[Figure]:
    """Yield each measure for both systems, and its ratio, which is taken within each round."""
    for (load, clients), group in grouped(samples, lambda sample: (sample["load"], sample["clients"])).items():
        title, systems = _title(load, clients), LOADS[load].systems
        if LOADS[load].delay_ms:
            for key, words in (MEASURES | {"requests": "requests per transaction"}).items():
                values = [sample[key] for sample in group if key in sample]
                yield from figure_of(f"{title}: {words}", values, GOALS[load] if values and key == "requests" else None)
        elif len(systems) == 1:
            for role, limit in MEMORY_GOALS.items():
                peaks = [sample["peak_mib_by_role"][role] for sample in group]
                yield from figure_of(f"{title}: peak memory, MiB, {role}", peaks, limit if mode == "spare" else None)
        else:
            yield from _load_figures(title, group, systems, GOALS[load] if mode == "spare" else None)


def _load_figures(
    title: str, samples: Sequence[Mapping[str, Any]], systems: Sequence[str], goal: Goal | None
) -> Iterator[Figure]:
    by_system = grouped(samples, lambda sample: sample["system"])
    for key in (key for key in MEASURES if key in samples[0]):
        values = {system: [sample[key] for sample in by_system[system]] for system in systems}
        yield from compared_figures(f"{title}: {MEASURES[key]}", values, goal if key in ("tps", "median_ms") else None)
    costs = [sample.get("cpu_ms_by_role", {}) for sample in by_system.get("cell", ())]
    for role in dict.fromkeys(role for cost in costs for role in cost):
        yield from figure_of(f"{title}: {MEASURES['cpu_ms']}, {role}", [cost.get(role, 0) for cost in costs])


def _title(load: str, clients: int) -> str:
    return f"{load}, {clients} client{'s' * (clients > 1)}"


# -- the baseline --------------------------------------------------------------------------------------------
# The baseline: this machine's PostgreSQL with one synchronous standby, which tolerates one crash.

_AS_POSTGRES: Final = ("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--pdeathsig=QUIT")
_SYNCHRONOUS: Final = {"fsync": "on", "synchronous_commit": "on", "synchronous_standby_names": "*"}
"""As in a cell, a commit is on two disks before it is acknowledged."""


@contextmanager
def primary_and_standby(settings: Mapping[str, str]) -> Iterator[tuple[Endpoint, Endpoint]]:
    """Run both servers with an empty database, and delete it afterwards.

    Raises:
        LoadFailed, NotInTime: a server does not start.
    """
    password, settings = secrets.token_hex(16), {**settings, **_SYNCHRONOUS}
    with tempfile.TemporaryDirectory(prefix="spare-sql-", dir=DATABASES) as root:
        first, second, password_file = (Path(root, name) for name in ("primary", "standby", "password"))
        password_file.write_text(password)
        for path in (password_file, Path(root)):
            shutil.chown(path, "postgres")
        login = [f"--username={OWNER}", "--auth=scram-sha-256", f"--pwfile={password_file}"]
        run_program([*_AS_POSTGRES, "initdb", "--no-sync", "--locale=C.UTF-8", *login, str(first)])
        run_program([*_AS_POSTGRES, "postgres", "--single", "-F", f"-D{first}", "postgres"], f"CREATE DATABASE {OWNER}")
        with _server(first, password, settings) as primary:
            copy = ["pg_basebackup", "--no-sync", "--checkpoint=fast", "--write-recovery-conf", f"--pgdata={second}"]
            run_program([*_AS_POSTGRES, *copy], "", primary.environment)
            with _server(second, password, settings) as standby:
                query = "SELECT sync_state FROM pg_stat_replication"
                wait_until(lambda: primary.sql(query) == "sync", "the standby is synchronous")
                yield primary, standby


def has_replayed(primary: Endpoint) -> bool:
    """Return whether the standby has applied every commit."""
    return primary.sql("SELECT replay_lsn >= flush_lsn FROM pg_stat_replication") == "t"


@contextmanager
def _server(data: Path, password: str, settings: Mapping[str, str]) -> Iterator[Endpoint]:
    address, log = parse_address(f"127.0.0.1:{free_port()}"), data.with_suffix(".log")
    options = {**settings, "listen_addresses": address.host, "port": address.port, "unix_socket_directories": ""}
    command = [*_AS_POSTGRES, "postgres", f"-D{data}", *(f"--{name}={value}" for name, value in options.items())]
    with running_server(
        "PostgreSQL", command, log, "ready to accept", signal.SIGQUIT, env={"PATH": SEARCH_PATH}, cwd="/"
    ) as pid:
        yield Endpoint(address, password, pid)
