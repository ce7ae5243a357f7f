"""RUBiS in child processes: a data set that is made once, and the command of a domain that begins with a copy of it.

`python -m benchmarks.harness.native_rubis DATABASE DIRECTORY DOMAIN CHANNEL [SIZE]`
copies the data set and becomes the domain.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from rubis_adapter.databases import open_engine
from rubis_adapter.population.data_sets import data_set
from rubis_adapter.population.load import load
from rubis_adapter.population.rows import Population
from rubis_adapter.tiers.database_server import DatabaseServer
from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration, database_server

DATA_SET = "tiny"
SEED = 1
START_TIME_US = 1_700_000_000_000_000
"""Data set, seed and start are those of the images of RUBiS: the states of all are the same."""
CACHE_MIB = {"tiny": 32, "small": 512, "large": 1024}
"""By data set.  A database that reads from its disk all the time costs every mode so much that they seem to cost the
same.  The large one does not fit: a dozen replicas share one machine."""


@dataclass(frozen=True)
class NativeRubis:
    """Where the data set of one database and the domains that began with it are."""

    kind: DatabaseKind
    directory: Path
    """Databases run as accounts of their own, which have to reach it: not below a directory that is closed to them."""
    size: str = DATA_SET
    """Name of the data set."""

    @property
    def data_set(self) -> Path:
        """The database's files as they were filled."""
        return self.directory / f"data-set-{self.kind}"

    @property
    def cache_mib(self) -> int:
        """Page cache of each database."""
        return CACHE_MIB[self.size]

    def create(self) -> None:
        """Make and fill the data set.

        Raises:
            MissingProgram, ProcessFailed: the database cannot be run here.
        """
        server = database_server(
            ServiceConfiguration(self.kind, self.data_set, self.directory / "filling", self.cache_mib)
        )
        server.initialise()
        server.start()
        try:
            server.create_tables()
            engine = open_engine(server.administrator_url())
            load(engine, Population(data_set(self.size), SEED, START_TIME_US))
            engine.dispose()
        finally:
            server.stop()

    def command(self, cell: str = "") -> list[str]:
        """Return the wrapper command for `[service] command`; `cell` tells the domains of several cells apart."""
        module = [sys.executable, "-P", "-m", "benchmarks.harness.native_rubis"]
        return [*module, str(self.kind), str(self.directory), f"{cell}{{domain}}", "{channel}", self.size]

    def place_of(self, domain: str) -> Path:
        """Return the directory of a domain: `data` and `run` of its database and web site."""
        return self.directory / f"{self.kind}-{domain}"

    def database_of(self, domain: str) -> DatabaseServer:
        """Return the database server of a domain, to look into it; the domain runs it."""
        place = self.place_of(domain)
        return database_server(ServiceConfiguration(self.kind, place / "data", place / "run"))

    def become(self, domain: str, channel: str) -> None:
        """Replace this process by the domain `domain`, with the data set as it was made."""
        place = self.copy(domain)
        guest = [sys.executable, "-P", "-m", "rubis_adapter.guest", "--link", f"unix:{channel}"]
        files = ["--database", str(self.kind), "--data-dir", str(place / "data"), "--run-dir", str(place / "run")]
        os.execv(sys.executable, [*guest, *files, "--cache-mib", str(self.cache_mib)])  # noqa: S606

    def copy(self, name: str) -> Path:
        """Make a directory with the data set as it was made, in `data`, and return it."""
        place = self.place_of(name)
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir(mode=0o711)
        # Only `cp` keeps owners, holes and, where the file system can, shares the blocks.
        subprocess.run(["cp", "-a", "--reflink=auto", str(self.data_set), str(place / "data")], check=True)
        return place


@contextmanager
def native_rubis(kind: DatabaseKind, size: str = DATA_SET, directory: Path | None = None) -> Iterator[NativeRubis]:
    """Make the data set `size`; it and its domains' files are gone afterwards.

    Args:
        kind: which database.
        size: name of the data set.
        directory: for all of it, instead of a new one; whatever a run that was killed has left there goes first.

    Raises:
        MissingProgram, ProcessFailed: the database cannot be run here.
    """
    if directory is None:
        directory = Path(tempfile.mkdtemp(prefix="spare-rubis-"))
    else:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
    directory.chmod(0o711)
    try:
        rubis = NativeRubis(kind, directory, size)
        rubis.create()
        yield rubis
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    database, where, name, socket, *maybe_size = sys.argv[1:]
    NativeRubis(DatabaseKind(database), Path(where), *maybe_size).become(name, socket)
