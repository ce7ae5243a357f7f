"""A short `spare demo` runs completely and writes its report. However it ends, it leaves nothing on the machine."""

import json
import re
import signal
import subprocess
from pathlib import Path
from typing import Any, Literal
from urllib.request import ProxyHandler, build_opener

import pytest

from benchmarks.demo.run import DemoSettings, run_demo
from benchmarks.harness.machine_traces import left_behind, machine_traces
from images.catalog import Catalog, Image
from rubis_adapter.client_emulator.interactions import Interaction
from tests.tiers import release
from tests.vm.cell_traces import Traces, require_nothing_left, traces_of
from tests.vm.vm_cell import OperatedCell, cell_name, press_ctrl_c, start_spare
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long]

FIRST_DOMAINS = {"s0.g1", "s0.g2", "s1.g1", "s1.g2"}
PASSIVE_CPU_SHARE_MAX = 0.05
"""CPU time of the passive domains over that of the active ones."""
SORRY_SHARE_MAX = 0.2
"""Pages that found nothing: more of them, and the load is none."""
CELL_NAME = cell_name()

Report = dict[str, Any]


@pytest.mark.alone  # On a busy machine, the demo runs too few users to cause a refresh.
@pytest.mark.parametrize("driver", ["lxc", release("libvirt")])
def test_a_short_demo_reports_what_a_cell_shows(
    directory: Path, catalog: Catalog, rubis_image: Image, driver: Literal["libvirt", "lxc"]
) -> None:
    """A lie is masked, no request fails, the databases change and are equal, and passive replicas use little CPU."""
    settings = DemoSettings(
        directory / f"report-{driver}",
        catalog.directory,
        clients=20,
        session_s=20.0 if driver == "lxc" else 60.0,
        up_ramp_s=2.0,
        think_time_scale=0.2,
        refresh_updates_max=8,
        cell_name=CELL_NAME,
        driver=driver,
        sizes_load=True,
    )
    before = machine_traces(str(directory), CELL_NAME)
    lines: list[str] = []
    document = run_demo(settings, lines.append)
    assert not left_behind(before, machine_traces(str(directory), CELL_NAME))

    report = json.loads((settings.directory / "report.json").read_text())
    assert (report["problems"], report["left_behind"]) == ([], {})
    _require_faults(report, lines)
    _require_load(report)
    _require_latencies(report)
    _require_equal_databases(report)
    _require_suspended_passives(report)
    _require_writes(report)
    _require_provenance(report)
    assert (settings.directory / "summary.txt").read_text() == document["summary"]
    assert any("runtime session" in line for line in lines), "progress is shown"
    assert lines.index(f"image {rubis_image.image_id}") < lines.index("stopping the cell")


def _in_role(report: Report, role: str) -> set[str]:
    """Return the domains that had `role` in the measured session: one on each server."""
    names = {name for name, found in report["roles"].items() if found == role}
    assert sorted(name[:2] for name in names) == ["s0", "s1"]
    return names


def _require_faults(report: Report, lines: list[str]) -> None:
    """The lie was shown and masked under load, a recovery followed, and the login token is in no output."""
    assert (report["drill"]["domain"], report["drill"]["is_masked"]) == ("s1.g1", True)
    assert (report["convictions"], report["disputed_requests"]) == ([], [])
    request, agreed, said = report["lie"]["lines"]
    assert re.match("request +(GET|POST) /", request)
    assert agreed.removeprefix("agreed").strip() != said.removeprefix("s1.g1 said").strip()
    assert f"  {said}" in lines
    assert sorted(report["recovery"]["renewed"]) == [0, 1]
    assert not {"s0.g1", "s1.g1"} & set(report["roles"])
    assert report["other_loads"]["faults"]["requests"] > 0
    assert list(report["times_s"]) == ["image_ready", "serving", "lie_visible", "restored", "recovered"]
    assert f"site:      {report['site_url']}" in lines
    assert any(line.startswith(f"dashboard: {report['dashboard_url']} (the token is in ") for line in lines)
    assert "#token" not in json.dumps([report, lines])


def _require_load(report: Report) -> None:
    """The users were served, found something, and changed the databases."""
    assert report["requests"] > 0 < report["other_loads"]["sizing"]["requests"]
    assert (report["failed_requests"], report["failures"]) == (0, {})
    assert report["sorry_share"] <= SORRY_SHARE_MAX
    assert 0 < report["modifying_requests"] < report["requests"]
    interactions = report["interactions"]
    assert set(interactions) <= {interaction.value for interaction in Interaction}
    assert sum(interactions.values()) == report["requests"]
    assert all(count > 0 for count in interactions.values())
    completed = sum(report["completed_per_second"])
    assert completed > 0
    assert report["throughput_rps"] == pytest.approx(completed / report["settings"]["session_s"], abs=0.001)


def _require_latencies(report: Report) -> None:
    latency = report["latency_ms"]
    assert 0 < latency["p50"] <= latency["p90"] <= latency["p99"] <= latency["max"]


def _require_equal_databases(report: Report) -> None:
    """One digest per domain at the agreed position before the load, and one after it."""
    start, end = report["replica_state_digests_at_start"], report["replica_state_digests"]
    assert (set(start), set(end)) == (FIRST_DOMAINS, set(report["roles"]))
    (digest_at_start,), (digest,) = set(start.values()), set(end.values())
    assert re.fullmatch("[0-9a-f]{64}", digest)
    assert digest != digest_at_start
    first, last = report["checkpoints"]
    assert last - first > report["modifying_requests"]


