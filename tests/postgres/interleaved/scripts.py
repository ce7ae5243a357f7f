"""Fixed interleavings that random ones would rarely reach. The seed chooses protocols and replaces replicas.

Steps are separated by line ends or `|`. A step is a session, an optional verb, and a statement:

    waits       the statement waits, as in PostgreSQL, until the step `resumes`
    queues      likewise, but only a cell waits
    conflicts   it must get 40001
    risks       it may get 40001
    pauses      the client is first idle for half of `idle_s`
    isolates    it begins a transaction that must be serializable
    leaves      the client closes its connection

The session X uses the proxy that the others do not use.
"""

import re
import time

from tests.postgres.interleaved.clients import Difference, Twin
from tests.postgres.interleaved.stage import Stage

_READERS = {
    "snapshot": """A: {reader} | A: {rows} | B: SELECT bump(1) | C: {reader} | C: SELECT 1 | B: BEGIN
        B: DELETE FROM parents WHERE id = 2 | A: {rows} | B: INSERT INTO parents VALUES (4) | B: COMMIT | replace
        A: {rows} | A: SET work_mem = '5MB' | A: COMMIT | B: SELECT bump(3) | replace | C: {rows} | C: COMMIT""",
    "late_snapshot": """A: {reader} | B: SELECT bump(1) | A: {rows} | A: SAVEPOINT s | A: SELECT 1 / 0
        B: SELECT bump(1) | replace | A: ROLLBACK TO s | A: {rows} | A: COMMIT""",
    "dump": """A: BEGIN | A: SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY | A: SELECT 1
        A: LOCK parents, children IN ACCESS SHARE MODE | A: DECLARE c CURSOR FOR {rows} | A: FETCH c
        B: {child} | A: SELECT last_value FROM children_id_seq | B: {child}; SELECT bump(2) | replace
        A: FETCH c | A: TABLE children | A: COMMIT""",
    "access_share": "A: BEGIN | A: LOCK parents IN ACCESS SHARE MODE | B: SELECT bump(1) | A: COMMIT",
    "ddl_waits": """A: {reader} | A: {rows} | B: SELECT bump(1) | B waits: ALTER TABLE parents ALTER n SET DEFAULT 0
        A: {rows} | replace | A: {rows} | A: COMMIT | B resumes""",
    "read_skew": """A isolates | A: SELECT n FROM parents WHERE id = 1 | B: SELECT bump(1), bump(2) | replace
        A: SELECT n FROM parents WHERE id = 2 | A: COMMIT""",
    "lost_update": """A isolates | A: SELECT n FROM parents WHERE id = 1 | B: SELECT bump(1)
        A conflicts: UPDATE parents SET n = 10 WHERE id = 1""",
    "write_skew": """A isolates | B isolates | A: {rows} | B: {rows} | B: SELECT bump(1) | B: COMMIT
        A conflicts: SELECT bump(2)""",
    "phantom": """A isolates | B isolates | A: TABLE children | B: TABLE scraps | B: {scrap} | B: COMMIT
        A: TABLE scraps | A conflicts: {scrap}""",
    "advisory_lock_on_snapshot": """A: BEGIN ISOLATION LEVEL SERIALIZABLE | A: {rows} | B: SELECT bump(1)
        A: SELECT pg_advisory_xact_lock(100) | A: {rows} | A conflicts: SELECT bump(1)""",
    "prepare_survives_conflict": """A: PREPARE p AS SELECT 1 | A isolates | A: {rows} | B: SELECT bump(1)
        A: DEALLOCATE p | A: PREPARE q AS SELECT 2 | A conflicts: SELECT bump(1) | A: EXECUTE q
        A: PREPARE p AS SELECT 3""",
    "prepare_survives_lock": """A: PREPARE p AS SELECT 1 | A: BEGIN | A: DEALLOCATE p | A: PREPARE p AS SELECT 2
        A: SELECT pg_try_advisory_xact_lock(100) | A: SELECT 1 / 0 | A: ROLLBACK | A: EXECUTE p
        A: BEGIN | A: PREPARE q AS SELECT 3 | A: SELECT pg_advisory_xact_lock(100) | A: {rows} | B: SELECT bump(1)
        A: ROLLBACK | A: EXECUTE q""",
    "error_releases_advisory_locks": """A: BEGIN | A: SELECT pg_advisory_xact_lock(101) | A: SAVEPOINT s
        A: SELECT pg_advisory_xact_lock(102) | A: RELEASE missing
        B: SELECT pg_try_advisory_xact_lock(101), pg_try_advisory_xact_lock(102) | A: ROLLBACK TO s | A: RELEASE s
        B: SELECT pg_try_advisory_xact_lock(101) | A: SELECT 1 / 0 | B: SELECT pg_try_advisory_xact_lock(101)
        A: ROLLBACK""",
    "unchanged_results": "A isolates | A: {rows} | B: {scrap} | A: SELECT bump(1) | A: COMMIT",
    "second_front": "A: BEGIN | A: SELECT bump(1) | X: SELECT bump(2) | A: SELECT bump(3) | A: COMMIT",
}
_IDLERS = {
    "ddl_passes": """A: {reader} | A: {rows} | B: SELECT bump(1) | B: ALTER TABLE scraps ALTER note SET DEFAULT ''
        A risks: {rows} | A: ROLLBACK""",
    "moving_on": """A: BEGIN | A: {rows} | B: SELECT bump(1) | A pauses: SELECT | A pauses: SELECT | A pauses: SELECT
        A: {rows} | A: SELECT bump(1) | A: COMMIT""",
    "timeout_after_lock": """A: BEGIN | A: SAVEPOINT s | A: {rows} FOR UPDATE
        A: SET LOCAL statement_timeout = 200; SELECT pg_sleep(60) | B: {rows} FOR UPDATE | A: ROLLBACK TO s
        A: COMMIT""",
    "vacuum": "A: BEGIN | A: SELECT bump(1) | B: VACUUM parents | A: SELECT bump(1) | A: COMMIT",
    "giving_way": """A: BEGIN | A: {child} | C: BEGIN | C: {child} | C: {rows} | A: {child}
        B: BEGIN; LOCK scraps; SELECT bump(2); COMMIT | A: {child} | A: COMMIT | C risks: COMMIT""",
}
_WRITERS = {
    "parent_update": """A: BEGIN | A: {child} | B: SELECT bump(1) | B: UPDATE parents SET code = code | replace
        A: {rows} | B waits: DELETE FROM parents WHERE id = 1 | A: {end} | B resumes""",
    "swapped_keys": """B: UPDATE parents SET code = id | A: BEGIN | A: {child} | B: BEGIN | B: SELECT bump(1)
        B: UPDATE parents SET code = 9 WHERE id = 2 | B: UPDATE parents SET code = 2 WHERE id = 3
        B: UPDATE parents SET code = 3 WHERE id = 2 | B: COMMIT | replace | A: {rows} | A: COMMIT""",
    "skip_locked": """A: BEGIN | A: SELECT bump(1) | C: {rows} LIMIT 1 FOR UPDATE SKIP LOCKED | B: BEGIN
        B queues: SELECT count(*) FROM ({rows} LIMIT 1 FOR UPDATE SKIP LOCKED) one | A: {end} | B resumes
        replace | B: COMMIT""",
    "nowait": """A: BEGIN | A: SELECT bump(1) | B: BEGIN | B: SELECT bump(2) | B: SAVEPOINT s
        B: {rows} FOR UPDATE NOWAIT | A: {end} | replace | B: ROLLBACK TO s | B: {rows} | B: COMMIT""",
    "error_releases_locks": """A: BEGIN | A: SELECT bump(1) | A: SAVEPOINT s | A: SELECT bump(2)
        B waits: SELECT bump(2) | A: SELECT 1 / 0 | B resumes | replace | B waits: SELECT bump(1) | A: ROLLBACK TO s
        A: RELEASE s | A: {child} | A: SELECT 1 / 0 | B resumes | B: {child} | replace | A: COMMIT""",
    "timeout_releases_locks": """C: BEGIN | C: SELECT bump(3) | A: BEGIN | A: SELECT bump(1) | A: SAVEPOINT s
        A: SELECT bump(2) | A: SET LOCAL lock_timeout = 100 | A: SELECT bump(3) | B: SELECT bump(2) | replace
        A: ROLLBACK TO s | A: {rows} | A: COMMIT | C: {end}""",
    "sequences": """A: BEGIN | B: BEGIN | A: {child} | B: SAVEPOINT s; {child}; ROLLBACK TO s | C: {child}
        A: {ticket} | B: {ticket} | C: {ticket} | replace | A: {ticket} | B: {ticket} | A: {child} | B: {end}
        C: {ticket} | replace | B: SELECT currval('children_id_seq') | A: SELECT lastval() | A: {ticket} | A: COMMIT""",
    "handlers": """A: BEGIN | A: SELECT bump(1), bump(2) | B: BEGIN | B waits: SELECT handled('SELECT bump(1)')
        C waits: SELECT handled_cancel('SELECT bump(2)'), handled_cancel('SELECT bump(2)')
        A: {end} | B resumes | C resumes | B: COMMIT""",
    "deferred": """A: BEGIN | A: INSERT INTO late (parent) VALUES (1) | B: BEGIN | B: DELETE FROM parents WHERE id = 1
        A waits: COMMIT | replace | B: {end} | A resumes""",
    "blocked_fetch": """A: BEGIN | A: DECLARE c CURSOR FOR SELECT bump(id) FROM generate_series(1, 3) id | A: FETCH c
        B: BEGIN | B: SELECT bump(2) | A waits: FETCH c | C: SELECT bump(3) | B: {end} | A resumes | replace
        A: FETCH c | A: COMMIT""",
    "locking_cursor": """A: BEGIN | A: DECLARE c CURSOR FOR {rows} FOR UPDATE | B: SELECT bump(2) | replace
        A risks: FETCH c | A: ROLLBACK | A: BEGIN | A: DECLARE c CURSOR FOR {rows} FOR UPDATE | replace
        A: FETCH c | A: FETCH c | A: UPDATE parents SET n = n + 10 WHERE CURRENT OF c | replace | A: FETCH c
        A: COMMIT""",
    "old_cursor": """A: BEGIN | A: DECLARE c CURSOR FOR {rows} | B: SELECT bump(2) | A: FETCH c | A: SELECT bump(2)
        B: BEGIN | B: SELECT bump(3) | A waits: FETCH c; SELECT bump(3) | B: {end} | A resumes | A: FETCH c
        A: COMMIT""",
    "discard_in_block": """A: BEGIN | A: SELECT bump(1) | A: DECLARE c CURSOR FOR {rows} | A: SAVEPOINT s
        B: SELECT bump(2) | A: DISCARD ALL | replace | A: ROLLBACK TO s | A: FETCH c | A: COMMIT | A: DISCARD ALL""",
    "set_transaction": """B: BEGIN | B: SELECT bump(2) | A: BEGIN
        A: SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT bump(1) | A: SET TRANSACTION READ ONLY
        A: SELECT bump(3) | B: SELECT bump(1) | A: COMMIT | B: COMMIT""",
    "savepoints": """A: BEGIN; SAVEPOINT s; SELECT bump(1) | B: BEGIN; SELECT bump(2); SAVEPOINT s; SELECT bump(3)
        B waits: ROLLBACK TO s; SELECT bump(2); RELEASE s; SAVEPOINT t; SELECT bump(1) | A: ROLLBACK TO s | B resumes
        A: SELECT bump(3) | replace | B: ROLLBACK TO t; COMMIT | A: COMMIT""",
    "whole_block": """A: BEGIN | A: SELECT bump(1)
        B waits: BEGIN; SELECT bump(2); COMMIT; BEGIN; PREPARE p AS SELECT bump(1); EXECUTE p; COMMIT
        A: {end} | B resumes | B: EXECUTE p""",
    "chain": """A: BEGIN | A: SELECT bump(1) | B: BEGIN | B: SELECT bump(2) | B waits: SELECT bump(1)
        C waits: UPDATE parents SET n = n + 5 WHERE id = 2 | D waits: UPDATE parents SET n = n + 7 WHERE id = 2
        A: SELECT pg_sleep(1.5) | A leaves | B resumes | B: {end} | C resumes | D resumes""",
    "advisory_wait": """A: SELECT pg_advisory_lock(100) | B: BEGIN | B: SELECT bump(1) | B: {rows}
        B waits: SELECT pg_advisory_xact_lock(100) | A: SELECT bump(2) | C waits: SELECT bump(1)
        A: SELECT pg_advisory_unlock(100) | B resumes | B: COMMIT | C resumes""",
    "late_turn": """A: BEGIN | A: {rows} | B: SELECT bump(1) | A: SELECT bump(2) | B: SELECT bump(3)
        A: TRUNCATE scraps | A: COMMIT
        A: BEGIN | A: SELECT bump(2) | A: {rows} | B: SELECT bump(1) | A risks: TRUNCATE scraps | A: COMMIT""",
}
_NEED_THE_TURN = {
    "level": "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; UPDATE tallies SET n = n",
    "ddl": "ALTER TABLE scraps ALTER note DROP DEFAULT",
    "temporary": "CREATE TEMP TABLE own (n int) ON COMMIT DROP",
    "truncate": "SELECT handled('TRUN' || 'CATE scraps')",
    "lock": "LOCK scraps IN SHARE MODE",
    "copy": "COPY scraps FROM STDIN",
    "deferrable": "INSERT INTO seats SELECT count(*) FROM seats",
    "size": f"INSERT INTO scraps VALUES ('{'x' * 1_200_000}')",
}
_WRITERS |= {
    f"turn_for_{name}": f"""A: BEGIN | A: SELECT bump(1) | C: BEGIN | C: SELECT bump(2) | B: BEGIN | B queues: {text}
        A: {{rows}} | C: COMMIT | A: SELECT bump(2) | A: COMMIT | B resumes
        A queues: SELECT bump(3) | B: {{end}} | A resumes | B: DISCARD TEMP"""
    for name, text in _NEED_THE_TURN.items()
}
_SERIAL = {
    "stale_advisory_lock": """A: BEGIN | A: {rows} | B: SELECT bump(1)
        A conflicts: SELECT pg_advisory_xact_lock(100) | B: SELECT pg_try_advisory_xact_lock(100)""",
    "one_writer": "A: BEGIN | A: SELECT bump(1) | B queues: SELECT bump(2) | A: {rows} | A: {end} | B resumes",
}
_BEGINNINGS = [
    f"BEGIN ISOLATION LEVEL {level}{access}"
    for level in ("REPEATABLE READ", "SERIALIZABLE")
    for access in ("", " READ ONLY")
]


