"""The tables and the sessions of an episode in which transactions overlap."""

import random
from collections.abc import Callable
from contextlib import ExitStack, closing

from tests.postgres.interleaved.clients import Client, Difference, Twin
from tests.postgres.interleaved.subject import Subject
from tests.postgres.plain import Environment

SCHEMA = """
    CREATE TABLE parents (id int PRIMARY KEY, n int DEFAULT 0, code int UNIQUE);
    CREATE TABLE children (id serial PRIMARY KEY, parent int REFERENCES parents, n int);
    CREATE TABLE late (id int GENERATED ALWAYS AS IDENTITY, parent int REFERENCES parents INITIALLY DEFERRED);
    CREATE TABLE tickets (
        id int GENERATED ALWAYS AS IDENTITY (START 1000000 CACHE 5) PRIMARY KEY,
        luck float DEFAULT random(), issued timestamptz DEFAULT clock_timestamp());
    CREATE TABLE tallies (id int, n int); CREATE TABLE scraps (note text); CREATE TABLE seats (n int UNIQUE DEFERRABLE);
    CREATE TABLE wallets (id int PRIMARY KEY, balance int);
    CREATE TABLE ledger (id serial PRIMARY KEY, low int REFERENCES wallets, high int, amount int);
    CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
        UPDATE tallies SET n = n + 1 WHERE id = NEW.parent; RETURN NULL; END';
    CREATE TRIGGER tally AFTER INSERT ON children FOR EACH ROW WHEN (NEW.n > 5) EXECUTE FUNCTION tally();
    CREATE FUNCTION handled(text) RETURNS text LANGUAGE plpgsql AS 'BEGIN
        EXECUTE $1; RETURN NULL; EXCEPTION WHEN OTHERS THEN RETURN SQLSTATE; END';
    CREATE FUNCTION handled_cancel(text) RETURNS text LANGUAGE plpgsql AS 'BEGIN
        EXECUTE $1; RETURN NULL; EXCEPTION WHEN query_canceled THEN RETURN SQLSTATE; END';
    CREATE FUNCTION bump(int) RETURNS int LANGUAGE sql AS 'UPDATE parents SET n = n + 1 WHERE id = $1 RETURNING n';
    CREATE FUNCTION total_after(float) RETURNS bigint VOLATILE LANGUAGE plpgsql AS 'BEGIN
        PERFORM pg_sleep($1); RETURN (SELECT sum(n) FROM parents); END'
"""
_RESET = """
    DELETE FROM children; DELETE FROM late; DELETE FROM parents; DELETE FROM tallies; DELETE FROM scraps;
    INSERT INTO parents SELECT generate_series(1, 3); INSERT INTO tallies VALUES (0, 0), (1, 0), (2, 0), (2, 0)
"""
_CONTENT = """
    TABLE parents ORDER BY id; TABLE children ORDER BY id; TABLE late ORDER BY id; TABLE tallies ORDER BY id, n;
    SELECT count(*) FROM tickets; SELECT md5(note) FROM scraps ORDER BY 1; TABLE seats ORDER BY n;
    SELECT nextval('children_id_seq'), nextval('late_id_seq')
"""


class Stage(ExitStack):
    """It closes its sessions at the end."""

    def __init__(
        self, subject: Subject, alone: Environment, schema: str, chance: random.Random, log: Callable[[str], None]
    ) -> None:
        super().__init__()
        self.subject, self._alone, self.schema, self.random, self.log = subject, alone, schema, chance, log

    def play(self, episode: Callable[[Stage], None], *, is_patient: bool) -> None:
        """Run an episode on fresh rows, and compare the rows that it leaves."""
        self.front = self.subject.patient if is_patient else self.subject.environment
        with self:
            self.witness = self.connect("witness")
            self.witness.must(_RESET)
            episode(self)
            self.replace_replica(0.5)
            self.witness.must(_CONTENT)

    def client(self, environment: Environment, options: str = "") -> Client:
        client = Client(environment, options=f"-c search_path={self.schema} {options}")
        self.enter_context(closing(client.connection))
        return client

    def connect(self, name: str, front: Environment | None = None, alone_options: str = "") -> Twin:
        """`alone_options` make PostgreSQL behave as a cell does, so a subject that is no cell gets them too."""
        options = "" if self.subject.is_cell else alone_options
        return Twin(name, self.client(front or self.front, options), self.client(self._alone, alone_options), self.log)

    def replace_replica(self, probability: float = 1) -> None:
        if self.random.random() < probability:
            self.log("a replica is replaced")
            self.subject.replace_replica(self.random.random())

    def protocol_for(self, text: str) -> str:
        return self.random.choice(["simple", "simple", "pipeline" if ";" in text else "extended"])

    def start(self, session: Twin, text: str, protocol: str = "simple") -> None:
        """Send a statement to the cell only. Later queries give it the time to be answered, whatever the load."""
        self.log(f"{session.name}: {text[:300]} ({protocol}) is sent")
        session.cell.send(text, protocol)
        for _ in range(3):
            if (answer := self.witness.cell.ask("SELECT 1")).results != [[[b"1"]]]:
                raise Difference(f"SELECT 1 beside {text[:300]}: {answer}")
