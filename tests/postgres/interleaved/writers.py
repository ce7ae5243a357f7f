"""Concurrent writers of the same few rows, at READ COMMITTED. No error is permitted that PostgreSQL does not give.

In a cell, a statement that waits holds nothing, and runs again from its start. So PostgreSQL is only probed for the
wait, and runs the statement when the wait is over.
"""

import select
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from tests.postgres.interleaved.clients import PATIENCE_S, Difference, Twin
from tests.postgres.interleaved.stage import Stage

_UPDATE = "UPDATE parents SET n = n + {n} WHERE id = {id}"
_CHILD = "INSERT INTO children (parent, n) VALUES ({id}, {n}) RETURNING id"
_CURRENT = ["SELECT currval('children_id_seq')", "SELECT least(lastval(), 1000000)"]
_ALWAYS = [_UPDATE, _UPDATE + " RETURNING n", "SELECT bump({id})", "TABLE parents ORDER BY id"]
_TOPICS = {
    "rows": [
        "UPDATE parents SET n = n WHERE id = {id}",
        "UPDATE parents SET n = n + 1 WHERE n <= {n}",
        "UPDATE parents SET n = (SELECT sum(n) % 10 FROM parents) WHERE id = {id}",
        "UPDATE tallies SET n = n + 1 WHERE id = {id}",
        "SELECT bump({other}); SELECT bump({id})",
    ],
    "keys": [
        "INSERT INTO parents VALUES ({id}, {n})",
        "INSERT INTO parents VALUES ({id}, {n}) ON CONFLICT DO NOTHING",
        "INSERT INTO parents VALUES ({id}) ON CONFLICT (id) DO UPDATE SET n = parents.n + 1 RETURNING n",
        "UPDATE parents SET code = {other} WHERE id = {id}",
        "UPDATE parents SET id = {other} WHERE id = {id}",
        "DELETE FROM parents WHERE id = {id}",
    ],
    "foreign keys and triggers": [
        *[_CHILD, "INSERT INTO late (parent) VALUES ({id}) RETURNING id"] * 2,
        "DELETE FROM children WHERE parent = {id}; DELETE FROM late WHERE parent = {id}",
        "DELETE FROM parents WHERE id = {id}",
        "TABLE children ORDER BY id; TABLE tallies ORDER BY id, n",
    ],
    "sequences": [
        _CHILD,
        "SELECT nextval('children_id_seq'), bump({id})",
        "INSERT INTO tickets DEFAULT VALUES; SELECT count(*) FROM tickets WHERE id = currval('tickets_id_seq')",
        *_CURRENT,
    ],
    "locks": [
        *["SELECT n FROM parents WHERE id = {id} FOR {strength}"] * 2,
        "SELECT n FROM parents WHERE id = {id} FOR {strength} NOWAIT",
        "SELECT id FROM parents ORDER BY id LIMIT 1 FOR {strength} SKIP LOCKED",
    ],
    "savepoints": [
        *["SAVEPOINT s", "ROLLBACK TO s"] * 2,
        "RELEASE s",
        f"SAVEPOINT t; {_UPDATE}; RELEASE t",
        f"SELECT bump({{other}}); SAVEPOINT s; {_UPDATE}",
        f"SAVEPOINT t; {_CHILD}; ROLLBACK TO t; SELECT bump({{other}})",
        "SELECT bump({id}) / 0",
    ],
    "cursors": ["CLOSE ALL; DECLARE c CURSOR FOR TABLE parents ORDER BY id", "FETCH c", "FETCH c"],
    "handlers": [f"SELECT {name}('{text}')" for name in ("handled", "handled_cancel") for text in (_UPDATE, _CHILD)],
}
_NEVER_WAITING = {"BEGIN", "ROLLBACK", "SAVEPOINT s", "ROLLBACK TO s", "RELEASE s", *_TOPICS["cursors"]}
_NOT_INTERRUPTED = ("handled", "SAVEPOINT", "SKIP LOCKED")
"""The manual lists how the cell differs if such a statement times out."""
_SEQUENCES = " UNION ALL ".join(
    f"SELECT format('SELECT setval(%L, %s, %L)', '{name}', last_value, is_called) FROM {name}"
    for name in ("children_id_seq", "late_id_seq")
)
_RESOURCES = [
    "SELECT bump({})",
    "INSERT INTO parents VALUES (10 + {}) ON CONFLICT (id) DO UPDATE SET n = parents.n + 1",
    "SELECT pg_advisory_xact_lock(100 + {})",
]


class _Waiter(NamedTuple):
    session: Twin
    text: str
    protocol: str


