"""A cell whose service uses a job library, and its client."""

import shutil
import subprocess
import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

from images.catalog import Catalog
from tests.containers.local_images import PYTHON, base_layer, write_image
from tests.vm.compose_cell import ask_gateway, compose_cell
from tests.vm.probe_cell import ProbeCell
from tests.waiting import BOOT_TIMEOUT_S, until

SOURCES = Path(__file__).with_name("job_libraries")
GUNICORN = "gunicorn --bind 0.0.0.0:8000 on_{}:application"
REDIS = {"cache": {"image": "redis:7"}}
POSTGRESQL = {"db": {"image": "postgres:15", "environment": {"POSTGRES_USER": "jobs", "POSTGRES_PASSWORD": "a-secret"}}}
BATCH = 50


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


def running(
    name: str, directory: Path, catalog: Catalog, driver: str, mode: str, is_kept: bool
) -> AbstractContextManager[ProbeCell]:
    library, shared = LIBRARIES[name], {}
    if library.stores is POSTGRESQL:
        shared["environment"] = {"DJANGO_SETTINGS_MODULE": "django_settings", "DB_PASSWORD": "a-secret"}
    services = {
        "web": shared | {"command": library.server, "ports": ["8080:8000"]},
        "worker": shared | {"command": library.worker},
    }
    image, site = write_application(name, directory), directory / f"jobs-{name}"
    return compose_cell(site, catalog, image, services | library.stores, driver, mode, is_kept=is_kept)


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
