"""The workers of four job libraries as daemons, from compose files and without a preset."""

import shutil
import subprocess
import sys
from collections import Counter
from contextlib import AbstractContextManager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from images.catalog import Catalog
from tests.containers.local_images import PYTHON, TOOLS, base_layer, write_image
from tests.vm.compose_cell import ask_gateway, compose_cell
from tests.vm.disturbances import drill_lie, survive_disturbances
from tests.vm.probe_cell import ProbeCell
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


def running(name: str, directory: Path, catalog: Catalog, driver: str, mode: str) -> AbstractContextManager[ProbeCell]:
    library, shared = LIBRARIES[name], {}
    if library.stores is POSTGRESQL:
        shared["environment"] = {"DJANGO_SETTINGS_MODULE": "django_settings", "DB_PASSWORD": "a-secret"}
    services = {
        "web": shared | {"command": library.server, "ports": ["8080:8000"]},
        "worker": shared | {"command": library.worker},
    }
    image = write_application(name, directory)
    return compose_cell(directory / f"jobs-{name}", catalog, image, services | library.stores, driver, mode)


class Client:
    def __init__(self, cell: ProbeCell) -> None:
        self._cell = cell
        self.due: dict[str, float] = {}
        """By job, the earliest time at which it may run."""
        self._text = ""

    def ask(self, target: str, method: str = "GET") -> str:
        return ask_gateway(self._cell, target, method)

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
        crashes = {event["data"]["reason"] for event in cell.events("background_skipped")}
        assert len(crashes) <= 2, "only the lie may crash the daemon, at each of its two changes of roles"
        assert len(ticks) <= (ticks[-1] - ticks[0]) / LIBRARIES[name].tick_s + START_COUNTS[mode]
