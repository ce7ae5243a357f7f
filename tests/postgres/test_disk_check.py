"""A replica checks its disk between the requests of open transactions, and stays equal to those that do not."""

import pytest

from exec_wrapper.scrub.steps import BUSY
from tests.exec_wrapper.scrub.replicas import uncovered_by
from tests.postgres.conftest import rows

pytestmark = [pytest.mark.db, pytest.mark.long]


def test_a_check_disturbs_neither_transactions_nor_catalogs(replicas, db):
    def check() -> set[str]:
        return set(replicas.do(lambda: uncovered_by(replicas.adapters[0].check_disk())).split("; "))

    db.execute(
        "CREATE TABLE t (id serial PRIMARY KEY, name text UNIQUE, tags int[]); CREATE INDEX ON t (upper(name));"
        "CREATE INDEX ON t USING gin (tags); CREATE INDEX ON t USING hash (id); CREATE INDEX ON t USING brin (id);"
        "INSERT INTO t (name, tags) SELECT repeat(n::text, n * 9), ARRAY[n] FROM generate_series(1, 300) n;"
        "CREATE MATERIALIZED VIEW m AS TABLE t WITH NO DATA; CREATE INDEX ON m (id)"
    )
    db.execute("CREATE TEMP TABLE mine (id int PRIMARY KEY); INSERT INTO mine VALUES (1)")
    replicas.do(replicas.rotate)
    replicas.do(replicas.reload)
    replicas.do(replicas.rotate)
    assert check() == {""}
    with db.transaction():
        db.execute("INSERT INTO t (name) VALUES ('open')")
        assert check() == {""}
        db.execute("ALTER TABLE t ADD more int")
        assert check() == {BUSY.text}
        db.execute("CREATE FUNCTION one() RETURNS int RETURN 1")
    replicas.do(replicas.restart)
    assert check() == {""}
    db.execute("CREATE FUNCTION two() RETURNS int RETURN 2")
    assert rows(db, "SELECT proname FROM pg_proc WHERE proname IN ('check_index', 'one', 'two')") == [
        ("one",),
        ("two",),
    ]
