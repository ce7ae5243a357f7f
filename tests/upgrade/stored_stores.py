"""Makes and reads what the stores of a release have written.

`stores.tar.xz` has these files for each of `CASES`:

| path | content |
| --- | --- |
| `NAME/journal` | a snapshot of the first state, and the update of each request |
| `NAME/backup.state` | a state file with the state after the last request |
| `NAME/content.json` | what the service read from the store that had executed the requests |
"""

import json
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from exec_wrapper.stores.service_state import STATE_FORMAT, ServiceState
from replica_manager.records.state_files.state_file import StateHead
from tests.exec_wrapper.conftest import compiled_shim
from tests.exec_wrapper.database_servers import database_server
from tests.exec_wrapper.stores.file_subject import FileSubject
from tests.exec_wrapper.stores.redis.servers import running_instance
from tests.exec_wrapper.stores.sql_subjects import SUBJECTS
from tests.replica_manager.records.state_files.memory_file import file_of
from tests.upgrade.recordings import archive_of

PART_BYTES = 1 << 16


class Case(NamedTuple):
    """A service with one store. Without `requests`, it makes the seeded changes of the stores' own tests."""

    kind: str
    queries: tuple[str, ...] = ()
    """They read the whole content. A case keeps its queries, because their results are recorded."""
    schema: tuple[str, ...] = ()
    requests: tuple[tuple[str, ...], ...] = ()
    backup_query_count: int | None = None
    """If set, the backup of version 3 lacks what the queries after this many read, so no code can restore that."""
    since: int = 3
    """The first version that has the case."""


_SITE = (
    "SELECT id, title, md5(body), score FROM posts",
    *(f"SELECT * FROM {table}" for table in ("comments", "log", "plugin", "all_titles")),
)
CASES = {
    "files": Case("files"),
    "mariadb": Case("mariadb", (*_SITE, "SELECT twice(21)")),
    "postgresql": Case("postgresql", (*_SITE, "SELECT last_value FROM posts_id_seq")),
    # Release 0.2.0 wrote the following ones, and could not load their journals or loaded other values.
    "postgresql-check-function": Case(
        "postgresql",
        ("SELECT * FROM member",),
        (
            "CREATE FUNCTION tidy(text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT lower(trim($1))'",
            (
                "CREATE FUNCTION is_mail(text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE"
                " AS $$ BEGIN RETURN tidy($1) LIKE '_%@_%'; END $$"
            ),
            "CREATE TABLE member (id int PRIMARY KEY, mail text CHECK (is_mail(mail)))",
        ),
        (
            ("INSERT INTO member VALUES (1, 'a@example.org'), (2, 'b@example.org'), (3, 'c@example.org')",),
            ("UPDATE member SET mail = ' B@example.org' WHERE id = 2",),
            ("DELETE FROM member WHERE id = 3",),
        ),
    ),
    "postgresql-check-time": Case(
        "postgresql",
        ("SELECT id, until::text FROM offer",),
        ("CREATE TABLE offer (id int PRIMARY KEY, until timestamptz CHECK (until > now()))",),
        (("SET TimeZone = UTC", "INSERT INTO offer VALUES (1, now() + interval '1 second')"),),
    ),
    "mariadb-virtual-time": Case(
        "mariadb",
        ("SELECT page, seen FROM visit",),
        ("CREATE TABLE visit (page int, seen datetime, age_s bigint AS (TIMESTAMPDIFF(SECOND, seen, NOW())) VIRTUAL)",),
        (
            ("INSERT INTO visit (page, seen) VALUES (1, '2020-01-01'), (1, '2020-01-01'), (3, '2021-01-01')",),
            ("SET timestamp = 1700000000", "UPDATE visit SET page = 2 WHERE page = 1 LIMIT 1"),
            ("SET timestamp = 1700000100", "DELETE FROM visit WHERE page = 3"),
        ),
    ),
    "mariadb-stored-time-zone": Case(
        "mariadb",
        ("SELECT id, UNIX_TIMESTAMP(at) FROM event", "SELECT id, local_at FROM event"),
        ("CREATE TABLE event (id int PRIMARY KEY, at timestamp NULL, local_at datetime AS (at) STORED)",),
        (
            ("SET time_zone = '+09:00'", "INSERT INTO event (id, at) VALUES (1, '2020-01-01 02:00:00')"),
            ("SET time_zone = '-05:00'", "INSERT INTO event (id, at) VALUES (2, '2020-01-01 22:00:00')"),
        ),
        backup_query_count=1,  # The snapshots of release 0.2.0 leave out generated columns.
    ),
    "redis": Case(
        "redis",
        (
            *("DBSIZE", "GET name", "PEXPIRETIME session", "LRANGE log 0 -1", "SORT tags ALPHA", "HMGET user name age"),
            *("ZRANGE scores 0 -1 WITHSCORES", "XRANGE events - +", "PFCOUNT visitors"),
        ),
        ("SET name first", "RPUSH log a b c"),
        (
            ("APPEND name -ü", "SET session data PXAT 4102444800000", "LPOP log"),
            ("SADD tags a b c", "SPOP tags", "PFADD visitors 1 2 3"),
            ("MULTI", "HSET user name n age 1", "ZADD scores 0.1 a -inf b", "EXEC", "XADD events * number 1"),
        ),
        since=4,
    ),
}
SEEDS = range(12)


