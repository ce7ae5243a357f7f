"""What the MariaDB store replicates although the server would judge it differently later, and what it refuses."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from exec_wrapper.stores.sql_servers import OWN_RELEASE
from exec_wrapper.stores.store import Change, UndoneChange, UnsupportedChange
from tests.exec_wrapper.database_servers import database_server
from tests.exec_wrapper.stores.contract import content
from tests.exec_wrapper.stores.sql_subjects import MariaDbSubject, replicate, replicate_and_undo
from tests.tiers import long

pytestmark = [pytest.mark.db, pytest.mark.slow]

Pair = tuple[MariaDbSubject, MariaDbSubject]
SETTINGS = {"lower-case-table-names": "1", "max-allowed-packet": "1M"}
TOKYO = "SET time_zone = '+09:00'"
LOCAL_TIME = "id int AUTO_INCREMENT, KEY (id), at timestamp NULL, local datetime AS (at) STORED"


@pytest.fixture(scope="module")
def servers() -> Iterator[Pair]:
    with ExitStack() as stack:
        first, second = (
            MariaDbSubject(stack.enter_context(database_server("mariadb", settings=SETTINGS))) for _ in range(2)
        )
        for subject in (first, second):
            stack.enter_context(closing(subject.store)).open()
        yield first, second


@pytest.fixture
def pair(servers: Pair) -> Iterator[Pair]:
    """An active and a passive store, both empty."""
    for subject in servers:
        subject.store.take_state(iter([]))
    yield servers
    for subject in servers:
        subject.disconnect()


def assert_everywhere(pair: Pair, query: str, expected: list[tuple[object, ...]]) -> None:
    """Check the active store, the passive store, and a loaded snapshot."""
    active, passive = pair
    for subject in pair:
        subject.store.begin_request(bytes(32))
        assert subject.run(query) == expected
    passive.store.take_state(active.store.snapshot_records())
    passive.store.begin_request(bytes(32))
    assert passive.run(query) == expected
    assert content(passive) == content(active)


def test_a_dump_keeps_every_digit_of_a_float(pair: Pair, tmp_path: Path) -> None:
    others = "t text, l char(2) CHARSET latin1, b blob, e enum('a'), s set('x', 'y'), i bit(9), p point, y year, u uuid"
    values = (
        "'it''s; \\\\ \\n😀', 'é', x'00ff', 'a', 'x,y', 300, POINT(1, 2), 0, UUID(), '2020-01-02 03:04:05', 0.1, 1.50"
    )
    replicate(
        *pair,
        f"CREATE TABLE t (f float, {others}, at timestamp NULL, d double, n decimal(5, 2), g double AS (d * 2) STORED)",
        f"INSERT INTO t VALUES (1.2345678, {values}, DEFAULT)",
        "INSERT INTO t (f, t, b) VALUES (3.4028234e38, '', ''), (NULL, NULL, NULL)",
        "CREATE TABLE `t ``2` (id int KEY, f float, pad text)",
        "INSERT INTO `t ``2` SELECT seq, seq / 7e0, REPEAT('x', 9000) FROM seq_1_to_200",
        "CREATE TRIGGER spoil BEFORE INSERT ON t FOR EACH ROW SET NEW.f = 0",
    )
    pair[0].store.dump(tmp_path / "dump.sql")
    pair[1].store.load(tmp_path / "dump.sql")
    assert content(pair[1]) == content(pair[0])


@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("varchar(9) CHARSET cp1250", "(x'c381'), ('é'), (NULL)"),
        ("text CHARSET sjis", "(x'5c'), (x'815f')"),
        ("char(1) CHARSET cp932", "(x'ed40'), (x'fa5c')"),
        ("varchar(9) CHARSET utf8mb4 DEFAULT '👍)'", "(DEFAULT)"),
        ("enum('👍', '👎', '?') COLLATE utf8mb4_bin", "(1), (2), (3)"),
        ("set(x'ff', x'fe') CHARSET binary", "(1), (3)"),
        ("float DEFAULT 1.2345678", "(1)"),
    ],
)
def test_a_dump_keeps_what_the_server_prints_with_loss(pair: Pair, tmp_path: Path, column: str, values: str) -> None:
    create = f"CREATE TABLE `t ``(` (id int AUTO_INCREMENT KEY, v {column}) AUTO_INCREMENT = 7"
    replicate(*pair, create, f"INSERT INTO `t ``(` (v) VALUES {values}")
    pair[0].store.dump(tmp_path / "dump.sql")
    pair[1].store.load(tmp_path / "dump.sql")
    assert content(pair[1]) == content(pair[0])


@pytest.mark.parametrize("key", ["", " PRIMARY KEY"])
def test_a_virtual_column_that_changes_its_value_does_not_hide_a_row(pair: Pair, key: str) -> None:
    trigger = "CREATE TRIGGER note AFTER DELETE ON t FOR EACH ROW INSERT INTO log VALUES (OLD.a)"
    replicate(*pair, f"CREATE TABLE t (a int{key}, v double AS (RAND()))", "CREATE TABLE log (a int)", trigger)
    replicate_and_undo(*pair, "INSERT IGNORE INTO t (a) VALUES (1), (1), (2), (3)", "DELETE FROM t WHERE a = 3")
    replicate_and_undo(*pair, "UPDATE t SET a = 4 WHERE a = 1 LIMIT 1")
    assert_everywhere(pair, "SELECT sum(a), (SELECT sum(a) FROM log) FROM t", [(6 if key else 7, 3)])


@pytest.mark.parametrize("options", [")", ", KEY (b))", ") ENGINE=MyISAM"])
@pytest.mark.long
def test_applying_reads_each_row_of_a_table_without_a_key_only_a_few_times(pair: Pair, options: str) -> None:
    def rows_read() -> int:
        return sum(int(count) for _, count in pair[1].run("SHOW GLOBAL STATUS LIKE 'Handler_read%'"))

    replicate(*pair, "CREATE TABLE t (a int, b int" + options, "INSERT INTO t SELECT seq DIV 2, 0 FROM seq_1_to_2000")
    pair[0].run("UPDATE t SET a = a + 5000 ORDER BY a LIMIT 1500")
    update, before = pair[0].store.capture().update, rows_read()
    pair[1].store.apply(update)
    assert 2000 < rows_read() - before < 20 * 2000
    assert content(pair[1]) == content(pair[0])


@pytest.mark.parametrize("engine", ["InnoDB", long("MyISAM")])
def test_a_stored_column_keeps_the_value_of_its_time_zone(pair: Pair, engine: str) -> None:
    """MariaDB 11 cannot apply such a value, so it is refused there."""
    replicate(*pair, f"CREATE TABLE t ({LOCAL_TIME}, a int DEFAULT 1, v int AS (a + 1), KEY (v)) ENGINE={engine}")
    if OWN_RELEASE != "bookworm":
        pair[0].run(TOKYO, "INSERT INTO t (at) VALUES ('2020-01-01 02:00')")
        with pytest.raises(UnsupportedChange, match="table t depends on a setting"):
            pair[0].store.capture()
        return
    replicate_and_undo(*pair, TOKYO, "INSERT INTO t (at) VALUES ('2020-01-01 02:00')")
    replicate(*pair, "ALTER TABLE t AUTO_INCREMENT = 9")
    assert_everywhere(pair, "SELECT hour(local) FROM t FORCE INDEX (v) WHERE v = 2", [(2,)])


@pytest.mark.parametrize("key", ["", ", PRIMARY KEY (id)"])
@pytest.mark.parametrize("change", ["a = 2", "a = a"])
def test_an_update_in_another_time_zone_never_leaves_replicas_different(pair: Pair, key: str, change: str) -> None:
    replicate(*pair, f"CREATE TABLE t ({LOCAL_TIME}, a int DEFAULT 1{key})")
    replicate_and_undo(*pair, "INSERT INTO t (at) VALUES ('2020-01-01'), (NULL)", "UPDATE t SET a = 3 WHERE id = 1")
    if OWN_RELEASE == "bookworm" or change == "a = a":  # The server does not write an unchanged row.
        replicate(*pair, TOKYO, f"UPDATE t SET {change}")
    else:
        pair[0].run(TOKYO, f"UPDATE t SET {change}")
        with pytest.raises(UnsupportedChange, match="table t depends on a setting"):
            pair[0].store.capture()


def test_a_change_cascades_from_a_generated_column(pair: Pair) -> None:
    parent = "CREATE TABLE p (id int PRIMARY KEY, a int, s int AS (a * 2) STORED UNIQUE)"
    child = "CREATE TABLE c (n int REFERENCES p (s) ON UPDATE CASCADE ON DELETE CASCADE)"
    replicate(*pair, parent, child, "INSERT INTO p (id, a) VALUES (1, 1), (2, 2)", "INSERT INTO c VALUES (2), (4)")
    replicate(*pair, "UPDATE p SET a = 5 WHERE id = 1")
    replicate(*pair, "DELETE FROM p WHERE id = 2")
    assert_everywhere(pair, "SELECT n FROM c", [(10,)])


@pytest.mark.parametrize("engine", ["InnoDB", long("MyISAM")])
@pytest.mark.parametrize(
    "statements",
    [
        ["TRUNCATE TABLE Sessions"],
        ["DROP DATABASE site", "CREATE DATABASE site", "USE site", "CREATE TABLE sessions (a int) ENGINE={}"],
        ["CREATE  OR REPLACE TABLE Sessions (a int) ENGINE={}"],
        ["RENAME TABLE Sessions TO X, Spare TO Sessions, X TO Spare"],
        ["RENAME TABLE Sessions TO X", "DELETE FROM X", "RENAME TABLE X TO Sessions"],
    ],
)
def test_rows_that_go_without_an_event_are_gone_everywhere(pair: Pair, engine: str, statements: list[str]) -> None:
    tables = [f"CREATE TABLE {name} (a int) ENGINE={engine}" for name in ("sessions", "spare")]
    replicate(*pair, *tables, "INSERT INTO sessions VALUES (1)")
    replicate(*pair, *(statement.format(engine) for statement in statements))
    assert pair[1].run("SELECT * FROM sessions") == []


@pytest.mark.long
def test_a_large_table_may_be_optimized_and_referenced(pair: Pair) -> None:
    fill = "INSERT INTO large SELECT seq, repeat('x', 900000) FROM seq_1_to_10"
    replicate(*pair, "CREATE TABLE large (id int PRIMARY KEY, body longtext)", "CREATE TABLE child (id int)")
    replicate(*pair, fill)
    pair[0].run("OPTIMIZE TABLE large")
    assert pair[0].store.capture() == Change(b"", b"")
    replicate(*pair, "ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES large (id)")


def test_values_that_the_server_prints_with_a_loss_are_kept(pair: Pair) -> None:
    columns = "e enum('', '😀', '😢'), s varchar(3) DEFAULT '😀', f float DEFAULT 1.2345678, g point NOT NULL"
    replicate(*pair, f"CREATE TABLE t ({columns}) COLLATE utf8mb4_bin")
    replicate(*pair, "INSERT IGNORE INTO t (e) VALUES ('wrong'), (''), ('😢'), ('😀')")
    expected = [(number, member, "😀", 12345678) for number, member in enumerate(["", "", "😀", "😢"])]
    assert_everywhere(pair, "SELECT e + 0, e, s, round(f * 1e7) FROM t ORDER BY 1", expected)


def test_resetting_a_counter_keeps_the_options_of_the_table(pair: Pair) -> None:
    replicate(*pair, "CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY) ENGINE=InnoDB PAGE_CHECKSUM=1")
    replicate_and_undo(*pair, "INSERT INTO t VALUES ()")


def test_a_write_opens_no_other_table_and_misses_no_counter(pair: Pair) -> None:
    columns = "(id int AUTO_INCREMENT PRIMARY KEY)"
    special = {"con": "", "parts": "PARTITION BY HASH (id) PARTITIONS 2", "isam": "ENGINE=MyISAM", "é.1": ""}
    tables = {**dict.fromkeys((f"t{number}" for number in range(100)), ""), **special}
    replicate(*pair, *(f"CREATE TABLE `{name}` {columns} {options}" for name, options in tables.items()))
    active, passive = pair
    passive.store.flush()

    def opened_tables() -> int:
        rows = (row for subject in pair for row in subject.run("SHOW GLOBAL STATUS LIKE 'Table_open_cache_%s'"))
        return sum(int(count) for name, count in rows if name.endswith(("hits", "misses")))

    for name in ("t7", *special):
        before = opened_tables()
        active.run("BEGIN", f"INSERT INTO `{name}` VALUES ()", "ROLLBACK")
        passive.store.apply(active.store.capture().update)
        assert 0 < opened_tables() - before < 50
        assert "AUTO_INCREMENT=2" in passive.run(f"SHOW CREATE TABLE `{name}`")[0][1]


def test_a_counter_is_not_mistaken_for_that_of_a_table_with_a_longer_name(pair: Pair) -> None:
    active, passive = pair
    names = ["t" * length for length in range(55, 65)]
    replicate(*pair, *(f"CREATE TABLE {name} (id int AUTO_INCREMENT PRIMARY KEY)" for name in names))
    for name in names:
        active.run("BEGIN", f"INSERT INTO {name} VALUES ()", "ROLLBACK")
        passive.store.apply(active.store.capture().update)
        assert "AUTO_INCREMENT=2" in passive.run(f"SHOW CREATE TABLE {name}")[0][1]


def test_reserved_values_survive_a_schema_change_on_the_replica_that_has_reserved_them(pair: Pair) -> None:
    replicate(*pair, "CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY, n int UNIQUE)")
    replicate(*pair, "INSERT IGNORE INTO t (n) VALUES (1), (1), (1), (1)")
    for subject in pair:
        subject.run("ALTER TABLE t ADD v int AS (n) VIRTUAL")
    assert pair[0].store.capture().update == pair[1].store.capture().update
    assert_everywhere(pair, "SELECT auto_increment FROM information_schema.tables WHERE table_name = 't'", [(5,)])


@pytest.mark.parametrize("columns", ["id int", "id bigint PRIMARY KEY"])
def test_a_parent_that_no_longer_fits_its_foreign_key_is_refused(pair: Pair, columns: str) -> None:
    replicate(*pair, "CREATE TABLE p (id int PRIMARY KEY)", "CREATE TABLE q (n int REFERENCES p (id))")
    pair[0].run("SET foreign_key_checks = 0", f"CREATE OR REPLACE TABLE p ({columns})")
    with pytest.raises(UnsupportedChange, match="foreign key of table q has no matching index in table p"):
        pair[0].store.capture()


@pytest.mark.parametrize("engine", ["MyISAM", *map(long, ("Aria", "MEMORY", "CSV"))])
def test_nothing_cascades_from_a_parent_with_another_engine(pair: Pair, engine: str) -> None:
    table = f"CREATE TABLE t (id int NOT NULL, n int NOT NULL) ENGINE={engine}"
    child = "CREATE TABLE c (n int REFERENCES t (id) ON DELETE CASCADE)"
    replicate(*pair, table, "INSERT INTO t SELECT seq % 90, seq % 3 FROM seq_1_to_200")
    replicate(*pair, "SET foreign_key_checks = 0", child, "INSERT INTO c VALUES (1)", "SET foreign_key_checks = 1")
    replicate_and_undo(*pair, "DELETE FROM t WHERE n > 0")
    replicate_and_undo(*pair, "DELETE FROM t WHERE TRUE ORDER BY id")


def test_a_view_outlives_its_table(pair: Pair, tmp_path: Path) -> None:
    replicate(*pair, "CREATE TABLE t (a int)", "CREATE VIEW v AS SELECT a FROM t", "CREATE VIEW w AS SELECT a FROM v")
    replicate(*pair, "DROP TABLE t")
    pair[1].store.take_state(pair[0].store.snapshot_records())
    pair[1].store.dump(tmp_path / "dump.sql")
    assert "Omitted: the view 'w'" in (tmp_path / "dump.sql").read_text()
    replicate(*pair, "CREATE TABLE t SELECT 7 AS a")
    assert_everywhere(pair, "SELECT a FROM w", [(7,)])


def test_tables_whose_events_do_not_apply_travel_as_content(pair: Pair) -> None:
    replicate(
        *pair,
        "CREATE TABLE part (a int) ENGINE=MyISAM",
        "CREATE TABLE whole (a int) ENGINE=MERGE UNION=(part) INSERT_METHOD=LAST",
        "CREATE TABLE words (FTS_DOC_ID bigint unsigned AUTO_INCREMENT PRIMARY KEY, a int, t text, FULLTEXT (t))",
    )
    replicate(*pair, "INSERT INTO whole VALUES (1), (2)", "DELETE FROM part WHERE a = 1")
    replicate(*pair, "INSERT INTO words (t) VALUES ('first'), ('second')")
    replicate(*pair, "UPDATE words SET a = 1")
    assert_everywhere(pair, "SELECT sum(a), (SELECT sum(a) FROM words) FROM whole", [(2, 2)])


def test_adding_tables_and_views_has_an_undo(pair: Pair) -> None:
    replicate(*pair, "CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY)")
    replicate_and_undo(*pair, "INSERT INTO t VALUES ()", "CREATE TABLE u SELECT * FROM t", "CREATE VIEW v AS SELECT 1")


def test_a_table_can_be_partitioned_by_a_virtual_column(pair: Pair) -> None:
    replicate(*pair, "CREATE TABLE t (n int, v int AS (n % 3)) PARTITION BY HASH (v) PARTITIONS 2")
    replicate_and_undo(*pair, "INSERT INTO t (n) VALUES (1), (2), (5)", "UPDATE t SET n = 3 WHERE n = 1")
    assert_everywhere(pair, "SELECT n, v FROM t ORDER BY n", [(2, 2), (3, 0), (5, 2)])


@pytest.mark.parametrize("use", [", UNIQUE (v))", ", w bigint AS (v + 1), UNIQUE (w))"])
def test_a_virtual_value_that_could_fail_in_another_time_zone_is_refused(pair: Pair, use: str) -> None:
    table = "CREATE TABLE t (at datetime, v bigint AS (UNIX_TIMESTAMP(at))" + use
    replicate(*pair, table, "INSERT INTO t (at) VALUES ('2020-01-01')")
    pair[0].run(TOKYO, "INSERT INTO t (at) VALUES ('2020-01-01 01:00')")
    with pytest.raises(UnsupportedChange, match="table t depends on a setting"):
        pair[0].store.capture()


@pytest.mark.parametrize(
    ("statements", "message", "is_undone"),
    [
        (["CREATE SEQUENCE odd"], "table odd is of type SEQUENCE", True),
        (["CREATE TABLE odd (a int) WITH SYSTEM VERSIONING"], "table odd is of type SYSTEM VERSIONED", True),
        (["BEGIN", "INSERT INTO t (a) VALUES (2)"], "transaction open", True),
        ([TOKYO, "INSERT INTO t (at) VALUES ('2020-01-01')"], "table t depends on a setting", True),
        (["ALTER TABLE t DROP a"], "trigger g refers to a missing table or column", False),
        (["DROP DATABASE site"], "dropped and not created again", False),
        (["XA START 'x'", "DELETE FROM t", "XA END 'x'", "XA PREPARE 'x'", "XA COMMIT 'x'"], "XA transaction", False),
    ],
)
def test_a_refusal_names_its_cause(pair: Pair, statements: list[str], message: str, is_undone: bool) -> None:
    trigger = "CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW SET NEW.a = 1"
    replicate(*pair, f"CREATE TABLE t ({LOCAL_TIME}, a int, url text UNIQUE)", trigger)
    pair[0].run("INSERT INTO t (a) VALUES (1)", *statements)
    with pytest.raises(UnsupportedChange, match=message) as refusal:
        pair[0].store.capture()
    assert isinstance(refusal.value, UndoneChange) == is_undone
    if is_undone:
        assert pair[0].store.capture().update == b""
        assert content(pair[0]) == content(pair[1])
