"""`spare demo`: serves a site from a one-machine cell to emulated users.

The demo builds the image if needed and starts a cell with f = 1: two servers, a witness and four domains. It compares
the states of all domains at a checkpoint before the load and at another after it. Then it stops everything and writes
`report.json` and `summary.txt`.

The site is RUBiS, or one of the example services, whose users are in `benchmarks.sites`.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from benchmarks.demo.session_window import Moment, look_now, window_figures
from benchmarks.harness.cell import DATA_SET_START_US
from benchmarks.harness.environment import environment
from benchmarks.harness.image_building import build_image
from benchmarks.harness.machine_traces import left_behind, machine_traces
from benchmarks.harness.report import Report, write_report
from benchmarks.harness.run_directory import alone_in, replace_cell
from benchmarks.sites import demo_site
from benchmarks.sites.users import UserSettings, run_users
from replica_manager.admin.checkpoint import take_checkpoint
from replica_manager.lab.cell import LocalCell
from replica_manager.records.events.alarms import alarm_of
from replica_manager.system.event_loop import run as run_event_loop
from replica_manager.system.host_load import slowdown
from rubis_adapter.client_emulator.emulation import run_emulation
from rubis_adapter.client_emulator.settings import DEFAULT_TIMEOUT_S, EmulatorSettings, Phase, Progress

RUBIS = "rubis"
IMAGE = "rubis-mariadb"
CHECKPOINT_TIMEOUT_S = 600.0
POLL_S = 0.2
USERS_TIMEOUT_S = 5.0
"""How long to wait for the users to stop after an interruption. They check for it once a second."""
FULL_SESSION_S = 120
WRITES_MIN, REFRESHES_MIN = 100, 3
"""A full-length session must have this many writes, and this many refreshes of each passive replica."""
SESSION_S_MAX = 1800.0
"""A session with too few writes is repeated for longer, up to this length."""
DOMAINS = {"libvirt": "virtual machines", "lxc": "containers", "subprocess": "groups of child processes"}
"""How the report names the domains of each driver."""

_CELL_FILE = """# Written by `spare demo`. If it crashes, `spare cell down -c` with this file stops the cell.
[cell]
name = "%(name)s"
f = 1
state_dir = "cell"

[service]
listen = "http"
%(service)s
[hypervisor]
driver = "%(driver)s"
image_dir = "%(images)s"

[updates]
refresh_updates_max = %(refresh_updates_max)d

[[server]]
id = 0
%(publish)s
[[server]]
id = 1
"""
CELL_FILE = _CELL_FILE.replace("%(service)s", f'image = "{IMAGE}"\nclock_start_us = {DATA_SET_START_US}\n')


class DemoFailed(Exception):
    """Raised when the demo ran but failed one of its checks. The report lists the problems."""


@dataclass(frozen=True)
class DemoSettings:
    """The settings of one demo."""

    directory: Path
    images: Path
    clients: int = 50
    session_s: float = 240.0
    up_ramp_s: float = 20.0
    think_time_scale: float = 0.5
    seed: int = 1
    refresh_updates_max: int = 20
    """Updates per refresh of a passive replica."""
    driver: Literal["libvirt", "lxc", "subprocess"] = "libvirt"
    """Virtual machines, containers that run at the host's speed, or child processes without isolation."""
    publish: str = ""
    """An `address:port` of this machine at which a browser can reach the site while the demo runs."""
    cell_name: str = "demo"
    """Demos with different cell names and directories can run at the same time."""
    service: str = RUBIS
    """`RUBIS`, or an example service from `demo_site.TITLES`. The users of example services have no up-ramp."""


def run_demo(settings: DemoSettings, report: Report) -> dict[str, Any]:
    """Run the demo; write and return the report.

    Raises:
        DemoFailed: a check failed, for example because a request failed or the states differ.
        DirectoryInUse: another demo is running in this directory.
        ControlError, ImageError, NetworkError: the cell cannot be started; nothing is left behind.
    """
    settings.directory.mkdir(parents=True, exist_ok=True)
    with alone_in(settings.directory):
        if settings.service == RUBIS:
            image = build_image(IMAGE, settings.images, report)
        else:
            image = demo_site.build_example(settings.service, settings.images, report)
        return _conclude(settings, _run(settings, image, report))