class Writers:
    """One statement waits at a time, because the order in which several continue is not promised."""

    def __init__(self, stage: Stage) -> None:
        self._stage, self._random, self._monitor = stage, stage.random, stage.witness.alone
        self._sessions = [stage.connect(name) for name in "ABCD"]
        self._waiter: _Waiter | None = None

    def run(self, count: int) -> None:
        choices = _ALWAYS + [one for topic in self._random.sample(sorted(_TOPICS), 3) for one in _TOPICS[topic]]
        for _ in range(count):
            session = self._random.choice(self._free())
            if session.alone.status == "INTRANS" and self._random.random() < 0.03:
                self._leave(session)
            else:
                self._step(session, self._next_text(session, choices))
            self._stage.replace_replica(0.06)
        while unfinished := [one for one in self._free() if one.alone.status != "IDLE"]:
            self._step(unfinished[0], self._random.choice(["COMMIT", "COMMIT", "ROLLBACK"]))

    def _free(self) -> list[Twin]:
        return [one for one in self._sessions if not self._waiter or one is not self._waiter.session]

    def _next_text(self, session: Twin, choices: list[str]) -> str:
        choose, chance, status = self._random.choice, self._random.random(), session.alone.status
        if status == "INERROR":
            return choose(["ROLLBACK TO s", "ROLLBACK", "COMMIT"])
        if status == "INTRANS" and chance < (0.35 if self._waiter else 0.12):
            return choose(["COMMIT", "COMMIT", "ROLLBACK"])
        text = choose([one for one in choices if one not in _CURRENT or "stray currval" not in session.marks])
        if status == "IDLE" and (chance < 0.7 or "SAVEPOINT" in text or text in _NEVER_WAITING):
            return "BEGIN"
        ids, strength = [1, 1, 2, 2, 3, 4], choose(["UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE"])
        return text.format(id=choose(ids), other=choose(ids), n=self._random.randrange(10), strength=strength)

    def _step(self, session: Twin, text: str) -> None:
        stage, protocol = self._stage, self._stage.protocol_for(text)
        if self._waiter and stage.subject.is_cell:
            self._waiter.session.check_waiting()
        if not self._would_wait(session, text):
            session.run(text, protocol).check_valid()
        elif self._waiter:
            return
        elif self._random.random() < 0.25 and self._can_interrupt(session, text):
            self._interrupt(session, text, protocol)
        else:
            self._waiter = _Waiter(session, text, protocol)
            if stage.subject.is_cell:
                stage.start(session, text, protocol)
            return
        self._maybe_resume()

    def _maybe_resume(self) -> None:
        if self._waiter and not self._would_wait(self._waiter.session, self._waiter.text):
            (session, text, protocol), self._waiter = self._waiter, None
            if not self._stage.subject.is_cell:
                session.cell.send(text, protocol)
            session.resume(text, protocol)

    def _can_interrupt(self, session: Twin, text: str) -> bool:
        keeps_values = not self._stage.subject.is_cell and "stray currval" in session.marks
        return not keeps_values and not any(word in text for word in _NOT_INTERRUPTED)

    def _interrupt(self, session: Twin, text: str, protocol: str) -> None:
        way = self._random.choice(["cancel", "lock_timeout", "statement_timeout"])
        with self._keeping_sequences():
            if way == "cancel" or session.alone.status == "IDLE" or text == "COMMIT":
                session.cancel(text, protocol, self._stage.witness)
            else:
                session.must(f"SET LOCAL {way} = 500")
                session.run(text, protocol)

    def _leave(self, session: Twin) -> None:
        """The witness gets the row only when the server has noticed."""
        last = "UPDATE tallies SET n = n + 1 WHERE id = 0"
        session.must(last)
        self._stage.log(f"{session.name} leaves")
        session.close()
        self._stage.witness.must(last)
        self._sessions[self._sessions.index(session)] = self._stage.connect(session.name)
        self._maybe_resume()

    def _would_wait(self, session: Twin, text: str) -> bool:
        """Try the statement in PostgreSQL, and undo it. Only its effect on `currval` cannot be undone."""
        client, at_commit = session.alone, "SET CONSTRAINTS ALL IMMEDIATE"
        if text in _NEVER_WAITING or client.status == "INERROR":
            return False
        if client.status == "IDLE":
            probe, undo = f"BEGIN; {text}; {at_commit}", "ROLLBACK"
        else:
            probe = "SAVEPOINT probe; " + (at_commit if text == "COMMIT" else text.removesuffix(" SKIP LOCKED"))
            undo = "ROLLBACK TO probe; RELEASE probe"
        is_blocked, waits = f"SELECT pg_blocking_pids({client.connection.info.backend_pid}) <> '{{}}'", False
        with self._keeping_sequences() as before:
            client.send(probe)
            while not waits and not client.has_answer(0.005):
                waits = self._monitor.ask(is_blocked).results == [[[b"t"]]]
            client.cancel(after_s=0) if waits else client.receive()
            assert not client.ask(undo).error
            if waits and self._sequences() != before:
                session.marks.add("stray currval")
        return waits

    def _sequences(self) -> str:
        return b"; ".join(row[0] for row in self._monitor.ask(_SEQUENCES).results[0]).decode()

    @contextmanager
    def _keeping_sequences(self) -> Iterator[str]:
        yield (before := self._sequences())
        assert not self._monitor.ask(before).error


def deadlock(stage: Stage) -> None:
    """Each session of a ring waits for the next. Any one may be the victim, and all others must commit."""
    sessions = [stage.connect(name) for name in "ABC"[: stage.random.choice([2, 2, 3])]]
    texts = [stage.random.choice(_RESOURCES).format(at + 1) for at in range(len(sessions))]
    for session, text in zip(sessions, texts, strict=True):
        session.must(f"BEGIN; INSERT INTO scraps VALUES ('{session.name}'); {text}")
    wanted = dict(zip(sessions, texts[1:] + texts[:1], strict=True))
    for session, text in wanted.items():
        stage.replace_replica(0.3)
        stage.start(session, text)
    waiting, victims, survivors = {one.cell.connection: one for one in sessions}, [], []
    while waiting:
        if not (ready := select.select(list(waiting), [], [], PATIENCE_S)[0]):
            raise Difference(f"{[one.name for one in waiting.values()]} still wait in a deadlock")
        session = waiting.pop(ready[0])
        if (answer := session.cell.receive()).error == "40P01":
            victims.append(session)
        else:
            survivors.append((session, answer, session.cell.ask("COMMIT")))
    if len(victims) != 1:
        raise Difference(f"a deadlock has {len(victims)} victims; the others got {[one[1] for one in survivors]}")
    victims[0].alone.ask("SELECT 1 / 0")
    victims[0].must("COMMIT")
    for session, answer, commit in survivors:
        session.compare(wanted[session], answer, session.alone.ask(wanted[session]))
        session.compare("COMMIT", commit, session.alone.ask("COMMIT"))
