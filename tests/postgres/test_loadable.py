"""A schema change is acknowledged only if its update applies, and if the snapshot after it loads."""

import pytest

from exec_wrapper.adapter_contract import state_parts
from tests.postgres.conftest import SETTING, rows, sqlstate, use_copies, value

pytestmark = pytest.mark.db
long = pytest.mark.long
WITH_LZ4 = "SET LOCAL default_toast_compression = lz4;"


def noise(size: int) -> str:
    """Return SQL for a text that cannot be compressed."""
    return f"(SELECT string_agg(md5(n::text), '') FROM generate_series(1, {size // 32}) n)"


def columns(count: int, definition: str) -> str:
    return "ALTER TABLE t " + ",".join(f"ADD c{number} {definition}" for number in range(count))


@pytest.fixture(autouse=True)
def _table(db):
    db.execute("CREATE TABLE t (id int PRIMARY KEY, a text); INSERT INTO t VALUES (1, '1'), (2, '2');" + SETTING)


def test_a_new_index_that_fails_for_a_row_is_refused(db):
    key = "((CASE id WHEN 1 THEN setting(id) ELSE a END)::int)"
    assert sqlstate(db, f"SET LOCAL my.number = 1; CREATE INDEX ON t ({key})") == "0A000"


@long
def test_an_index_may_fail_even_without_rows(replicas, db):
    db.execute("SET my.number = 1; CREATE MATERIALIZED VIEW v AS TABLE t WITH NO DATA; DELETE FROM t")
    db.execute("CREATE INDEX ON t ((id + setting(0)::int)); CREATE INDEX ON v ((id + setting(0)::int))")
    use_copies(replicas)
    assert sqlstate(db, "INSERT INTO t VALUES (3)") == "0A000"


@long
def test_a_statistics_object_that_fails_does_not_prevent_snapshots(replicas, db):
    db.execute("CREATE STATISTICS s ON (id + 1 / 0) FROM t")
    use_copies(replicas)
    db.execute("DROP STATISTICS s")
    assert value(db, "SELECT count(*) FROM t") == 2


@long
def test_a_new_key_may_fit_only_with_the_compression_of_its_values(replicas, db):
    db.execute(f"{WITH_LZ4} UPDATE t SET a = repeat({noise(2240)}, 40) WHERE id = 1")
    db.execute("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (a)")
    use_copies(replicas)
    db.execute("SET enable_seqscan = off")
    assert rows(db, "SELECT id FROM t WHERE a > ''") == [(1,), (2,)]


@long
def test_the_values_of_an_index_row_may_need_different_compressions(replicas, db):
    db.execute("ALTER TABLE t ADD b text; ALTER TABLE t ALTER a SET COMPRESSION lz4")
    db.execute(f"UPDATE t SET a = repeat({noise(1280)}, 100)")
    db.execute("UPDATE t SET b = (SELECT string_agg(n::text, repeat('ab', 5)) FROM generate_series(1, 230) n)")
    db.execute("ALTER TABLE t ALTER a SET COMPRESSION pglz; CREATE INDEX ON t (a, b)")
    use_copies(replicas)
    assert value(db, "SELECT count(b) FROM t") == 2


@long
def test_a_large_value_may_be_older_than_the_plain_storage_of_its_column(replicas, db):
    db.execute(f"UPDATE t SET a = {noise(19200)}")
    db.execute("ALTER TABLE t ALTER a SET STORAGE PLAIN")
    use_copies(replicas)
    assert value(db, "SELECT sum(length(a)) FROM t") == 38400


@long
def test_rows_may_be_written_while_a_label_has_another_name(replicas, db):
    db.execute("CREATE TYPE e AS ENUM ('a'); CREATE TABLE u (e e)")
    db.execute("ALTER TYPE e RENAME VALUE 'a' TO 'b'; INSERT INTO u VALUES ('b'); ALTER TYPE e RENAME VALUE 'b' TO 'a'")
    use_copies(replicas)
    assert value(db, "TABLE u") == "a"


