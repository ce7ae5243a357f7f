"""A schema change in a large PostgreSQL database travels without the rows that a replica can derive."""

import tempfile
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path

import pytest

from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.journal import Journal, JournalError
from exec_wrapper.stores.postgresql.migration import Derivation, Migration
from exec_wrapper.stores.service_encoding import join_updates
from exec_wrapper.stores.service_state import JOURNAL, ServiceState
from exec_wrapper.stores.sql_records import Spool
from exec_wrapper.stores.store import StoreError, UnsupportedChange
from tests.exec_wrapper.stores.contract import content
from tests.exec_wrapper.stores.sql_subjects import Servers, SqlSubject

pytestmark = [pytest.mark.db, pytest.mark.slow]
long = pytest.mark.long

UPDATE_BYTES_MAX = 15_000
TABLES = r"""
    CREATE TYPE mood AS ENUM ('common', 'rare');
    CREATE TABLE t (id serial PRIMARY KEY, n int, body text, m mood, j jsonb);
    INSERT INTO t (n, body, m, j) SELECT n, (ARRAY[NULL, '', 'a,"b")', E'\\\n(ü', '","'])[n % 5 + 1],
        CASE n WHEN 7 THEN 'rare' ELSE 'common' END::mood, '{"a": [1, 2]}' FROM generate_series(1, 2000) n;
    INSERT INTO log SELECT n % 500, 'four times' FROM generate_series(1, 2000) n
"""


class Replica:
    """Each of its tables `t` and `log` is too large for an update."""

    def __init__(self, subject: SqlSubject, directory: Path) -> None:
        self.sql, self.journal = subject, directory / JOURNAL
        self.state = ServiceState(directory, [subject.store], nullcontext)
        subject.run(TABLES)
        self.state.open()
        self.state.limit_updates(UPDATE_BYTES_MAX)

    def execute(self, request: str) -> SequencedUpdate:
        sequence = self.state.cursor()
        self.sql.run(request)
        return SequencedUpdate(sequence, self.state.capture(sequence))

    def apply(self, update: SequencedUpdate) -> None:
        self.state.apply_updates([update], update.sequence)


Pair = tuple[Replica, Replica]


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with ExitStack() as stack:
        yield Servers("postgresql", stack)


@pytest.fixture
def pair(servers: Servers, tmp_path: Path) -> Iterator[Pair]:
    with servers.subjects() as make:
        active, passive = Replica(make(), tmp_path / "active"), Replica(make(), tmp_path / "passive")
        with closing(active.state), closing(passive.state):
            yield active, passive


def replicate(pair: Pair, *requests: str) -> None:
    """Execute requests, apply them on the other replica, and then rebuild that from its journal."""
    active, passive = pair
    for request in requests:
        passive.apply(active.execute(request))
        assert content(passive.sql) == content(active.sql)
    passive.state.reopen()
    assert content(passive.sql) == content(active.sql)


@long
def test_columns_change_between_writes_in_tables_that_fit_in_no_update(pair: Pair) -> None:
    replicate(
        pair,
        "DELETE FROM t WHERE id = 1; UPDATE t SET n = 0 WHERE id = 2",
        "UPDATE t SET body = 'before' WHERE id = 3; ALTER TABLE t DROP n, ADD c text DEFAULT 'x, \"y\"';"
        " UPDATE t SET c = NULL WHERE id = 2; ALTER TABLE t RENAME body TO n; ALTER TABLE t RENAME TO u",
        "ALTER TABLE u ALTER id TYPE bigint; CREATE INDEX ON u (c); INSERT INTO u (n) VALUES ('after');"
        " DELETE FROM log WHERE ctid = (SELECT min(ctid) FROM log)",
    )
    rows = pair[1].sql.run("SELECT id, n, c FROM u WHERE id < 4 OR id > 2000 ORDER BY id")
    assert rows == [(2, 'a,"b")', None), (3, "before", 'x, "y"'), (2001, "after", 'x, "y"')]


XML = r"CREATE TABLE x AS SELECT n, (repeat(E'\n', n / 9 * 9) || '<a/>')::xml v FROM generate_series(1, 9) n"
CHANGES = {
    "swapped names": ["ALTER TABLE t RENAME TO x; ALTER TABLE log RENAME TO t; ALTER TABLE x RENAME TO log"],
    "reused name": ["ALTER TABLE t RENAME TO old; CREATE TABLE t AS SELECT * FROM old WHERE id < 9"],
    "rebuilt table": ["CREATE TABLE x AS SELECT j, body, id FROM t; DROP TABLE t; ALTER TABLE x RENAME TO t"],
    "rewrite": ["ALTER TABLE t ALTER n TYPE bigint USING nullif(n, 5), ADD at timestamptz DEFAULT now()"],
    "label": ["ALTER TYPE mood RENAME VALUE 'rare' TO 'very rare'"],
    "no triggers": ["ALTER TABLE t DISABLE TRIGGER USER; DELETE FROM t WHERE id = 9"],
    "truncation": ["TRUNCATE t; INSERT INTO t (n) VALUES (1); ALTER TABLE t ADD UNIQUE (n)"],
    "dropped sequence": ["ALTER TABLE t DROP id", "ALTER TABLE log DROP note"],
    "inherited column": ["CREATE TABLE p (); ALTER TABLE t INHERIT p", "ALTER TABLE p ADD first int DEFAULT 1"],
    "partition": ["CREATE TABLE p (LIKE t) PARTITION BY LIST (n); ALTER TABLE p ATTACH PARTITION t DEFAULT"],
    "small in between": [
        "TRUNCATE t, log; ALTER TABLE t DROP n",
        "INSERT INTO t (body) SELECT 'again' FROM generate_series(1, 2000)",
        "ALTER TABLE t DROP m",
    ],
    "text that changes when it is loaded": [XML, "CREATE INDEX ON x (n)", "ALTER TABLE x ALTER v TYPE text"],
}


