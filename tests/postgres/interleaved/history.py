"""Generates the history of a seed while it runs."""

import random
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

from tests.postgres.interleaved import statements as sql
from tests.postgres.interleaved.clients import PATIENCE_S, Answer, Client, Difference, Twin
from tests.postgres.interleaved.crowd import Crowd
from tests.postgres.interleaved.parallel import Transfers, slow_query
from tests.postgres.interleaved.prepared import Prepared
from tests.postgres.interleaved.scripts import needs_patience, run_script, scripts_for
from tests.postgres.interleaved.stage import SCHEMA, Stage
from tests.postgres.interleaved.subject import Subject
from tests.postgres.interleaved.writers import Writers, deadlock
from tests.postgres.plain import Environment
from tests.postgres.values import VALUES, typed

EPISODES = ("lock", "advisory_lock", "slow_statement", "idle_session", "lost_role", "values")
_LIMIT_MS = 150
_SLOW = ["SELECT pg_sleep(3600)", "SELECT count(*) FROM (SELECT generate_series(1, 1e15)) endless"]
_STAGED = {
    "slow_query": lambda stage, _count: slow_query(stage),
    "transfers": lambda stage, count: Transfers(stage).run(2 * count),
    "prepared": lambda stage, count: Prepared(stage).run(2 * count),
    "crowd": lambda stage, count: Crowd(stage).run(count),
}
_STAGED_WRITERS = {
    "writers": lambda stage, count: Writers(stage).run(4 * count),
    "deadlock": lambda stage, _count: deadlock(stage),
}
_READER_TURN_S = 0.3


def episodes_for(concurrent_writers: bool) -> list[str]:
    """Return all but the scripts."""
    return [*EPISODES, *_STAGED, *(_STAGED_WRITERS if concurrent_writers else ())]


