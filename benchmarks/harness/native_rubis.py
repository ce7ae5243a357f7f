"""Runs RUBiS in child processes: creates a data set once, and starts each domain with a copy of it.

`python -m benchmarks.harness.native_rubis DATABASE DIRECTORY DOMAIN CHANNEL [SIZE]` copies the data set and then
executes the domain's wrapper.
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

from rubis_adapter.population.data_sets import data_set
from rubis_adapter.population.load import create_data_directory
from rubis_adapter.population.rows import Population
from rubis_adapter.tiers.database_server import DatabaseTier
from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration, database_server

DATA_SET = "tiny"
SEED = 1
START_TIME_US = 1_700_000_000_000_000
"""The data set, seed and start time match those of the RUBiS images, so that the initial states are equal."""
CACHE_MIB = {"tiny": 32, "small": 512, "large": 1024}
"""The database cache for each data set. Constant disk reads would dominate the cost and hide the differences between
modes. The large data set does not fit into its cache, because a dozen replicas share one machine.
"""


@dataclass(frozen=True)
class NativeRubis:
    """The directory with one data set and the domains that were started from it."""

    kind: DatabaseKind
    directory: Path
    """Databases run under their own accounts, which must be able to enter every parent of this directory."""
    size: str = DATA_SET
    """Name of the data set."""

    @property
    def data_set(self) -> Path:
        """The directory with the initial database files."""
        return self.directory / f"data-set-{self.kind}"

    @property
    def cache_mib(self) -> int:
        """Page cache of each database."""
        return CACHE_MIB[self.size]

    def create(self) -> None:
        """Create the database and load the data set.

        Raises:
            MissingProgram, ProcessFailed: the database cannot run on this machine.
        """
        server = database_server(
            ServiceConfiguration(self.kind, self.data_set, self.directory / "filling", self.cache_mib)
        )
        create_data_directory(server, Population(data_set(self.size), SEED, START_TIME_US))

    def command(self, cell: str = "") -> list[str]:
        """Return the wrapper command for `[service] command`. `cell` distinguishes the domains of several cells."""
        module = [sys.executable, "-P", "-m", "benchmarks.harness.native_rubis"]
        return [*module, str(self.kind), str(self.directory), f"{cell}{{domain}}", "{channel}", self.size]

    def place_of(self, domain: str) -> Path:
        """Return a domain's directory, which contains `data` and `run`."""
        return self.directory / f"{self.kind}-{domain}"

    def database_of(self, domain: str) -> DatabaseTier:
        """Return a handle for inspecting the database server that a domain runs."""
        place = self.place_of(domain)
        return database_server(ServiceConfiguration(self.kind, place / "data", place / "run"))

    def become(self, domain: str, channel: str) -> None:
        """Replace this process with the wrapper of `domain`, on a fresh copy of the data set."""
        place = self.copy(domain)
        guest = [sys.executable, "-P", "-m", "rubis_adapter.guest", "--link", f"unix:{channel}"]
        files = ["--database", str(self.kind), "--data-dir", str(place / "data"), "--run-dir", str(place / "run")]
        os.execv(sys.executable, [*guest, *files, "--cache-mib", str(self.cache_mib)])  # noqa: S606

    def copy(self, name: str) -> Path:
        """Create and return a directory with a fresh copy of the data set in `data`."""
        place = self.place_of(name)
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir(mode=0o711)
        # Unlike `shutil`, `cp` preserves owners and holes, and shares blocks if the file system supports it.
        subprocess.run(["cp", "-a", "--reflink=auto", str(self.data_set), str(place / "data")], check=True)
        return place


@contextmanager
def native_rubis(kind: DatabaseKind, size: str = DATA_SET, directory: Path | None = None) -> Iterator[NativeRubis]:
    """Create the data set `size`; remove it and its domains' files afterwards.

    Args:
        size: the name of the data set.
        directory: used instead of a temporary directory. Its previous content, such as that of a killed run, is
            deleted.

    Raises:
        MissingProgram, ProcessFailed: the database cannot run on this machine.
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
