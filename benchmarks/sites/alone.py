"""Starts a service without the shim and without change capture, as the baseline for `overhead` and `in_cell`.

This script runs inside an instance of the service's image. Each database is loaded from an ordinary dump, so it has no
capture triggers, and MariaDB writes no binary log. The argument is the number of workers.
"""

import re
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from exec_wrapper.adapters.http.service import Service
from exec_wrapper.adapters.state import make_state
from exec_wrapper.protocol.description import Description, Process, StoreSpec, read_description

READY = "the service runs alone"
PHP_FPM_FILE = Path("/etc/spare/php-fpm.conf")


def main() -> None:
    description = read_description()
    databases = [spec for spec in description.stores if spec.kind in ("mariadb", "postgresql")]
    _dump(description, databases)
    workers = sys.argv[1]
    if PHP_FPM_FILE.exists():
        text, count = re.subn(r"(?m)^pm\.max_children = .*$", f"pm.max_children = {workers}", PHP_FPM_FILE.read_text())
        assert count == 1, "the preset has one pool of workers"
        PHP_FPM_FILE.write_text(text)
    processes = [_plain(process, workers) for process in description.processes if process.name != "redis-relay"]
    service = Service(replace(description, processes=processes))
    service.start_databases()
    for spec in databases:
        with _dump_path(spec).open("rb") as dump:
            subprocess.run(_client(spec), stdin=dump, stdout=subprocess.DEVNULL, check=True)
    service.start_application()
    sys.stderr.write(READY + "\n")
    signal.pause()


def _dump(description: Description, databases: list[StoreSpec]) -> None:
    with closing(Service(description)) as service, closing(make_state(description)) as state:
        service.start_databases()
        state.open()
        for spec in databases:
            state.stores[spec.name].dump(_dump_path(spec))


def _dump_path(spec: StoreSpec) -> Path:
    return Path("/root", spec.name + ".sql")


def _plain(process: Process, workers: str) -> Process:
    more = {
        "mariadb": ["--skip-log-bin", "--init-connect="],
        "redis": ["--port", "6379", "--bind", "127.0.0.1"],
        "gunicorn": ["--workers", workers],
    }.get(process.name, [])
    return replace(process, preload=False, command=[*process.command, *more])


def _client(spec: StoreSpec) -> list[str]:
    if spec.kind == "mariadb":
        return ["mariadb", spec.options["database"]]
    return ["psql", "--set=ON_ERROR_STOP=1", "--username", spec.options["user"], spec.options["database"]]


if __name__ == "__main__":
    main()
