"""Services that change a MariaDB or a PostgreSQL store, on servers that the tests of one module share."""

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import psycopg2
import pymysql

from exec_wrapper.protocol.description import StoreSpec
from exec_wrapper.stores.mariadb import store as mariadb
from exec_wrapper.stores.postgresql import store as postgresql
from exec_wrapper.stores.store import Change
from tests.exec_wrapper.database_servers import database_server
from tests.exec_wrapper.stores.contract import content

SEED = bytes(32)


class SqlSubject:
    """See `contract.Subject`.  The service keeps one connection."""

    SCHEMA: tuple[str, ...]
    CHANGES: tuple[tuple[str, ...], ...]
    """Chosen by the seed; `{n}` is a number."""
    store: Any

    def __init__(self, spec: StoreSpec) -> None:
        self.options = spec.options
        self._connection: Any = None

    def connect(self, user: str) -> Any:
        raise NotImplementedError

    def run(self, *statements: str) -> list[tuple[Any, ...]]:
        """Execute statements as the service; return the rows of the last."""
        if self._connection is None:
            self._connection = self.connect(self.options["user"])
        with self._connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def change(self, seed: int) -> None:
        number = random.Random(seed).randrange(10**6)
        statements = self.CHANGES[seed % len(self.CHANGES)]
        self.run(f"INSERT INTO posts (title) VALUES ('post {number}')", *(s.format(n=number) for s in statements))

    def change_unsupported(self) -> str:
        """Leave a transaction open.  The store closes that connection, so the next change opens another."""
        self.run("BEGIN", "INSERT INTO log VALUES (0, 'never committed')")
        self._abandoned, self._connection = self._connection, None
        return "transaction open"


_COMMON_CHANGES = (
    ("INSERT INTO comments (post, body) SELECT max(id), 'it''s {n}' FROM posts",),
    ("UPDATE posts SET title = concat(title, ' ü€😀'), score = {n} / 7.0",),
    ("INSERT INTO log VALUES (1, 'twice'), (1, 'twice'), ({n}, NULL)",),
    ("BEGIN", "INSERT INTO comments (body) VALUES ('rolled back')", "ROLLBACK"),
    ("DELETE FROM posts WHERE id = (SELECT min(post) FROM comments)",),
    ("UPDATE log SET note = 'seen {n}' WHERE number = 1",),
    ("BEGIN", "SAVEPOINT a", "DELETE FROM log", "ROLLBACK TO SAVEPOINT a", "UPDATE posts SET score = 1", "COMMIT"),
    ("UPDATE posts SET body = repeat('{n}', 3000) WHERE id < 3",),
    ("TRUNCATE log",),
    ("CREATE TABLE IF NOT EXISTS plugin (id int PRIMARY KEY)", "INSERT INTO plugin SELECT max(id) FROM posts"),
)


class MariaDbSubject(SqlSubject):
    SCHEMA = (
        "CREATE TABLE posts (id int AUTO_INCREMENT PRIMARY KEY, title text, body longtext, score float)",
        (
            "CREATE TABLE comments (id int AUTO_INCREMENT PRIMARY KEY, post int, body text,"
            " FOREIGN KEY (post) REFERENCES posts (id) ON DELETE CASCADE)"
        ),
        "CREATE TABLE log (number int, note text)",
        "CREATE TRIGGER note_post AFTER INSERT ON posts FOR EACH ROW INSERT INTO log VALUES (NEW.id, 'posted')",
        "CREATE VIEW titles AS SELECT title FROM posts",
        "CREATE VIEW all_titles AS SELECT title FROM titles",
        "CREATE FUNCTION twice(x int) RETURNS int RETURN 2 * x",
    )
    CHANGES = (*_COMMON_CHANGES, ("INSERT IGNORE INTO comments (post) VALUES (-1)",))

    def __init__(self, spec: StoreSpec) -> None:
        super().__init__(spec)
        self.store = mariadb.make_store(spec.name, spec.options)

    def connect(self, user: str) -> Any:
        socket, database = self.options["socket"], self.options["database"]
        return pymysql.connect(unix_socket=socket, user=user, database=database, autocommit=True, ssl_disabled=True)

    def run_unlogged(self, statement: str) -> None:
        """Change the database behind the store's back."""
        with closing(self.connect("root")) as connection, connection.cursor() as cursor:
            cursor.execute("SET sql_log_bin = 0")
            cursor.execute(statement)


