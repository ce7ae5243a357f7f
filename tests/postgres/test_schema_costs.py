"""The work for a schema change depends neither on other tables nor on earlier changes."""

import pytest

from exec_wrapper.adapters.sql.postgresql_store import SCHEMA_CHANGE_BYTES

pytestmark = pytest.mark.db


def test_a_look_up_uses_an_index_even_on_a_small_catalog(replicas):
    session, select = replicas.adapters[0]._store._session, "SELECT amname FROM pg_am WHERE oid = 403"
    replicas.do(session.look_up, select)
    plans = [replicas.do(session.query, "EXPLAIN " + one)[0][0] for one in (session._look_ups[select], select)]
    assert [plan.split()[0] for plan in plans] == ["Index", "Seq"]


@pytest.mark.long
def test_a_rebuild_repeats_a_limited_number_of_schema_changes(replicas, db, monkeypatch):
    states = [adapter._state for adapter in replicas.adapters]
    for state in states:
        monkeypatch.setattr(state, "_compaction_bytes_min", 4 * SCHEMA_CHANGE_BYTES)
    db.execute("CREATE TABLE t (n int)")
    counts = set()
    for number in range(9):
        db.execute(f"ALTER TABLE t ALTER n SET DEFAULT {number}")
        replicas.do(lambda: [adapter.sync() for adapter in replicas.adapters])
        counts.update(len(list(state._journal.updates())) for state in states)
    assert counts == {0, 1, 2, 3}
