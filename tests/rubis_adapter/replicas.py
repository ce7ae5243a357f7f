"""Creates the data directory of each database once, and starts replicas from copies of it."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from rubis_adapter.population.load import create_data_directory
from rubis_adapter.population.rows import Population
from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration, database_server
from tests.needs import need
from tests.rubis_adapter.running_replica import MINI, START_US, RunningReplica
from tests.tiers import long

SERVERS = [long(DatabaseKind.MARIADB), long(DatabaseKind.POSTGRESQL)]
KINDS = [DatabaseKind.SQLITE, *SERVERS]
NEEDS = {
    DatabaseKind.MARIADB: ("/usr/sbin/mariadbd", "/usr/sbin/nginx", "module:pymysql", "module:gunicorn"),
    DatabaseKind.POSTGRESQL: ("/usr/lib/postgresql/*/bin/initdb", "/usr/sbin/lighttpd", "module:psycopg"),
    DatabaseKind.SQLITE: (),
}


def only_on(*kinds):
    """Return a marker that limits the fixture `site` to these databases."""
    return pytest.mark.parametrize("site", kinds, indirect=True)


@contextmanager
def open_directory() -> Iterator[Path]:
    """Give a temporary directory that the databases' accounts can enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(prefix="rubis-") as name:
        Path(name).chmod(0o711)
        yield Path(name)


class Replicas:
    """The data directories and shared replicas of a test session. Each is created when it is first used."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._templates: dict[DatabaseKind, Path] = {}
        self._shared: dict[DatabaseKind, RunningReplica] = {}

    def template(self, kind: DatabaseKind) -> Path:
        """Return a data directory with the mini data set, which must not be changed."""
        need(*NEEDS[kind])
        if kind not in self._templates:
            directory = self._cleanup.enter_context(open_directory())
            database = database_server(ServiceConfiguration(kind, directory / "data", directory))
            create_data_directory(database, Population(MINI, 1, START_US))
            self._templates[kind] = directory / "data"
        return self._templates[kind]

    @contextmanager
    def directory(self, kind: DatabaseKind) -> Iterator[Path]:
        """Give a directory with a copy of the template in `data`."""
        with open_directory() as directory:
            subprocess.run(["cp", "-a", self.template(kind), directory / "data"], check=True)
            yield directory

    @contextmanager
    def running(self, kind: DatabaseKind, lanes: int = 1) -> Iterator[RunningReplica]:
        """Give a replica that no other test uses."""
        with self.directory(kind) as directory:
            site = RunningReplica(kind, directory, lanes)
            try:
                site.start()
                yield site
            finally:
                site.replica.stop()

    def shared(self, kind: DatabaseKind) -> RunningReplica:
        """Return the session's replica on this database, set back to the data set."""
        if kind not in self._shared:
            self._shared[kind] = self._cleanup.enter_context(self.running(kind))
        self._shared[kind].reset()
        return self._shared[kind]