def _run(settings: DemoSettings, image: str, report: Report) -> dict[str, Any]:
    cell = LocalCell(replace_cell(settings.directory, _cell_text(settings, image), report))
    traces = machine_traces(str(settings.directory), settings.cell_name)
    try:
        cell.up(report)
        document = _serve(settings, cell, report)
    finally:
        report("stopping the cell")
        cell.down(report)
    document["left_behind"] = left_behind(traces, machine_traces(str(settings.directory), settings.cell_name))
    return document


def _cell_text(settings: DemoSettings, image: str) -> str:
    publish = f'publish = "{settings.publish}"\n' if settings.publish else ""
    values = {
        "name": settings.cell_name,
        "images": settings.images,
        "driver": settings.driver,
        "refresh_updates_max": settings.refresh_updates_max,
        "publish": publish,
    }
    hypervisor = 'isolation = "none"\n' if settings.driver == "subprocess" else ""
    if settings.service == RUBIS:
        text = CELL_FILE % values
    else:
        text = _CELL_FILE % {**values, "service": f'image = "{image}"\n'} + demo_site.CELL_SECTIONS
        hypervisor += demo_site.HYPERVISOR_KEYS
    return text.replace("[hypervisor]\n", f"[hypervisor]\n{hypervisor}")


# -- under load ------------------------------------------------------------------------------------------------


def _serve(settings: DemoSettings, cell: LocalCell, report: Report) -> dict[str, Any]:
    before = environment()
    first = take_checkpoint(cell.config, CHECKPOINT_TIMEOUT_S)
    report(f"checkpoint at position {first.point}: {'all states are identical' if first.is_equal else 'STATES DIFFER'}")
    emulation, window = _run_load(settings, cell, report)
    while needs_longer_session(settings, emulation | window):
        # New users are named after the seed, and a name can be registered only once.
        factor = max(2.0, 1.3 * WRITES_MIN / emulation["modifying_requests"])
        settings = replace(settings, session_s=min(SESSION_S_MAX, factor * settings.session_s), seed=settings.seed + 1)
        report(f"this machine is busy and served too few writes; repeating the session for {settings.session_s:.0f} s")
        emulation, window = _run_load(settings, cell, report)
    last = take_checkpoint(cell.config, CHECKPOINT_TIMEOUT_S)
    report(f"checkpoint at position {last.point}: {'all states are identical' if last.is_equal else 'STATES DIFFER'}")
    return {
        **before,
        **emulation,
        **window,
        "service": settings.service,
        **_faults(cell),
        "replica_state_digests": dict(last.digests),
        "replica_state_digests_at_start": dict(first.digests),
        "checkpoints": [first.point, last.point],
        "refresh_updates_max": settings.refresh_updates_max,
        "domains": DOMAINS[settings.driver],
        "load_average_after": environment()["load_average"],
    }


def needs_longer_session(settings: DemoSettings, figures: dict[str, Any]) -> bool:
    """Whether a RUBiS session made progress without a failure, but had too few writes to pass the checks."""
    if settings.service != RUBIS or not FULL_SESSION_S <= settings.session_s <= SESSION_S_MAX / 2:
        return False
    is_short = figures["modifying_requests"] < WRITES_MIN or min(figures["refreshes"].values()) < REFRESHES_MIN
    return bool(is_short and figures["modifying_requests"] > 0 and figures["failed_requests"] == 0)


def _faults(cell: LocalCell) -> dict[str, list[str]]:
    """Return the domains that were proven faulty, and the requests on which replicas disagreed."""
    changes, disputes = cell.events("role_changed"), cell.events("request_disputed")
    return {
        "convictions": sorted({event["data"]["domain"] for event in changes if alarm_of(event["kind"], event["data"])}),
        "disputed_requests": list({event["data"]["sequence"]: event["text"] for event in disputes}.values()),
    }


