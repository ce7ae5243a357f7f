"""pgbench's TPC-B transactions, each with an identity, and the audit of what they leave in the database."""

import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice, takewhile
from pathlib import Path

import psycopg

from benchmarks.harness.ledger import Ledger
from benchmarks.sql.client import OWNER, Endpoint
from tests.waiting import BOOT_TIMEOUT_S, TIMEOUT_S, until

CLIENTS = 8
SCRIPT = r"""
\set number :number + 1
\set account random(1, :accounts)
\set teller random(1, :tellers)
\set branch random(1, :branches)
\set amount random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :amount WHERE aid = :account;
SELECT abalance FROM pgbench_accounts WHERE aid = :account;
UPDATE pgbench_tellers SET tbalance = tbalance + :amount WHERE tid = :teller;
UPDATE pgbench_branches SET bbalance = bbalance + :amount WHERE bid = :branch;
INSERT INTO pgbench_history
    VALUES (:teller, :branch, :account, :amount, now(), concat_ws(' ', :run, :client_id, :number));
END;
"""
FEW_ROWS = """
INSERT INTO pgbench_branches VALUES (1, 0);
INSERT INTO pgbench_tellers SELECT generate_series(1, 10), 1, 0;
INSERT INTO pgbench_accounts SELECT generate_series(1, 100), 1, 0;
"""
WRONG_BALANCES = """
SELECT count(*) FROM pgbench_{0}
FULL JOIN (SELECT {0[0]}id, sum(delta) FROM pgbench_history GROUP BY 1) AS history USING ({0[0]}id)
WHERE {0[0]}balance IS DISTINCT FROM coalesce(sum, 0)
"""


def connect(front: Endpoint) -> psycopg.Connection:
    place = {"host": front.address.host, "hostaddr": front.address.host, "port": front.address.port}
    return psycopg.connect(**place, dbname=OWNER, user=OWNER, password=front.password, autocommit=True)


class Bank:
    """A transaction is identified by its run of pgbench, its client and its number. pgbench never retries."""

    def __init__(self, directory: Path, front: Endpoint, scale: int) -> None:
        """Load the tables. Scale 0 has only a hundred accounts."""
        if scale:
            front.pgbench("--initialize", f"--scale={scale}")
        else:
            front.pgbench("--initialize", "--init-steps=dtp")
            front.sql(FEW_ROWS)
        self._rows = {"branches": scale or 1, "tellers": 10 * (scale or 1), "accounts": 100_000 * scale or 100}
        self._directory, self._runs = directory, 0
        self._ledger = Ledger()
        (directory / "script.sql").write_text(SCRIPT)

    @contextmanager
    def under_load(self, front: Endpoint) -> Iterator[None]:
        """Run pgbench. The block must end the proxy: a signal to pgbench would cut its log short."""
        self._runs = run = self._runs + 1
        variables = {**self._rows, "run": run, "number": 0}
        command = ["pgbench", "--no-vacuum", "--file=script.sql", f"--client={CLIENTS}", "--time=7200", "--log"]
        command += [f"--log-prefix=commits-{run}", *(f"--define={name}={value}" for name, value in variables.items())]
        with (self._directory / f"errors-{run}").open("w") as errors:
            pgbench = subprocess.Popen(
                command, env=front.environment, cwd=self._directory, stdout=subprocess.DEVNULL, stderr=errors
            )
        try:
            yield
            pgbench.wait(TIMEOUT_S)
        finally:
            pgbench.kill()
            pgbench.wait()
        commits = Counter()
        for line in (self._directory / f"commits-{run}.{pgbench.pid}").read_text().splitlines():
            client, _, latency_us, *_ = line.split()
            assert latency_us.isdigit(), f"a transaction has failed: {line}"
            commits[int(client)] += 1
        assert len(commits) == CLIENTS, "a client has never committed"
        for client, count in commits.items():
            for number in range(1, count + 1):
                self._ledger.sent((run, client, number))
                self._ledger.acknowledged((run, client, number))
            self._ledger.sent((run, client, count + 1))  # in flight when the proxy ended

    def wait_for_commits(self, front: Endpoint, more: int = 5 * CLIENTS) -> None:
        """Meanwhile, the branches must have the right balances, and no client of the latest run may have failed."""

        def commits() -> int:
            assert not (errors := (self._directory / f"errors-{self._runs}").read_text()), errors
            query = f"SELECT ({WRONG_BALANCES.format('branches')}), count(*) FROM pgbench_history WHERE filler LIKE %s"
            wrong, count = db.execute(query, [f"{self._runs} %"]).fetchone()
            assert not wrong
            return count

        with connect(front) as db:
            wanted = commits() + more
            until(lambda: commits() >= wanted, f"{more} more commits", BOOT_TIMEOUT_S)

    def audit(self, front: Endpoint) -> None:
        """Each balance is the sum of its history, which has every acknowledged commit once."""
        for table, rows in self._rows.items():
            found = front.sql(f"SELECT ({WRONG_BALANCES.format(table)}), count(*) FROM pgbench_{table}")
            assert found == f"0|{rows}", table
        lines = front.sql("SELECT filler FROM pgbench_history").splitlines()
        self._ledger.require_stored(tuple(map(int, line.split())) for line in lines)
        print(f"{len(lines)} commits are in the history")


