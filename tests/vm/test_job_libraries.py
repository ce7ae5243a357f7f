"""The workers of four job libraries as daemons, from compose files and without a preset."""

import json
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from images.catalog import Catalog
from replica_manager.lab.cell import config_text
from replica_manager.lab.loopback_ports import free_port
from tests.containers.local_images import PYTHON, TOOLS, base_layer, registry, write_image
from tests.vm.disturbances import drill_lie, survive_disturbances
from tests.vm.probe_cell import ProbeCell
from tests.vm.test_compose_example import spare
from tests.vm.vm_cell import STALL_START_MS, cell_name
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*TOOLS, "npm"), pytest.mark.timeout(3600)]

SOURCES = Path(__file__).with_name("job_libraries")
GUNICORN = "gunicorn --bind 0.0.0.0:8000 on_{}:application"
REDIS = {"cache": {"image": "redis:7"}}
POSTGRESQL = {"db": {"image": "postgres:15", "environment": {"POSTGRES_USER": "jobs", "POSTGRES_PASSWORD": "a-secret"}}}
BATCH = 50
START_COUNTS = {"spare": 4, "rebft": 7}
"""Huey checks its schedule at each start. With `rebft`, a recovery may stop it for each of the four servers."""


class Library(NamedTuple):
    server: str
    worker: str
    stores: dict[str, object]
    tick_s: int = 10


LIBRARIES = {
    "huey": Library(GUNICORN.format("huey"), "python3 -m huey.bin.huey_consumer on_huey.huey -w 2", REDIS, 60),
    "django": Library(
        f"sh -c 'python3 -m django migrate && exec {GUNICORN.format('django')}'",
        "python3 -m django db_worker",
        POSTGRESQL,
    ),
    "apscheduler": Library(GUNICORN.format("apscheduler"), "python3 on_apscheduler.py", {}),
    "bullmq": Library("node on_bullmq.js", "node on_bullmq.js work", REDIS),
}


def write_application(name: str, directory: Path) -> Path:
    app = shutil.copytree(SOURCES, directory / "app")
    if name == "bullmq":
        base, install = base_layer("nodejs"), "npm ci --ignore-scripts --no-audit --no-fund --no-update-notifier"
    else:
        base = base_layer(*PYTHON)
        install = f"{sys.executable} -m pip install --disable-pip-version-check --no-compile --no-deps --target ."
        install += " --python-version 3.13 --requirement requirements.txt"
    subprocess.run(install.split(), cwd=app, check=True, stdout=subprocess.DEVNULL)
    return write_image(directory / "app.tar", base, {"app": app}, WorkingDir="/app", Cmd=["false"])


@contextmanager
def running(name: str, directory: Path, catalog: Catalog, driver: str, mode: str) -> Iterator[ProbeCell]:
    """Only the cell file is edited, for a busy machine with other cells."""
    library, site = LIBRARIES[name], directory / f"jobs-{name}"
    (site / "var").mkdir(parents=True)
    (site / "var/images").symlink_to(catalog.directory)
    with registry(directory / "registry") as served:
        shared = {"image": served.push(write_application(name, directory), "jobs:1"), "volumes": ["data:/data"]}
        if library.stores is POSTGRESQL:
            shared["environment"] = {"DJANGO_SETTINGS_MODULE": "django_settings", "DB_PASSWORD": "a-secret"}
        services = {
            "web": shared | {"command": library.server, "ports": ["8080:8000"]},
            "worker": shared | {"command": library.worker},
        }
        compose = {"services": services | library.stores, "volumes": {"data": {}}}
        (directory / "compose.yaml").write_text(json.dumps(compose))
        spare(directory, "service", "new", site.name, "--from", "compose.yaml")
        document = tomllib.loads((site / "spare.toml").read_text())
        document["cell"] |= {"name": cell_name(), "mode": mode, "state_dir": "state"}
        document["hypervisor"] |= {"driver": driver, "image_dir": catalog.directory, "cpu_weight_background": 1.0}
        document["timeouts"] |= {"boot_ms": 900_000, "stall_start_ms": STALL_START_MS}
        document["gateway"]["address"] = f"127.0.0.1:{free_port()}"
        document["drills"] = {"enabled": mode == "spare"}
        (site / "spare.toml").write_text(config_text(document))
        spare(site, "image", "build", ".")
    try:
        with ProbeCell(site / "spare.toml").running() as cell:
            yield cell
    finally:
        for built in catalog.directory.glob(f"{site.name}-*"):
            shutil.rmtree(built)