class History:
    """It uses a schema and roles of its own, and drops them unless it finds a difference."""

    def __init__(self, seed: int, subject: Subject, alone: Environment, log: Callable[[str], None]) -> None:
        self._random, self._subject, self._alone, self._log = random.Random(seed), subject, alone, log
        self._schema, self._password = f"h{secrets.token_hex(4)}", secrets.token_hex(16)
        self._choose, self._value_count = self._random.choice, 0
        self._needed_turn: dict[str, bool] = {}
        """By session: whether its last transaction above READ COMMITTED has written or locked."""

    def run(self, episodes: list[str] | None = None, statement_count: int = 25) -> None:
        """Run that many statements before each of `EPISODES`; the others grow with that number. Raises `Difference`."""
        with ExitStack() as stack:
            self._owner = stack.enter_context(self._connect("owner", role=""))
            columns = ", ".join(f'"{name}" pg_catalog."{name}"' for name in VALUES)
            self._administer(sql.SCHEMA.format(columns=columns, password=self._password) + f"; {SCHEMA}")
            self._owner.must("LISTEN news")
            self._sessions = [stack.enter_context(self._connect(name)) for name in "ABC"]
            for episode in episodes or self._choose_episodes():
                self._log(f"-- {episode}")
                if episode in EPISODES:
                    self._interleave(statement_count)
                    getattr(self, f"_{episode}")()
                    self._mark_open("overtaken", "cursor")  # Episodes commit too.
                else:
                    self._play(episode, statement_count)
            for session in self._sessions:
                self._step(session, "COMMIT")
                session.must(sql.SETTINGS)
                session.must("SELECT pg_advisory_unlock_all()")
            self._replace_replica()
            self._owner.must("TABLE notes ORDER BY id; TABLE accounts; TABLE kinds ORDER BY id; SELECT draw()")
            self._owner.compare_notifications()
            self._administer("DROP SCHEMA @ CASCADE; DROP ROLE @_web, @_a, @_b")

    def _choose_episodes(self) -> list[str]:
        is_concurrent = self._subject.concurrent_writers
        staged = [*self._random.sample(sorted(scripts_for(is_concurrent)), 5), self._choose(sorted(_STAGED))]
        staged += ["writers", "writers", "deadlock"] * is_concurrent + ["crowd"] * 3
        episodes, at = self._random.choices(EPISODES, k=6), self._random.randrange(7)
        return episodes[:at] + self._random.sample(staged, len(staged)) + episodes[at:]

    def _play(self, name: str, count: int) -> None:
        """The transactions of two proxies would make each other give way, so all end first."""
        for session in self._sessions:
            if session.alone.status != "IDLE":
                self._step(session, "COMMIT")
            session.must("SELECT pg_advisory_unlock_all()")  # A lock through the other proxy would end it (C12).
        staged = _STAGED | _STAGED_WRITERS
        episode = (lambda stage: staged[name](stage, count)) if name in staged else partial(run_script, name=name)
        stage = Stage(self._subject, self._alone, self._schema, self._random, self._log)
        stage.play(episode, is_patient=name != "crowd" and needs_patience(name))

    def _connect(self, name: str, role: str = "web", options: str = "") -> closing[Twin]:
        login = {"user": f"{self._schema}_{role}", "password": self._password} if role else {}
        login["options"] = f"-c search_path={self._schema} {options}"
        return closing(Twin(name, Client(self._subject.environment, **login), Client(self._alone, **login), self._log))

    def _administer(self, text: str) -> None:
        self._owner.must(text.replace("@", self._schema))

    def _replace_replica(self, probability: float = 1) -> None:
        if self._random.random() < probability:
            self._log("a replica is replaced")
            self._subject.replace_replica(self._random.random())

    # ── single statements ──

    def _interleave(self, count: int) -> None:
        """A few topics at a time make it likely that related statements meet."""
        choices = [one for topic in self._random.sample(sorted(sql.TOPICS), 3) for one in sql.TOPICS[topic]]
        session = self._sessions[0]
        for _ in range(count):
            session = self._choose(self._sessions) if self._random.random() < 0.35 else session
            chance, (text, marks) = self._random.random(), self._choose(choices)
            if session.alone.status == "IDLE" and chance < 0.4:
                text, marks = self._choose(sql.BEGINNINGS)
            elif session.alone.status == "INERROR" and chance < 0.9:
                text, marks = self._choose(["ROLLBACK TO s", "ROLLBACK TO s", *sql.ENDINGS]), ""
            elif chance < 0.12:
                text, marks = self._choose(sql.ENDINGS), ""
            self._step(session, self._filled(text, session), marks)
            self._replace_replica(0.08)
        self._owner.compare_notifications()

    def _filled(self, text: str, session: Twin) -> str:
        return text.format(
            me=session.name,
            n=self._random.randrange(10),
            key=self._random.randrange(2),
            tenant=f"{self._schema}_{self._choose('ab')}",
            scope=self._choose(["SESSION", "LOCAL"]),
            is_local=self._choose(["true", "false"]),
            shared=self._choose(["", "", "_shared"]),
            last_id=int(self._owner.alone.ask("SELECT last_value FROM ids").results[0][0][0]),
        )

    def _step(self, session: Twin, text: str, marks: str = "") -> Answer:
        subject, had = self._subject, set(session.marks)
        if "passed" in had and not subject.concurrent_writers and subject.idle_s > _READER_TURN_S:
            time.sleep(1.2 * subject.idle_s)  # Only then does a reader see the latest state, as in PostgreSQL.
        is_aborted = session.alone.status == "INERROR"
        session.marks = had - {"passed"} | set(marks.split())
        if self._takes_turn(session, marks.split()):
            self._mark_open("lost the turn", "writes")
            self._mark_open("lost the turn", "cursor")
        protocol = self._choose(["simple", "simple", "extended"])
        permitted = ["40001"] if text != "ROLLBACK" and self._may_conflict(had, session.marks) else []
        answer = session.run(text, "simple" if ";" in text else protocol, permitted)
        if session.alone.status == "IDLE":
            if "writes" in session.marks:
                self._mark_open("passed")
            if "writes" in session.marks and not (is_aborted or text == "ROLLBACK" or answer.error == "40001"):
                self._mark_open("overtaken", "reads")
                self._mark_open("overtaken", "cursor")  # A replay cannot check the rows that are still unread.
            session.marks.clear()
        return answer

    def _takes_turn(self, session: Twin, marks: list[str]) -> bool:
        """All transactions above READ COMMITTED begin with one query, so each is expected to repeat the last (C9)."""
        if "snapshot" in marks:
            return self._needed_turn.pop(session.name, False)
        if needs_turn := "snapshot" in session.marks and ("writes" in session.marks or "locks" in marks):
            self._needed_turn[session.name] = True
        return needs_turn

    def _may_conflict(self, before: set[str], after: set[str]) -> bool:
        """A conflict is permitted only if another session has committed a write since this one has read (T3)."""
        if "overtaken" not in before:
            return False
        if "snapshot" in before:
            return bool(after & {"writes", "met DDL"}) or ("locks" in after and not self._subject.concurrent_writers)
        if self._subject.concurrent_writers and "met DDL" not in before:
            return "lost the turn" in before
        return bool(before & {"writes", "cursor"})

    def _mark_open(self, mark: str, *required: str) -> None:
        for session in self._sessions:
            if session.alone.status != "IDLE" and session.marks.issuperset(required):
                session.marks.add(mark)

    # ── episodes ──

    @contextmanager
    def _limited(self, setting: str) -> Iterator[tuple[Twin, str]]:
        """Give a new session with a timeout, and the text with which its next query must begin."""
        ways = [f"SET {setting} = {_LIMIT_MS}", f"SELECT put('{setting[:-3]}' || 'out', '{_LIMIT_MS}', false)"]
        ways += [] if setting == "idle_session_timeout" else [f"BEGIN; SET LOCAL {setting} = {_LIMIT_MS}"]
        way, when = self._choose(ways), self._choose(["login", "earlier", "earlier", "same query", "same query"])
        with self._connect(setting, options=f"-c {setting}={_LIMIT_MS}" if when == "login" else "") as session:
            for text in way.split("; ") if when == "earlier" else ():
                session.must(text)
            yield session, f"{way}; " if when == "same query" else ""

    def _lock(self) -> None:
        """A transaction locks the accounts, reads them, and writes what it has computed. Others try to get between."""
        lock = self._choose(sql.LOCKS)
        has_turn = self._subject.is_cell and ("CK " in lock or not self._subject.concurrent_writers)
        is_in_proxy = lock.startswith("LOCK")  # Its holder is never ended (C11).
        has_turn &= not is_in_proxy
        texts = [lock]
        with self._connect("holder") as holder, self._connect("waiter") as waiter:
            for text in ("BEGIN", lock):
                holder.must(text)
            balance = int(holder.must("TABLE accounts").results[0][0][0])
            self._replace_replica(0.5)
            started_s = time.monotonic()

            def still_holds(text: str) -> bool:
                if locks_table := any("CK " in one for one in texts):
                    self._mark_open("met DDL")
                may_end = (has_turn or locks_table) and time.monotonic() - started_s > 5 * self._subject.idle_s
                return not holder.run(text, permitted=["25P03"] if may_end and not is_in_proxy else []).error

            def contend(session: Twin, text: str, given: Answer) -> bool:
                texts.append(text)
                if not given.error and still_holds("SELECT"):
                    raise Difference(f"{text} has passed the lock of {lock}")
                session.compare(text, given, session.alone.ask(text))
                session.cell.ask("ROLLBACK"), session.alone.ask("ROLLBACK")
                return bool(given.error) and still_holds("SELECT")

            text = self._choose(sql.IMPATIENT + ([] if "CK " in lock else sql.IMPATIENT_FOR_ROWS * 2))
            if not contend(waiter, text, waiter.cell.ask(text)):
                return
            with self._limited(self._choose(["lock_timeout", "statement_timeout"])) as (session, prefix):
                text = prefix + self._choose(sql.BLOCKED)
                if not contend(session, text, session.cell.ask(text)):
                    return
            waiter.cell.send(sql.DEPOSIT)
            if waiter.cell.is_readable(self._choose([2 * self._subject.idle_s + 0.2] * 3 + [PATIENCE_S] * has_turn)):
                contend(waiter, sql.DEPOSIT, waiter.cell.receive())
            else:
                still_holds(f"UPDATE accounts SET balance = {balance - 10}; COMMIT")
                waiter.compare(sql.DEPOSIT, waiter.cell.receive(), waiter.alone.ask(sql.DEPOSIT))
            self._owner.must("TABLE accounts")

    def _advisory_lock(self) -> None:
        take = self._choose(["SELECT pg_advisory_lock(7)", "SELECT pg_advisory_xact_lock_shared(7)"])
        with self._connect("holder") as holder, self._connect("waiter") as waiter:
            holder.must("SELECT pg_advisory_lock(7)")
            with self._limited(self._choose(["lock_timeout", "statement_timeout"])) as (session, prefix):
                session.run(prefix + take)
            waiter.must("BEGIN; SELECT draw(); SAVEPOINT s")
            waiter.cancel(take, observer=holder)
            waiter.must("ROLLBACK TO s")
            waiter.cell.send(take)
            holder.must("SELECT draw()")
            self._replace_replica(0.5)
            waiter.check_waiting()
            holder.must("SELECT pg_advisory_unlock(7)")
            waiter.compare(take, waiter.cell.receive(), waiter.alone.ask(take))
            waiter.must("SELECT currval('ids'), draw(), pg_advisory_unlock_all()")
            waiter.must(self._choose([*sql.ENDINGS, "SELECT 'the client leaves'"]))
        self._owner.must("SELECT draw()")

    def _slow_statement(self) -> None:
        with self._limited("statement_timeout") as (session, prefix):
            session.run(prefix + self._choose(_SLOW))
        session = self._choose(self._sessions)
        self._step(session, "COMMIT")
        session.must("BEGIN; SELECT draw(); DEALLOCATE ALL; PREPARE p AS SELECT 'new'")
        session.must(self._choose(["SAVEPOINT s", "SELECT"]))
        if self._random.random() < 0.5:
            session.cancel(self._choose(_SLOW))
        else:
            session.run(f"SET LOCAL statement_timeout = {_LIMIT_MS}; {self._choose(_SLOW)}")
        for text in ("ROLLBACK TO s", "COMMIT", "SELECT currval('ids'), draw()", "EXECUTE p"):
            session.run(text)

    def _idle_session(self) -> None:
        settings = ["idle_session_timeout", "idle_in_transaction_session_timeout"]
        settings += ["transaction_timeout"] * (self._owner.alone.connection.info.server_version >= 170000)
        setting = self._choose(settings)
        with self._limited(setting) as (session, prefix):
            text = prefix + ("" if setting == settings[0] else "BEGIN")
            session.compare(f"{text} (then idle)", session.cell.idle_after(text), session.alone.idle_after(text))

    def _lost_role(self) -> None:
        """The session may end instead of giving PostgreSQL's answer (T6)."""
        self._mark_open("met DDL")
        login = f"CREATE ROLE @_kim LOGIN PASSWORD '{self._password}'"
        self._administer(f"{login}; CREATE ROLE @_team ROLE @_kim")
        with self._connect("kim", role="kim") as session:
            session.must(self._choose([f"SET ROLE {self._schema}_team", "SELECT"]))
            change = self._choose(
                [
                    f"DROP ROLE @_kim; {login} IN ROLE @_team",
                    "DROP ROLE @_team; CREATE ROLE @_team ROLE @_kim",
                    "REVOKE @_team FROM @_kim",
                    "ALTER ROLE @_kim NOLOGIN",
                    f"ALTER ROLE @_kim RENAME TO @_former; {login}",
                    "ALTER ROLE @_team RENAME TO @_former; CREATE ROLE @_team ROLE @_kim",
                ]
            )
            self._administer(f"{change}; GRANT SELECT ON kinds TO @_kim, @_team")
            self._replace_replica(0.5)
            for text in ("SELECT count(*) FROM kinds", "RESET ROLE", "SELECT count(*) FROM kinds"):
                given = session.cell.ask(text)
                if given.status == "UNKNOWN" and given.error and "RENAME" not in change:
                    break
                session.compare(text, given, session.alone.ask(text))
        self._administer("REVOKE ALL ON kinds FROM @_kim, @_team; DROP ROLE IF EXISTS @_kim, @_team, @_former")

    def _values(self) -> None:
        """A value is refused, or it is the same on the replica that has only got the update."""
        names = self._random.sample(sorted(VALUES), 8)
        for name in names:
            self._value_count += 1
            row = f"{self._value_count}, {typed(name, self._choose(VALUES[name]))}"
            self._owner.run(f'INSERT INTO kinds (id, "{name}") VALUES ({row})', permitted=["0A000"])
        self._replace_replica()
        for name in names:
            query = f'SELECT "{name}", "{name}"::text FROM kinds WHERE "{name}" IS NOT NULL ORDER BY id'
            self._owner.run(query, "extended" if name.startswith("reg") else self._choose(["simple", "binary"]))