class Dump:
    """A running `pg_dump`, which advances only as far as its output is read.

    The accounts are the bank's first table, and a tenth of them is many times what a pipe holds. While that many are
    unread, the dump's transaction is therefore open, and it has not yet asked for the other three tables.
    """

    def __init__(self, process: subprocess.Popen[str], scale: int) -> None:
        """Wait for the first account, by when the dump has its snapshot."""
        self._process, self._scale, self._rows = process, scale, self._parse()
        self._counts: Counter[str] = Counter()
        self._unexplained: Counter[tuple[str, str]] = Counter()
        """Each balance minus the sum of its history, by table and id."""
        self.read_accounts(1)

    def read_accounts(self, count: int) -> None:
        """Let the dump advance, and check that it is still open."""
        assert list(islice(self._rows, count)) == ["accounts"] * count
        assert self._counts["accounts"] <= 90_000 * self._scale
        assert self._process.poll() is None

    def audit(self) -> int:
        """Read the rest. Each balance must be the sum of its history. Return the number of transactions."""
        assert set(self._rows) == {"accounts", "branches", "history", "tellers"}
        assert self._process.wait(TIMEOUT_S) == 0
        transactions = self._counts.pop("history")
        assert self._counts == {"accounts": 100_000 * self._scale, "branches": self._scale, "tellers": 10 * self._scale}
        assert not {key: amount for key, amount in self._unexplained.items() if amount}
        assert len(self._unexplained) == self._counts.total(), "an id occurs twice"
        return transactions

    def _parse(self) -> Iterator[str]:
        """Add up the bank's rows, and yield the table of each."""
        for line in self._process.stdout:
            if found := re.match(r"COPY public\.pgbench_(\w+) \((.*)\)", line):
                table, columns = found[1], found[2].split(", ")
                for row in takewhile(lambda text: text != "\\.\n", self._process.stdout):
                    self._add(table, dict(zip(columns, row.split("\t"), strict=True)))
                    yield table

    def _add(self, table: str, row: dict[str, str]) -> None:
        self._counts[table] += 1
        if table == "history":
            for other in ("accounts", "branches", "tellers"):
                self._unexplained[other, row[f"{other[0]}id"]] -= int(row["delta"])
        else:
            self._unexplained[table, row[f"{table[0]}id"]] += int(row[f"{table[0]}balance"])


@contextmanager
def open_dump(front: Endpoint, scale: int) -> Iterator[Dump]:
    with subprocess.Popen(["pg_dump"], env=front.environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Dump(process, scale)
        finally:
            process.kill()
