"""Episodes whose clients really run at the same time, so that their steps share requests. Invariants judge them."""

import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, pairwise

from tests.postgres.interleaved.clients import PATIENCE_S, Client, Difference
from tests.postgres.interleaved.stage import Stage
from tests.postgres.plain import run_client

Rows = list[tuple[int, ...]]
_WALLETS = range(6)
_SNAPSHOT = "BEGIN ISOLATION LEVEL REPEATABLE READ"
_SLOW = [
    "SELECT total_after(0), total_after({0})",
    "SELECT sum(n) FROM parents; SELECT total_after({0}); SELECT sum(n) FROM parents",
    "SELECT total_after({0} / 4) FROM generate_series(1, 4)",
]


def slow_query(stage: Stage) -> None:
    """A query that never ends delays no login and no writer. One that does end has seen one snapshot."""
    reader, text = stage.connect("reader"), stage.random.choice(_SLOW)
    if not stage.subject.is_cell:
        reader.must("SET default_transaction_isolation = 'repeatable read'")
    reader.must(stage.random.choice(["SELECT", "SELECT", _SNAPSHOT]))
    stage.start(reader, text.format(3600))
    writer = stage.connect("writer")
    for step in ("SELECT bump(1)", "BEGIN", "SELECT bump(2)", "COMMIT", "TABLE parents ORDER BY id"):
        writer.must(step)
    reader.check_waiting()
    reader.alone.send(text.format(3600))
    reader.compare("(canceled)", reader.cell.cancel(), reader.alone.cancel())
    reader.must("ROLLBACK")
    stage.start(reader, text.format(0.8))
    totals, end_s = [2], time.monotonic() + PATIENCE_S
    while not reader.cell.has_answer(0.05):
        writer.must("SELECT bump(1)")
        totals.append(totals[-1] + 1)
        if time.monotonic() > end_s:
            raise Difference("a slow query does not end while others commit")
    answer = reader.cell.receive()
    seen = {int(value) for row in chain(*answer.results) for value in row}
    if len(seen) != 1 or not seen <= set(totals):
        raise Difference(f"a slow query has not seen exactly one of the totals {totals}: {answer}")


class _Conflict(Difference):
    """SQLSTATE 40001."""


def _ask(client: Client, text: str, protocol: str = "simple") -> Rows:
    answer = client.ask(text, protocol)
    if answer.error or answer.status not in ("IDLE", "INTRANS"):
        raise (_Conflict if answer.error == "40001" else Difference)(f"{text}: {answer}")
    return [tuple(map(int, row)) for rows in answer.results if isinstance(rows, list) for row in rows]


