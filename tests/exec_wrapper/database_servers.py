"""Private MariaDB and PostgreSQL servers, started as the generic adapter starts them."""

import hashlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from exec_wrapper.adapters.http.processes import STOP_TIMEOUT_S
from exec_wrapper.protocol.description import KEEPS_DATA_VARIABLE, Process, StoreSpec
from exec_wrapper.stores.sql_servers import POSTGRESQL_PROGRAMS, mariadb_server, postgresql_server
from tests.needs import need
from tests.scratch import fill_once, run_directory, scratch_directory
from tests.waiting import until

DATABASE = "site"
USER = "www-data"
SERVERS = {"mariadb": mariadb_server, "postgresql": postgresql_server}
NEEDS = {"mariadb": ("/usr/sbin/mariadbd", "root"), "postgresql": (f"{POSTGRESQL_PROGRAMS}/postgres", "root")}
_WITHOUT_SYNC = {
    "mariadb": {"debug-no-sync": "on", "innodb-flush-method": "nosync"},
    "postgresql": {"fsync": "off", "full_page_writes": "off"},
}
"""Settings that make a server faster, and unable to survive a power cut."""


@contextmanager
def database_server(
    kind: str, environment: Mapping[str, str] | None = None, settings: Mapping[str, str] | None = None
) -> Iterator[StoreSpec]:
    """Run a server of `kind` with an empty database, and give the description of its store."""
    with scratch_directory() as root:
        process, store = installed_server(kind, root / "server", root / "run", settings, syncs=False)
        _prepare(process)
        with (root / "log").open("wb") as log:
            server = subprocess.Popen(
                process.command, user=process.user, cwd="/", env=environment, stdout=log, stderr=log
            )
        try:
            until(lambda: server.poll() is not None or _is_ready(process), f"{kind} is ready")
            assert server.poll() is None, (root / "log").read_text()
            yield store
        finally:
            server.send_signal(signal.Signals[process.stop_signal])
            with suppress(subprocess.TimeoutExpired):
                server.wait(STOP_TIMEOUT_S)
            server.kill()
            if server.wait():  # The log of a crashed server explains why its clients have failed.
                print((root / "log").read_text(errors="replace")[-8000:], file=sys.stderr)


def installed_server(
    kind: str, directory: Path, sockets: Path, settings: Mapping[str, str] | None = None, syncs: bool = True
) -> tuple[Process, StoreSpec]:
    """Describe a server, and put the template of its empty database into `directory`, as an image has it."""
    need(*NEEDS[kind])
    settings = settings or {}
    merged = settings if syncs else {**_WITHOUT_SYNC[kind], **settings}
    process, store = SERVERS[kind](DATABASE, USER, merged, str(directory), str(sockets))
    for place in process.directories:
        Path(place.path).mkdir(place.mode, parents=True)
        shutil.chown(place.path, place.user)
    template = directory / "template"

    def initialize(shared: Path) -> None:
        _prepare(process, {**os.environ, KEEPS_DATA_VARIABLE: "1"})  # Creates only the template.
        subprocess.run(["cp", "-a", template, shared], check=True)

    # Initializing a server takes seconds, so a test run does it once for each kind and its settings.
    digest = hashlib.sha256(repr(sorted(settings.items())).encode()).hexdigest()[:12]
    shared = fill_once(run_directory() / f"{kind}-{digest}", initialize)
    if not template.exists():
        subprocess.run(["cp", "-a", shared / "template", template], check=True)
    return process, store


def _prepare(process: Process, environment: Mapping[str, str] | None = None) -> None:
    done = subprocess.run(process.prepare_command, user=process.user, cwd="/", env=environment, capture_output=True)
    assert done.returncode == 0, done.stderr.decode()


def _is_ready(process: Process) -> bool:
    if process.ready_command:
        return subprocess.run(process.ready_command, user=process.user, cwd="/").returncode == 0
    with socket.socket(socket.AF_UNIX) as probe:
        # MariaDB listens before its start is complete, and hangs if it gets SIGTERM then. It greets only afterwards.
        return probe.connect_ex(process.ready_address.removeprefix("unix:")) == 0 and bool(probe.recv(1))