@long
def test_rows_may_be_written_while_a_column_has_another_type(replicas, db):
    db.execute("CREATE TABLE u (n int)")
    db.execute("ALTER TABLE u ALTER n TYPE oid; INSERT INTO u VALUES (4294967295); ALTER TABLE u ALTER n TYPE int")
    use_copies(replicas)
    assert value(db, "TABLE u") == -1


@long
def test_changes_to_built_in_roles_are_replicated(replicas, db):
    db.execute("GRANT pg_read_all_data TO pg_monitor; REVOKE pg_read_all_stats FROM pg_monitor")
    db.execute("COMMENT ON ROLE pg_monitor IS 'changed'")
    use_copies(replicas)
    has = "pg_has_role('pg_monitor', 'pg_read_all_{}', 'member')".format
    query = f"SELECT {has('data')}, {has('stats')}, shobj_description('pg_monitor'::regrole, 'pg_authid')"
    assert rows(db, query) == [(True, False, "changed")]


@long
def test_checks_that_pass_leave_the_rows_as_they_are(replicas, db):
    db.execute(f"UPDATE t SET a = {noise(19200)}; CREATE INDEX ON t (setting(id))")
    db.execute(columns(130, "name") + ", ADD p regproc DEFAULT 'setting', ADD z timetz[] DEFAULT '{1:00+1}'")
    db.execute("CREATE FUNCTION other() RETURNS int RETURN 1")
    query = "SELECT length(a), p::text, z::text FROM t WHERE id = 2"
    assert rows(db, query) == [(19200, "setting", "{01:00:00+01}")]
    use_copies(replicas)
    assert rows(db, query) == [(19200, "setting", "{01:00:00+01}")]


REFUSED = {
    "large catalog row": (
        "SELECT",
        (
            f"{WITH_LZ4} DO $$ BEGIN"
            f" EXECUTE format('ALTER TABLE t ADD b text DEFAULT %L', repeat({noise(5120)}, 4)); END $$"
        ),
    ),
    "wide rows": ("SELECT", columns(130, "name DEFAULT 'x'")),
    "wide rows without toast": (
        (
            "ALTER TABLE t ALTER a SET STORAGE PLAIN; CREATE TABLE u (LIKE t INCLUDING STORAGE);"
            f" INSERT INTO u SELECT 1, {noise(8096)}"
        ),
        "ALTER TABLE u ADD b name DEFAULT 'x'",
    ),
    "default": ("SELECT", "ALTER TABLE t ADD b timestamp(0) DEFAULT '294276-12-31 23:59:59.9'"),
    "new type": ("CREATE TABLE u AS SELECT 'abs(int)'::regprocedure::oid a", "ALTER TABLE u ALTER a TYPE regproc"),
    "overloaded function": (
        "CREATE TYPE pair AS (p regproc); CREATE TABLE u AS SELECT ARRAY[ROW('setting')::pair] a",
        "CREATE FUNCTION setting() RETURNS int RETURN 1",
    ),
    "dropped role": ("CREATE ROLE r; CREATE TABLE u AS SELECT 'r=r/app'::aclitem a", "DROP ROLE r"),
}


@long
@pytest.mark.parametrize("case", REFUSED)
def test_a_change_that_other_replicas_could_not_copy_is_refused(replicas, db, case):
    setup, change = REFUSED[case]
    db.execute(setup)
    assert sqlstate(db, change) == "0A000"
    use_copies(replicas)
    assert rows(db, "TABLE t") == [(1, "1"), (2, "2")]


@long
def test_a_load_that_fails_does_not_change_later_object_ids(replicas, db):
    def fail_after(records):
        yield from records
        raise OSError("the transfer was interrupted")

    adapter = replicas.adapters[0]
    store = adapter._store
    earlier = replicas.do(state_parts, adapter)
    db.execute("CREATE TABLE u (a text PRIMARY KEY)")
    later = replicas.do(lambda: list(store.snapshot_records()))
    replicas.do(lambda: [one.set_state(1, 1, iter(earlier)) for one in replicas.adapters])
    with pytest.raises(Exception, match="interrupted"):
        replicas.do(store.take_state, fail_after(later))
    replicas.do(adapter.set_state, 1, 1, iter(earlier))
    db.execute("CREATE TABLE u (a text PRIMARY KEY)")
    replicas.assert_equal()
