"""A proxy that stops leaves no commit in doubt."""

from contextlib import closing

import psycopg
import pytest

from tests.postgres.conftest import sqlstate, value
from tests.postgres.replicas import Replicas


@pytest.mark.db
def test_an_open_transaction_commits_and_the_next_is_refused(replicas: Replicas, db: psycopg.Connection) -> None:
    with closing(replicas.connect(port=replicas.add_front())) as session:
        database = replicas._fronts[-1][0].backend
        session.execute("BEGIN")
        database.finish()
        assert database.is_busy
        session.execute("CREATE TABLE t AS SELECT 1")
        session.execute("COMMIT")
        assert not database.is_busy
        assert sqlstate(session, "DELETE FROM t") == "57P01"
    assert value(db, "TABLE t") == 1