@contextmanager
def empty_subject(kind: str, directory: Path) -> Iterator[Any]:
    """Give a service with an empty store; a database has a server of its own."""
    if kind == "files":
        yield FileSubject(directory)
        return
    if kind == "redis":
        with running_instance(compiled_shim()) as instance:
            instance.reset()
            yield instance
        return
    with database_server(kind) as spec:
        subject = SUBJECTS[kind](spec)
        try:
            yield subject
        finally:
            subject.disconnect()


def content_of(subject: Any, case: Case) -> list[list[str]]:
    """Return what the service finds in its store, without the help of the store's code."""
    if case.kind == "files":
        return [_describe_file(path, subject.root) for path in sorted(subject.root.rglob("*"))]
    if case.kind == "redis":
        return [[repr(subject.run(query))] for query in case.queries]
    if case.kind == "postgresql":
        subject.run("SET TimeZone = UTC")
    return [sorted(map(repr, subject.run(query))) for query in case.queries]


def _describe_file(path: Path, root: Path) -> list[str]:
    status = path.lstat()
    facts = [str(path.relative_to(root)), stat.filemode(status.st_mode)]
    if stat.S_ISREG(status.st_mode):
        return [*facts, sha256(path.read_bytes()).hexdigest(), str(status.st_mtime_ns // 10**9)]
    return [*facts, os.readlink(path)] if path.is_symlink() else facts


def make_stores() -> bytes:
    """Execute every case; return the archive."""
    files = {}
    for name, case in CASES.items():
        with tempfile.TemporaryDirectory() as directory, empty_subject(case.kind, Path(directory)) as subject:
            files |= {f"{name}/{file}": data for file, data in _execute(case, subject, Path(directory)).items()}
    return archive_of(files)


def _execute(case: Case, subject: Any, directory: Path) -> dict[str, bytes]:
    if case.kind != "files":
        subject.run(*case.schema or subject.SCHEMA)
    with closing(ServiceState(directory / "state", [subject.store], nullcontext)) as state:
        state.open()
        for number, statements in enumerate(case.requests or SEEDS):
            subject.run(*statements) if case.requests else subject.change(number)
            assert state.capture(state.cursor()), f"request {number} changed nothing"
            state.sync()
        head = StateHead("stored", "site", STATE_FORMAT, PART_BYTES, state.cursor(), 1_700_000_000_000_000)
        return {
            "journal": (directory / "state/journal").read_bytes(),
            "backup.state": file_of(list(state.take_state(PART_BYTES)), head),
            "content.json": json.dumps(content_of(subject, case)).encode(),
        }
