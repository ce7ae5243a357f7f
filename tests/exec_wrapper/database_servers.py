"""Private MariaDB and PostgreSQL servers, started as the generic adapter starts them."""

import atexit
import functools
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from exec_wrapper.protocol.description import Process, StoreSpec
from exec_wrapper.stores.sql_servers import mariadb_server, postgresql_server

DATABASE = "site"
USER = "www-data"
SERVERS = {"mariadb": mariadb_server, "postgresql": postgresql_server}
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
    with tempfile.TemporaryDirectory(prefix="spare-sql-") as name:
        root = Path(name)
        root.chmod(0o755)
        settings = {**_WITHOUT_SYNC[kind], **(settings or {})}
        process, store = SERVERS[kind](DATABASE, USER, settings, f"{root}/server", f"{root}/run")
        for directory in process.directories:
            Path(directory.path).mkdir(directory.mode)
            shutil.chown(directory.path, directory.user)
        template, kept = root / "server/template", _template(kind, frozenset(settings.items()))
        if kept.exists():
            subprocess.run(["cp", "-a", kept, template], check=True)
        prepared = subprocess.run(process.prepare_command, user=process.user, cwd="/", capture_output=True, text=True)
        assert prepared.returncode == 0, prepared.stderr
        if not kept.exists():
            subprocess.run(["cp", "-a", template, kept], check=True)
        with (root / "log").open("wb") as log:
            server = subprocess.Popen(
                process.command, user=process.user, cwd="/", env=environment, stdout=log, stderr=log
            )
        try:
            deadline = time.monotonic() + process.ready_timeout_ms / 1000
            while not _is_ready(process):
                assert server.poll() is None, (root / "log").read_text()
                assert time.monotonic() < deadline, (root / "log").read_text()
                time.sleep(0.02)
            yield store
        finally:
            server.send_signal(signal.Signals[process.stop_signal])
            if server.wait():  # The log of a crashed server explains why its clients have failed.
                print((root / "log").read_text(errors="replace")[-8000:], file=sys.stderr)


@functools.cache
def _template(kind: str, settings: frozenset[tuple[str, str]]) -> Path:
    """Initializing a server takes seconds, so it is done once for each kind and its settings."""
    directory = tempfile.mkdtemp(prefix="spare-sql-templates-")
    atexit.register(shutil.rmtree, directory)
    return Path(directory) / kind


def _is_ready(process: Process) -> bool:
    if process.ready_command:
        return subprocess.run(process.ready_command, user=process.user, cwd="/").returncode == 0
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(process.ready_address.removeprefix("unix:")) == 0