class PostgreSqlSubject(SqlSubject):
    SCHEMA = (
        (
            "CREATE TABLE posts (id serial PRIMARY KEY, title text, body text, score real,"
            " kind varchar(9) CHECK (kind IN ('page', 'post')))"
        ),
        (
            "CREATE TABLE comments (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,"
            " post int REFERENCES posts ON DELETE CASCADE, body text)"
        ),
        "CREATE TABLE log (number int, note text)",
        (
            "CREATE FUNCTION note_post() RETURNS trigger LANGUAGE plpgsql AS"
            " $$ BEGIN INSERT INTO log VALUES (NEW.id, 'posted 100%'); RETURN NULL; END $$"
        ),
        "CREATE TRIGGER note_post AFTER INSERT ON posts FOR EACH ROW EXECUTE FUNCTION note_post()",
        "CREATE VIEW titles AS SELECT title FROM posts",
        "CREATE VIEW all_titles AS SELECT title FROM titles",
    )
    CHANGES = (*_COMMON_CHANGES, ("SELECT nextval('posts_id_seq')",))

    def __init__(self, spec: StoreSpec) -> None:
        super().__init__(spec)
        self.store = postgresql.make_store(spec.name, spec.options)

    def connect(self, user: str) -> Any:
        connection = psycopg2.connect(host=self.options["socket_directory"], user=user, dbname=self.options["database"])
        connection.autocommit = True
        return connection

    def run_unlogged(self, statement: str) -> None:
        """Change the database behind the store's back."""
        with closing(self.connect("root")) as connection, connection.cursor() as cursor:
            cursor.execute("SET session_replication_role = replica; " + statement)


SUBJECTS = {"mariadb": MariaDbSubject, "postgresql": PostgreSqlSubject}


class Servers:
    """Servers of one kind, started when they are first needed."""

    def __init__(self, kind: str, stack: ExitStack) -> None:
        self._kind = kind
        self._stack = stack
        self._specs: list[StoreSpec] = []
        self._first_state: list[bytes] = []

    @contextmanager
    def subjects(self) -> Iterator[Callable[[], SqlSubject]]:
        """Give a function that returns a subject with the first state, on another server each time."""
        made: list[SqlSubject] = []

        def make() -> SqlSubject:
            if len(made) == len(self._specs):
                self._specs.append(self._stack.enter_context(database_server(self._kind)))
            subject = SUBJECTS[self._kind](self._specs[len(made)])
            made.append(subject)
            self._reset(subject)
            return subject

        try:
            yield make
        finally:
            for subject in made:
                subject.disconnect()
                subject.store.close()

    def _reset(self, subject: SqlSubject) -> None:
        if not self._first_state:
            subject.run(*subject.SCHEMA)
        subject.store.open()
        if self._first_state:
            subject.store.take_state(iter(self._first_state))
        else:
            self._first_state = list(subject.store.snapshot_records())
        subject.store.close()


def replicate(active: SqlSubject, passive: SqlSubject, *statements: str) -> Change:
    """Execute a request, apply its update, and check that both have the same state."""
    active.store.begin_request(SEED)
    active.run(*statements)
    change = active.store.capture()
    passive.store.apply(change.update)
    assert content(passive) == content(active), statements
    return change


def replicate_and_undo(active: SqlSubject, passive: SqlSubject, *statements: str) -> None:
    before = content(active)
    change = replicate(active, passive, *statements)
    assert change.update
    active.store.apply(change.undo)
    assert content(active) == before, statements
    active.store.apply(change.update)
