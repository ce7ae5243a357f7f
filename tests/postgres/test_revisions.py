"""A state of release 0.4.0 is answered as by that release, until the operator finishes the upgrade."""

import psycopg
import pytest

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.requests import FINISH_UPGRADE
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import message
from replica_manager.proxy.postgresql.transcript import new_step
from tests.postgres.conftest import use_copies
from tests.postgres.sessions import SESSION, ask, command
from tests.waiting import until

pytestmark = pytest.mark.db


def observe(replicas):
    """Return the revision that a login reports, and whether the digest of a write covers more than its output."""
    step = new_step() + message(b"Q", b"BEGIN; INSERT INTO t VALUES (1)\0")
    reply = ask(replicas, requests.TRY, has_turn=True, session=SESSION, tail=step)
    (output := Spool()).write(reply.output)
    return ask(replicas, requests.VERIFIER, tail=b"app").facts.get("revision"), reply.digest != output.hash.digest()


def test_replies_change_only_when_the_upgrade_is_finished(replicas):
    ask(replicas, requests.UNSTAGE, requests.REVISION_KEY)
    assert b"WARNING" not in command(replicas, "psql", "CREATE TABLE t (n int); NOTIFY jobs")
    use_copies(replicas)
    assert observe(replicas) == (None, False)
    ask(replicas, requests.PIN, sharing=requests.BESIDE_READERS, pin=b"any name")
    for _ in range(2):
        assert b"has revision 2" in command(replicas, FINISH_UPGRADE)
    replicas.do(replicas.rotate)
    assert observe(replicas) == (2, True)
    assert b"reach no listener" in command(replicas, "psql", "NOTIFY jobs")


def test_the_proxy_warns_of_an_unfinished_upgrade(replicas):
    warnings = []
    port = replicas.add_front(warn=warnings.append)
    replicas.connect(port=port).close()
    assert not warnings
    ask(replicas, requests.UNSTAGE, requests.REVISION_KEY)
    for _ in range(2):
        replicas.connect(port=port).close()
    assert [FINISH_UPGRADE in one for one in warnings] == [True]


def test_a_session_that_began_at_revision_1_is_the_only_one(replicas):
    def is_admitted():
        try:
            return replicas.connect(port=port)
        except psycopg.OperationalError as error:
            if FINISH_UPGRADE not in str(error):
                raise
            return None

    port = replicas.add_front()
    ask(replicas, requests.UNSTAGE, requests.REVISION_KEY)
    with replicas.connect(port=port) as first:
        assert not is_admitted()
        command(replicas, FINISH_UPGRADE)
        assert not is_admitted()
        assert first.execute("SELECT 1").fetchone() == (1,)
    with until(is_admitted), replicas.connect(port=port) as other:
        assert other.execute("SELECT 1").fetchone() == (1,)
