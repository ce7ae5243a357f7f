"""After a type was undone, another type gets its object id. PostgreSQL's type cache does not expect that."""

import pytest

from exec_wrapper.adapter_contract import state_parts
from tests.postgres.conftest import rows, sqlstate, use_copies
from tests.tiers import long

pytestmark = pytest.mark.db

DEFINITION = (
    "CREATE DOMAIN d AS {0}; CREATE TYPE r AS RANGE (subtype = {0});"
    " CREATE TABLE t (a d, c regproc); INSERT INTO t VALUES ('007'); ALTER TABLE t ADD b r DEFAULT '[007,008)';"
)
FORMER, LATTER = DEFINITION.format("numeric"), DEFINITION.format("text")


def roll_back(replicas, db):
    with db.transaction(force_rollback=True):
        db.execute(FORMER)


def refuse(replicas, db):
    assert sqlstate(db, FORMER + "INSERT INTO t VALUES (1, 'abs(int)'::regprocedure)") == "0A000"


def rewind(replicas, db):
    db.execute(FORMER)
    replicas.reset()


def assert_exact(replicas, db):
    db.execute("INSERT INTO t VALUES ('008')")
    use_copies(replicas)
    assert rows(db, "SELECT a, b::text FROM t ORDER BY a") == [("007", "[007,008)"), ("008", "[007,008)")]


@pytest.mark.parametrize("undo", [long(roll_back), refuse, long(rewind)])
def test_a_type_does_not_inherit_from_one_that_was_undone(replicas, db, undo):
    undo(replicas, db)
    db.execute(LATTER)
    assert_exact(replicas, db)


@pytest.mark.long
def test_a_snapshot_may_have_another_type_under_the_same_id(replicas, db):
    db.execute(LATTER)
    state = replicas.do(state_parts, replicas.adapters[0])
    replicas.reset()
    db.execute(FORMER)
    replicas.do(lambda: [adapter.set_state(1, 1, iter(state)) for adapter in replicas.adapters])
    assert_exact(replicas, db)
