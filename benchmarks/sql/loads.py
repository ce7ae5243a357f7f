"""The loads of `spare bench sql`: what the clients do, what is compared, and the targets of the mode `spare`."""

import re
import signal
import statistics
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, NamedTuple

from benchmarks.harness.figure import Goal, at_least, at_most
from benchmarks.harness.load.results import LoadFailed
from benchmarks.sql.client import PSQL, Endpoint

ADD_COLUMN: Final = "add-column"
OTHER_TABLES: Final = 400
SLEEP_S: Final = 30
_COLUMNS: Final = 20
_PAUSING: Final = r"""
\set aid 16 * random(0, 6249) + :client_id + 1
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid;
\sleep 100 ms
END;
"""
"""Each of 16 clients has its own accounts."""
_ONE_QUERY: Final = r"""
\set aid random(1, 100000 * :scale)
\set bid random(1, :scale)
\set tid random(1, 10 * :scale)
\set delta random(-5000, 5000)
BEGIN \;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid \;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid \;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid \;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid \;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP) \;
END;
"""
"""The transaction of `tpcb-like`. pgbench joins statements that end with a backslash and a semicolon."""


class Load(NamedTuple):
    """One value of `--load`."""

    options: tuple[str, ...] = ("--builtin=tpcb-like",)
    """Those of pgbench."""
    script: str = ""
    clients: int = 0
    """With 0, the load runs once for each value of `--clients`."""
    systems: tuple[str, ...] = ("baseline", "cell")
    """What is compared: the ratio is the second divided by the first. Every name but `baseline` means the cell."""
    is_concurrent: bool = False
    """The cell's setting `concurrent_writers`."""
    companion: Callable[[Endpoint, int], AbstractContextManager[None]] | None = None
    """Runs a further client beside pgbench, but only for the system named `with`. It gets the run's seconds."""
    goal: Goal | None = None
    """For the ratio of throughputs. With `ADD_COLUMN`, for that of latencies. With a delay, for the requests."""
    delay_ms: int = 0
    """Is added to each direction between the servers."""
    protocol: str = ""
    """Overrides `--protocol`."""


@contextmanager
def slow_query(endpoint: Endpoint, duration_s: int) -> Iterator[None]:
    """Run a query that outlasts the block, unless the block waits for it. Cancel it at the end."""
    with _session(endpoint, f"SELECT 1;\nSELECT pg_sleep({max(SLEEP_S, 2 * duration_s)});\n") as psql:
        yield
        psql.send_signal(signal.SIGINT)
        rows, errors = psql.communicate()
    if not rows and "due to user request" not in errors:
        raise LoadFailed(f"the slow query has failed: {errors.strip()}")


@contextmanager
def idle_reader(endpoint: Endpoint, _duration_s: int) -> Iterator[None]:
    """Keep a transaction open that has read a row."""
    with _session(endpoint, "BEGIN;\nSELECT abalance FROM pgbench_accounts WHERE aid = 1;\n") as psql:
        yield
        _, errors = psql.communicate("ROLLBACK;\n")
    if psql.returncode:
        raise LoadFailed(f"the idle reader has failed: {errors.strip()}")


_BESIDE: Final = Load(clients=8, systems=("without", "with"), goal=at_least(0.8))
_SESSIONS: Final = Load(("--builtin=select-only@9", "--builtin=simple-update@1"), clients=200, systems=("cell",))
_SELECTS: Final = Load(("--builtin=select-only",))
_JOINED: Final = Load(("--file=-",), _ONE_QUERY, protocol="simple")
LOADS: Final = {
    "select-only": _SELECTS,
    "select-distant": _SELECTS._replace(clients=8, systems=("cell",), goal=at_most(0.3), delay_ms=100),
    "tpcb-like": Load(),
    "one-query": _JOINED,
    "beside-sleep": _BESIDE._replace(companion=slow_query),
    "beside-idle": _BESIDE._replace(companion=idle_reader),
    "sessions": _SESSIONS,
    "tpcb-like-concurrent": Load(is_concurrent=True),
    "one-query-concurrent": _JOINED._replace(is_concurrent=True),
    "pausing-concurrent": Load(("--file=-",), _PAUSING, clients=16, is_concurrent=True, goal=at_least(0.5)),
    "beside-sleep-concurrent": _BESIDE._replace(companion=slow_query, is_concurrent=True),
    "beside-idle-concurrent": _BESIDE._replace(companion=idle_reader, is_concurrent=True),
    "sessions-concurrent": _SESSIONS._replace(is_concurrent=True),
    ADD_COLUMN: Load((), clients=1, systems=("without", "with"), goal=at_most(1.5)),
}
"""In the order of a round, which restarts the front whenever the setting changes."""


def replace_tables(endpoint: Endpoint, other_count: int) -> None:
    """Leave only the table for `add_columns`, and that many others."""
    endpoint.pgbench("--initialize", "--init-steps=d")
    endpoint.sql("DROP SCHEMA IF EXISTS bench CASCADE; CREATE SCHEMA bench")
    names = ["altered", *(f"other{number}" for number in range(other_count))]
    tables = (f"CREATE TABLE bench.{name} (id serial PRIMARY KEY, a text, b text, c int)" for name in names)
    endpoint.sql(r"\;".join([*tables, "INSERT INTO bench.altered DEFAULT VALUES"]))  # psql sends them as one query


def add_columns(endpoint: Endpoint) -> dict[str, float]:
    """Add columns, each in its own transaction. Return their number and the median latency."""
    changes = "".join(f"ALTER TABLE bench.altered ADD COLUMN c{number} int;\n" for number in range(_COLUMNS))
    times_ms = re.findall(r"Time: ([\d.]+) ms", endpoint.sql(f"\\timing on\n{changes}"))
    return {"transactions": _COLUMNS, "median_ms": statistics.median(map(float, times_ms))}


@contextmanager
def _session(endpoint: Endpoint, script: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a psql that has printed the first row of `script`."""
    pipe = subprocess.PIPE
    with subprocess.Popen(PSQL, env=endpoint.environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as psql:
        try:
            print(script, file=psql.stdin, flush=True)
            if not (psql.stdout and psql.stdout.readline()):
                raise LoadFailed(f"psql has failed: {psql.communicate()[1].strip()}")
            yield psql
        finally:
            psql.kill()