class Transfers:
    """Clients move money, and record what they have committed. They lock in one order, so no deadlock is possible."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._committed: Rows = []
        self._drawn: list[int] = []
        self._seen: list[set[tuple[int, ...]]] = []

    def run(self, count: int) -> None:
        stage, auditor = self._stage, self._stage.witness.cell
        wallets = ", ".join(f"({one}, 0)" for one in _WALLETS)
        _ask(auditor, f"DELETE FROM ledger; DELETE FROM wallets; INSERT INTO wallets VALUES {wallets}")
        sizes = [4, 8, 20] if stage.subject.is_cell and count > 24 else [4]
        seeds = [stage.random.random() for _ in range(stage.random.choice(sizes))]
        replacements = [stage.random.random() for _ in range(3)]
        with ThreadPoolExecutor(len(seeds) + 1) as threads:
            clients = {seed: stage.client(stage.front) for seed in seeds}
            dump, each = threads.submit(self._dump), 1 + count // len(seeds)
            work = [threads.submit(self._work, one, random.Random(seed), each) for seed, one in clients.items()]
            while not all(one.done() for one in work):
                self._audit(auditor, replacements)
        for one in (*work, dump):
            one.result()
        self._audit(auditor, [])
        states = [*sorted(self._seen, key=len), set(self._committed)]
        if any(extra := [earlier - later for earlier, later in pairwise(states)]):
            raise Difference(f"transfers were seen, but not committed in one order: {extra}")
        if len(set(self._drawn)) != len(self._drawn):
            raise Difference(f"a sequence value was drawn twice: {sorted(self._drawn)}")
        stage.log(f"{len(seeds)} clients have committed {len(self._committed)} transfers, in {len(self._seen)} audits")

    def _work(self, client: Client, chance: random.Random, count: int) -> None:
        """Only a transfer that reads without a lock may conflict. It is safe if transactions are serializable."""
        styles = ["simple", "pipeline", "steps", "steps", "rollback", "locked"]
        styles += [] if self._stage.subject.concurrent_writers else ["unlocked"] * 2
        for style in chance.choices(styles, k=count):
            try:
                self._transfer(client, style, *sorted(chance.sample(_WALLETS, 2)), chance.randrange(1, 100))
            except _Conflict:
                if style != "unlocked":
                    raise
                self._stage.log("a transfer that has read without a lock -> 40001, as permitted")
            finally:
                if client.status in ("INTRANS", "INERROR"):
                    client.ask("ROLLBACK")

    def _transfer(self, client: Client, style: str, low: int, high: int, amount: int) -> None:
        is_block, old = style not in ("simple", "pipeline"), ["balance"] * 2
        if is_block:
            _ask(client, "BEGIN")
        if style in ("locked", "unlocked"):
            query = "SELECT balance FROM wallets WHERE id = {}" + " FOR UPDATE" * (style == "locked")
            old = [_ask(client, query.format(one))[0][0] for one in (low, high)]
        texts = [
            f"UPDATE wallets SET balance = {old[0]} - {amount} WHERE id = {low}",
            f"UPDATE wallets SET balance = {old[1]} + {amount} WHERE id = {high}",
            f"INSERT INTO ledger VALUES (DEFAULT, {low}, {high}, {amount}) RETURNING id",
        ]
        for text in texts if is_block else ["; ".join(texts)]:
            rows = _ask(client, text, "extended" if is_block else style)
        self._drawn.append(rows[0][0])
        if is_block:
            _ask(client, "ROLLBACK" if style == "rollback" else "COMMIT")
        if style != "rollback":
            self._committed.append((rows[0][0], low, high, amount))

    def _audit(self, client: Client, replacements: list[float]) -> None:
        known = list(self._committed)
        _ask(client, _SNAPSHOT)
        wallets = _ask(client, "TABLE wallets")
        if replacements:
            self._stage.subject.replace_replica(replacements.pop())
        self._check("the auditor", known, wallets, _ask(client, "TABLE ledger"))
        _ask(client, "COMMIT")

    def _dump(self) -> None:
        known, tables = list(self._committed), f"--table={self._stage.schema}.(wallets|ledger*)"
        dump = run_client(self._stage.front, "timeout", str(5 * PATIENCE_S), "pg_dump", "--data-only", tables)
        rows = [tuple(map(int, line.split())) for line in re.findall(r"^\d+\t.*", dump, re.MULTILINE)]
        wallets, ledger = ([row for row in rows if len(row) == width] for width in (2, 4))
        self._check("pg_dump", known, wallets, ledger)
        last_id = int(re.search(r"ledger_id_seq', (\d+)", dump)[1])
        if any(row[0] > last_id for row in ledger):
            raise Difference(f"pg_dump has the sequence at {last_id}, behind the rows {ledger}")

    def _check(self, reader: str, known: Rows, wallets: Rows, ledger: Rows) -> None:
        balances = dict.fromkeys(_WALLETS, 0)
        for _, low, high, amount in ledger:
            balances[low] -= amount
            balances[high] += amount
        if sorted(wallets) != list(balances.items()):
            raise Difference(f"{reader} sees the balances {wallets}, but transfers that give {balances}")
        if missing := set(known) - set(ledger):
            raise Difference(f"{reader} misses transfers that were committed before it began: {missing}")
        self._seen.append(set(ledger))