def scripts_for(concurrent_writers: bool) -> dict[str, str]:
    return _READERS | _IDLERS | (_WRITERS if concurrent_writers else _SERIAL)


def needs_patience(name: str) -> bool:
    return name not in _IDLERS


def run_script(stage: Stage, name: str) -> None:
    script = scripts_for(stage.subject.concurrent_writers)[name].format(
        reader=stage.random.choice(_BEGINNINGS),
        end=stage.random.choice(["COMMIT", "ROLLBACK"]),
        rows="TABLE parents ORDER BY id",
        child="INSERT INTO children (parent) VALUES (1) RETURNING id",
        ticket="INSERT INTO tickets DEFAULT VALUES",
        scrap="INSERT INTO scraps VALUES ('new')",
    )
    steps = re.split(r" \| |\n +", script)
    names = sorted({step[0] for step in steps if step != "replace"})
    sessions = {one: stage.connect(one, stage.subject.environment if one == "X" else None) for one in names}
    waiting: dict[Twin, tuple[str, str, str]] = {}
    for step in steps:
        stage.replace_replica(1 if step == "replace" else 0.08)
        if step == "replace":
            continue
        head, _, text = step.partition(": ")
        session, verb = sessions[head[0]], head[2:]
        if verb == "resumes":
            session.resume(*waiting.pop(session)[1:])
            continue
        for waiter, (how, *_) in waiting.items():
            if how == "waits" or stage.subject.is_cell:
                waiter.check_waiting()
        protocol = stage.protocol_for(text)
        if verb in ("waits", "queues"):
            waiting[session] = verb, text, protocol
            stage.start(session, text, protocol)
        else:
            _act(stage, session, verb, text, protocol)


def _act(stage: Stage, session: Twin, verb: str, text: str, protocol: str) -> None:
    if verb == "leaves":
        session.close()
    elif verb == "isolates":
        text = strict = "BEGIN ISOLATION LEVEL SERIALIZABLE"
        if not stage.subject.concurrent_writers:
            text = stage.random.choice(["BEGIN", "BEGIN", _BEGINNINGS[0], strict])
        session.compare(text, session.cell.ask(text), session.alone.ask(strict))
    else:
        assert verb in ("", "pauses", "risks", "conflicts"), verb
        time.sleep(stage.subject.idle_s / 2 * (verb == "pauses"))
        answer = session.run(text, protocol, ["40001"] if verb in ("risks", "conflicts") else [])
        answer.check_valid()
        if verb == "conflicts" and answer.error != "40001":
            raise Difference(f"{session.name}: {text} has acted on outdated results: {answer}")