class Client:
    def __init__(self, cell: ProbeCell) -> None:
        self._cell = cell
        self._port = int(cell.config.gateway.address.rpartition(":")[2])
        self.due: dict[str, float] = {}
        """By job, the earliest time at which it may run."""
        self._text = ""

    def ask(self, target: str, method: str = "GET") -> str:
        status, body = self._cell.fetch(target, method, port=self._port)
        assert status == 200, body
        return body

    def done(self) -> list[tuple[str, float]]:
        earlier, self._text = self._text, self.ask("/")
        assert self._text.startswith(earlier)
        return [(name, float(at)) for name, at, _ in map(str.split, self._text.splitlines())]

    def ticks(self) -> list[float]:
        return [at for name, at in self.done() if name == "tick"]

    def wait_for(self, jobs: set[str]) -> None:
        until(lambda: jobs <= dict(self.done()).keys(), "the jobs are done", BOOT_TIMEOUT_S)

    def visit(self) -> None:
        """Half of the jobs are delayed, so that the worker is busy during the next disturbance."""
        delays = {f"job-{len(self.due) + number}": max(number - BATCH // 2, 0) for number in range(BATCH)}
        now = float(self.ask("/?" + "&".join(f"{name}={delay_s}" for name, delay_s in delays.items()), "POST"))
        self.due |= {name: now + delay_s for name, delay_s in delays.items()}
        self.wait_for({name for name, delay_s in delays.items() if not delay_s})


def falsify(cell: ProbeCell) -> str:
    """Drills need the mode `spare`, so change a file of the application in one domain."""
    liar, source = "s1.g1", (SOURCES / "work.py").read_text()
    Path(f"/proc/{cell.domain_pid(liar)}/root/srv/container/app/work.py").write_text(f"{source}# forged\n")

    def is_outvoted() -> bool:
        assert Client(cell).ask("/source") == source
        return bool(cell.events("request_disputed"))

    until(is_outvoted, "the liar is outvoted")
    return liar


@pytest.mark.parametrize(
    ("name", "driver", "mode"),
    [
        *((name, "lxc", "spare") for name in LIBRARIES),
        ("huey", "lxc", "rebft"),
        pytest.param("huey", "libvirt", "spare", marks=pytest.mark.release),
    ],
)
def test_jobs_and_a_schedule_survive_a_lie_a_recovery_and_a_restart(
    directory: Path, catalog: Catalog, name: str, driver: str, mode: str
) -> None:
    with running(name, directory / f"{name}-{driver}-{mode}", catalog, driver, mode) as cell:
        client = Client(cell)
        if name == "django":
            client.ask("/?tick=0", "POST")
        survive_disturbances(cell, client.visit, drill_lie if mode == "spare" else falsify)
        client.wait_for(set(client.due))
        last = max(client.due.values())
        until(lambda: max(client.ticks(), default=0) > last, "the schedule goes on", BOOT_TIMEOUT_S)
        jobs, ticks = [one for one in client.done() if one[0] != "tick"], client.ticks()
        print(f"{len(jobs)} jobs; ticks after {[round(b - a, 1) for a, b in pairwise(ticks)]} s")
        assert len(client.due) >= 200
        assert Counter(job for job, _ in jobs) == Counter(client.due.keys())
        assert [job for job, at in jobs if at < client.due[job] - 1] == []
        crashes = Counter(event["server"] for event in cell.events("background_skipped"))
        assert max(crashes.values(), default=0) <= 1, "only the lie may crash the daemon"
        assert len(ticks) <= (ticks[-1] - ticks[0]) / LIBRARIES[name].tick_s + START_COUNTS[mode]