@long
@pytest.mark.parametrize("name", CHANGES)
def test_a_schema_change_is_applied_and_replayed(pair: Pair, name: str) -> None:
    replicate(pair, *CHANGES[name])


@long
def test_a_sync_compacts_a_migration_away_and_the_next_update_does_not_depend_on_that(pair: Pair) -> None:
    active, passive = pair
    passive.apply(active.execute("ALTER TABLE t DROP n; DELETE FROM t WHERE id < 9"))
    passive.state.sync()
    request = "ALTER TABLE t ADD n int DEFAULT 1; UPDATE t SET n = 2 WHERE id < 20"
    assert active.execute(request) == passive.execute(request)
    active.state.sync()
    for replica in pair:
        with closing(Journal.recover(replica.journal)) as journal:
            assert journal.cursor > 1
            assert not list(journal.updates())


@long
def test_too_many_changed_values_are_refused_and_undone(pair: Pair) -> None:
    active, passive = pair
    with pytest.raises(UnsupportedChange, match=r"rows of public\.t.*15000 bytes; raise \[limits\] frame_bytes_max"):
        active.execute("ALTER TABLE t ALTER n TYPE bigint USING n + 1")
    active.state.discard()
    assert content(active.sql) == content(passive.sql)


@long
def test_a_replica_with_a_damaged_row_rejects_a_migration_and_keeps_its_content(pair: Pair) -> None:
    active, passive = pair
    passive.sql.run_unlogged("UPDATE t SET n = 0 WHERE id = 9")
    before, update = content(passive.sql), active.execute("CREATE INDEX ON t (n)")
    assert "postgresql: table public.t, derived rows" in dict(active.state.describe_update(update.update))
    with pytest.raises(StoreError, match=r"table public\.t has other rows"):
        passive.apply(update)
    assert content(passive.sql) == before


@long
def test_a_damaged_journal_is_not_blamed_on_the_request(pair: Pair) -> None:
    active = pair[0]
    active.journal.write_bytes(active.journal.read_bytes().replace(b"four times", b"five times"))
    with pytest.raises(JournalError, match="damaged"):
        active.execute("CREATE INDEX ON t (n)")


@long
def test_the_update_is_the_whole_state_up_to_8_mib_and_then_memory_does_not_grow_with_it(pair: Pair) -> None:
    active, passive = pair
    active.state.limit_updates(16 << 20)
    insert = "INSERT INTO t (body) SELECT repeat('x', 2000) FROM generate_series(1, 4000);"
    update = active.execute(insert + "CREATE INDEX ON t (n)")
    assert unpack_fields(update.update)[1] == pack_fields(content(active.sql))
    passive.apply(update)
    for _ in range(7):
        passive.apply(active.execute(insert))
    active.state.sync()
    tracemalloc.start()
    try:
        passive.apply(update := active.execute("ALTER TABLE t ALTER id TYPE bigint, ADD c int DEFAULT 1"))
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()
    assert len(update.update) < UPDATE_BYTES_MAX
    assert content(passive.sql) == content(active.sql)


@pytest.mark.parametrize(("deleted", "kind"), [(b"(0,0)", b"derive"), (b"(0,99)", b"rows")])
def test_nothing_is_derived_from_a_journal_that_deletes_a_row_that_it_lacks(
    deleted: bytes, kind: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Release 0.2.0 computed generated columns again. The rows are sorted in several runs."""
    monkeypatch.setattr("exec_wrapper.stores.postgresql.migration._SORTED_ROWS", 7)
    rows = [b"(%d,0)" % number for number in range(20)]
    with tempfile.TemporaryFile() as file:
        spool = Spool(file)
        journal = spool.add(map(pack_fields, [[b"schema", b""], [b"rows", b"t", *rows], [b"delete", b"t", deleted]]))
        new = spool.add([pack_fields([b"rows", b"t", *rows[1:]])])
        records = Migration({b"t": Derivation(b"t", [])}, journal, new, spool).records(b"", lambda *_: True)
        assert [unpack_fields(record)[0] for record in records] == [b"migration", kind]


@long
def test_a_row_that_release_0_2_0_computed_again_and_then_rewrote_survives_a_migration(pair: Pair) -> None:
    """The journal deletes `(1,99)`, which it lacks, and then inserts it. Only the order shows that `(1,1)` is gone."""
    table = "CREATE TABLE g (a int, b int GENERATED ALWAYS AS (a) STORED)"
    replicate(pair, table, "INSERT INTO g SELECT generate_series(1, 20)")
    for kind in (b"delete", b"rows"):
        update = join_updates({"postgresql": pack_fields([pack_fields([kind, b"public.g", b"(1,99)"])])})
        for replica in pair:
            replica.apply(SequencedUpdate(replica.state.cursor(), update))
    replicate(pair, "CREATE INDEX ON t (n)")
    assert pair[1].sql.run("SELECT b FROM g WHERE a = 1") == [(99,)]
