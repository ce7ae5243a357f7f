"""A database for SQL clients goes on from a closed disk, also if an updater has changed it."""

import logging
from unittest.mock import patch

import pytest

from tests.postgres.conftest import value

pytestmark = [pytest.mark.db, pytest.mark.long]


def test_a_disk_that_an_updater_has_advanced_votes_like_the_others(replicas, db, caplog):
    db.execute("CREATE UNLOGGED TABLE u (id serial PRIMARY KEY); INSERT INTO u DEFAULT VALUES")
    with patch.object(replicas.adapters[2], "apply_updates") as withheld:
        replicas._context = lambda own=replicas._context: own()._replace(sequence=replicas.adapters[0].cursor())
        try:
            db.execute("CREATE TABLE t (id serial PRIMARY KEY, n int)")
            for _ in range(2):
                db.execute("INSERT INTO t (n) SELECT generate_series(1, 600); INSERT INTO u DEFAULT VALUES")
        finally:
            del replicas._context
    updates = [update for call in withheld.call_args_list for update in call.args[0]]
    with caplog.at_level(logging.INFO):
        replicas.do(replicas.restart_from_updater, updates)
    assert caplog.text.count("without a rebuild: (outside), postgresql") == len(updates) + 1
    replicas.do(replicas.adapters[2].apply_updates, [], replicas.adapters[0].cursor() - 1)
    # Only the two runs together have made a vacuum due.
    assert replicas.do(lambda: replicas.adapters[2]._store._session.vacuum_counts[1]["public.t"]) == 1200
    replicas.assert_equal()
    replicas.do(replicas.rotate)
    db.execute("CREATE TABLE later AS SELECT * FROM u; INSERT INTO u DEFAULT VALUES")
    assert value(db, "SELECT max(id) FROM u") == 4