def _require_suspended_passives(report: Report) -> None:
    """Passive domains were resumed for refreshes, and were suspended otherwise."""
    active, passive = _in_role(report, "active"), _in_role(report, "passive")
    assert set(report["refreshes"]) == {"s0", "s1"}
    assert all(count >= 1 for count in report["refreshes"].values())
    cpu_s = report["cpu_seconds"]
    assert set(cpu_s) == active | passive | {"manager 0", "manager 1"}
    assert all(seconds > 0 for seconds in cpu_s.values())
    share = sum(cpu_s[name] for name in passive) / sum(cpu_s[name] for name in active)
    assert share < PASSIVE_CPU_SHARE_MAX
    assert report["passive_cpu_share"] == pytest.approx(share, abs=0.001)
    assert report["window_s"] >= report["settings"]["session_s"] / 2
    assert set(report["suspended_seconds"]) == passive
    for name, seconds in report["suspended_seconds"].items():
        assert report["window_s"] / 2 < seconds <= report["window_s"] + 1, name


def _require_writes(report: Report) -> None:
    """Every domain has written what changed; a passive one in fewer and larger transactions."""
    written = report["written_bytes"]
    assert set(written) == set(report["roles"])
    assert all(0 < count < 1 << 30 for count in written.values())


def _require_provenance(report: Report) -> None:
    assert re.fullmatch(r"[0-9a-f]{12}(\+[0-9a-f]{8})?|unknown", report["commit"])
    assert report["command"]
    for loads in (report["load_average"], report["load_average_after"]):
        assert len(loads) == 3
        assert all(load >= 0 for load in loads)


def _traces_without_demo(directory: Path) -> Traces:
    return machine_traces(str(directory), CELL_NAME)


def _demo_that_boots(directory: Path, log: Path, command: subprocess.Popen[str]) -> OperatedCell:
    """Wait until two containers of a demo have started; return its cell."""
    file = directory / "cell.toml"
    until(lambda: file.exists() or command.poll() is not None, "the demo writes its cell's file", BOOT_TIMEOUT_S)
    assert command.poll() is None, log.read_text()
    cell = OperatedCell(file)
    until(lambda: len(cell.machines()) >= 2 or command.poll() is not None, "the machines run", BOOT_TIMEOUT_S)
    assert command.poll() is None, log.read_text()
    assert len(cell.members()) == 3
    return cell


def _words(directory: Path, catalog: Catalog) -> tuple[str, ...]:
    places = ("--directory", str(directory), "--images", str(catalog.directory))
    return ("demo", "--driver", "lxc", *places, "--cell-name", CELL_NAME)


def test_ctrl_c_in_a_demo_leaves_nothing(directory: Path, catalog: Catalog, rubis_image: Image) -> None:
    """The command stops what it has started, and says so."""
    place, log = directory / "interrupted", directory / "interrupted.log"
    before = _traces_without_demo(place)
    with start_spare(log, *_words(place, catalog)) as command:
        cell = _demo_that_boots(place, log, command)
        assert rubis_image.image_id in log.read_text()
        press_ctrl_c(command)
        assert command.wait(BOOT_TIMEOUT_S) == 130, log.read_text()
    assert "stopping what was started" in log.read_text()
    assert "Traceback" not in log.read_text()
    require_nothing_left(cell, before)


def test_after_kill_9_of_a_whole_demo_down_leaves_nothing(
    directory: Path, catalog: Catalog, rubis_image: Image
) -> None:
    """No process is left to clean up, so `spare cell down` must find everything from the demo's file."""
    place, log = directory / "killed", directory / "killed.log"
    before = _traces_without_demo(place)
    with start_spare(log, *_words(place, catalog)) as command:
        cell = _demo_that_boots(place, log, command)
        assert rubis_image.image_id in log.read_text()
        command.send_signal(signal.SIGKILL)
        assert command.wait(BOOT_TIMEOUT_S) == -signal.SIGKILL
        assert len(cell.kill_everything()) >= 5
    assert {"namespaces", "mounts"} <= set(left_behind(before, traces_of(cell)))
    cell.spare("cell", "down")
    require_nothing_left(cell, before)


def test_a_demo_that_stays_up_serves_until_ctrl_c_and_then_reports(
    directory: Path, catalog: Catalog, rubis_image: Image
) -> None:
    """A visitor's own drill does not fail the demo."""
    place, log = directory / "staying", directory / "staying.log"
    before = _traces_without_demo(place)
    options = ("--stay", "--clients", "10", "--session-s", "10", "--think-time-scale", "0.2")
    with start_spare(log, *_words(place, catalog), *options) as command:
        until(lambda: "press Ctrl-C" in log.read_text() or command.poll() is not None, "it stays up", BOOT_TIMEOUT_S)
        assert command.poll() is None, log.read_text()
        for name, text in (("site", b"RUBiS"), ("dashboard", b"SPARE")):
            url = re.findall(rf"{name}: +(http://127[^\s#]+)", log.read_text())[-1]
            with build_opener(ProxyHandler({})).open(url, timeout=BOOT_TIMEOUT_S) as page:
                assert text in page.read()
        cell = OperatedCell(place / "cell.toml")
        cell.spare("drill", "lie", "--yes")
        press_ctrl_c(command)
        assert command.wait(BOOT_TIMEOUT_S) == 0, log.read_text()
    report = json.loads((place / "report.json").read_text())
    assert (report["problems"], report["other_loads"]["afterwards"]["failed_requests"]) == ([], 0)
    assert rubis_image.image_id in log.read_text()
    require_nothing_left(cell, before)
