"""Runs `psql` and `pgbench` against a database."""

import os
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from benchmarks.harness.load.results import LoadFailed
from exec_wrapper.stores.sql_servers import POSTGRESQL_PROGRAMS
from replica_manager.protocol.addresses import Address

OWNER: Final = "app"
"""The name of the database, and of the role that owns it."""
PSQL: Final = ("psql", "--no-psqlrc", "--quiet", "--tuples-only", "--no-align", "--set=ON_ERROR_STOP=1")
SEARCH_PATH: Final = f"{POSTGRESQL_PROGRAMS}:{os.defpath}"


@dataclass(frozen=True)
class Endpoint:
    """A running server or proxy. The methods raise `LoadFailed` if their program fails."""

    address: Address
    password: str = field(repr=False)
    pid: int
    """The process that listens."""

    @property
    def environment(self) -> dict[str, str]:
        """The whole environment of a client. The caller's PGHOSTADDR or PGSERVICE could lead to another database."""
        place = {"PGHOST": self.address.host, "PGPORT": str(self.address.port), "PGDATABASE": OWNER}
        return {"PATH": SEARCH_PATH, "PGUSER": OWNER, "PGPASSWORD": self.password, **place}

    def sql(self, script: str) -> str:
        """Run a script in a new connection, and return its rows."""
        return run_program(PSQL, script, self.environment)

    def pgbench(self, *options: str, script: str = "") -> str:
        """Return the summary of a run. The option `--file=-` reads `script`."""
        return run_program(["pgbench", *options], script, self.environment)


def run_program(command: Sequence[str], script: str = "", environment: Mapping[str, str] | None = None) -> str:
    """Return the output of a program that reads `script`.

    Raises:
        LoadFailed: it has failed.
    """
    environment = environment or {"PATH": SEARCH_PATH}
    done = subprocess.run(command, input=script, env=environment, cwd="/", capture_output=True, text=True, check=False)
    if done.returncode:
        raise LoadFailed(f"{command[0]} has failed: {done.stderr.strip()[-2000:]}")
    return done.stdout.strip()