class _Abandoned(Exception):
    """Raised inside the emulation to stop it when the demo is interrupted."""


class _Phases:
    """Tracks the emulation's progress, so that the main thread can sample the cell at both ends of the session."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self.session_began = threading.Event()
        self.session_ended = threading.Event()
        self.is_abandoned = False
        """Set by the main thread to stop the users."""
        self._reported_s = -10.0

    def on_progress(self, progress: Progress) -> None:
        """Receive the progress; the emulation calls this once a second."""
        if self.is_abandoned:
            raise _Abandoned
        if progress.phase is not Phase.UP_RAMP:
            self.session_began.set()
        if progress.phase not in (Phase.UP_RAMP, Phase.RUNTIME_SESSION):
            self.session_ended.set()
        if progress.elapsed_s - self._reported_s >= 10 or progress.phase is Phase.FINISHING:
            self._reported_s = progress.elapsed_s
            self._report(
                f"{progress.phase}: {progress.elapsed_s:.0f} of {progress.total_s:.0f} s, "
                f"{progress.running_clients} users, {progress.requests} requests, "
                f"{progress.requests_per_s:.0f}/s, {progress.failed_requests} failed"
            )


def _run_load(settings: DemoSettings, cell: LocalCell, report: Report) -> tuple[dict[str, Any], dict[str, Any]]:
    phases = _Phases(report)
    outcome: dict[str, Any] = {}

    def emulate() -> None:
        try:
            outcome["report"] = cell.among_clients(lambda: _emulate(settings, cell, phases.on_progress))
        except _Abandoned:
            pass
        finally:
            phases.session_began.set()
            phases.session_ended.set()

    thread = threading.Thread(target=emulate, name="emulated-users", daemon=True)
    thread.start()
    try:
        began = _look_after(phases.session_began, cell)
        ended = _look_after(phases.session_ended, cell)
        while thread.is_alive():
            thread.join(POLL_S)
    except BaseException:
        # Stop the users first, also on Ctrl-C. Otherwise they would report the cell's shutdown as failed requests.
        phases.is_abandoned = True
        thread.join(USERS_TIMEOUT_S)
        raise
    if "report" not in outcome:
        raise DemoFailed("the client emulator exited without a report; see the output above")
    return outcome["report"], window_figures(began, ended)


def _emulate(settings: DemoSettings, cell: LocalCell, on_progress: Callable[[Progress], None]) -> dict[str, Any]:
    addresses = tuple(cell.client_addresses)
    if settings.service != RUBIS:
        users = UserSettings(
            settings.service, addresses, settings.clients, settings.session_s, settings.think_time_scale, settings.seed
        )
        return run_users(users, demo_site.administrator_password(settings.service, settings.images), on_progress)
    emulator = EmulatorSettings(
        addresses=addresses,
        clients=settings.clients,
        think_time_scale=settings.think_time_scale,
        up_ramp_s=settings.up_ramp_s,
        session_s=settings.session_s,
        down_ramp_s=5.0,
        seed=settings.seed,
        timeout_s=DEFAULT_TIMEOUT_S * slowdown(),  # every user queues behind all others
    )
    return run_event_loop(run_emulation(emulator, on_progress)).to_json()


def _look_after(event: threading.Event, cell: LocalCell) -> Moment:
    while not event.wait(POLL_S):
        pass
    return look_now(cell)


# -- checks and summary ----------------------------------------------------------------------------------------


def _conclude(settings: DemoSettings, document: dict[str, Any]) -> dict[str, Any]:
    problems = list(_problems(document))
    document["problems"] = problems
    write_report(settings.directory, document)
    summary = "\n".join(_summary_lines(document)) + "\n"
    (settings.directory / "summary.txt").write_text(summary)
    document["summary"] = summary
    if problems:
        raise DemoFailed(f"{summary}\nthe demo failed: {'; '.join(problems)}")
    return document


def _problems(document: dict[str, Any]) -> "list[str]":
    digests = set(document["replica_state_digests"].values())
    start = set(document["replica_state_digests_at_start"].values())
    checks = {
        f"{document['failed_requests']} requests failed": document["failed_requests"] == 0,
        "the states of the domains differ": len(digests) == 1 and len(start) == 1,
        "the load did not change the state": digests != start,
        f"only {len(document['replica_state_digests'])} of 4 domains sent a snapshot": len(
            document["replica_state_digests"]
        )
        == 4,
        f"domains were proven faulty: {', '.join(document['convictions'])}": not document["convictions"],
        f"replicas disagreed on requests: {document['disputed_requests'][:3]}": not document["disputed_requests"],
        f"the cell left resources on this machine: {document['left_behind']}": not document["left_behind"],
    }
    if document["service"] != RUBIS:
        checks |= demo_site.checks(document)
    elif document["settings"]["session_s"] >= FULL_SESSION_S:
        checks |= _load_checks(document)
    return [problem for problem, is_good in checks.items() if not is_good]


def _load_checks(document: dict[str, Any]) -> dict[str, bool]:
    """Return the checks that only a full-length session is expected to pass."""
    expected, visited = document["expected_interactions"], document["interactions"]
    missed = sorted(name for name, count in expected.items() if count >= 10 and not visited.get(name))
    return {
        f"the users never visited these pages: {', '.join(missed)}": not missed,
        f"{document['sorry_share']:.0%} of the pages had an empty result": document["sorry_share"] <= 0.2,
        f"only {document['modifying_requests']} requests changed the database": document["modifying_requests"]
        >= WRITES_MIN,
        f"the passive replicas were refreshed too rarely: {document['refreshes']}": min(document["refreshes"].values())
        >= REFRESHES_MIN,
        f"passive replicas used {document['passive_cpu_share']:.1%} of the CPU time of active ones": document[
            "passive_cpu_share"
        ]
        < 0.05,
    }


def _rubis_lines(document: dict[str, Any]) -> "list[str]":
    rate = f"{document['requests']} in {document['settings']['session_s']:.0f} s ({document['throughput_rps']:.1f}/s)"
    counts = f"{document['failed_requests']} failed, {document['modifying_requests']} changed the database"
    return [
        f"  requests            {rate}, {counts}",
        f"  empty results       {100 * document['sorry_share']:.1f} % of the pages",
    ]


def _summary_lines(document: dict[str, Any]) -> "list[str]":
    is_rubis, users = document["service"] == RUBIS, document["settings"]["clients"]
    title = "RUBiS" if is_rubis else demo_site.TITLES[document["service"]]
    digests = sorted(set(document["replica_state_digests"].values()))
    equality = f"identical (digest {digests[0][:16]})" if len(digests) == 1 else "DIFFERENT"
    percentiles = ", ".join(f"{name} {document['latency_ms'][name]:.0f} ms" for name in ("p50", "p90", "p99"))
    lines = [
        (
            f"{title} on a cell of 2 servers, 1 witness and 4 domains ({document['domains']}), with {users} emulated "
            "users"
        ),
        *(_rubis_lines(document) if is_rubis else demo_site.summary_lines(document)),
        f"  latency             {percentiles}",
        (
            f"  {'databases' if is_rubis else 'states':<20}{len(document['replica_state_digests'])} domains compared, "
            f"{equality}"
        ),
        f"  faulty domains      {len(document['convictions'])}",
        f"  disputed requests   {len(document['disputed_requests'])}",
        f"  passive replicas    used {100 * document['passive_cpu_share']:.1f} % of the CPU time of the active ones",
    ]
    for name, role in sorted(document["roles"].items()):
        paused_s = document["suspended_seconds"].get(name)
        paused = f", paused for {paused_s:.0f} of {document['window_s']:.0f} s" if paused_s is not None else ""
        lines.append(f"    {name} {role:<8} {document['cpu_seconds'][name]:7.1f} s of CPU time{paused}")
    for server, count in sorted(document["refreshes"].items()):
        lines.append(f"    {server} refreshed its passive replica {count} times")
    return lines if document["problems"] else [*lines, "All checks passed."]
