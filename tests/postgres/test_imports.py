"""An import leaves out privileges, but gives no role the rights of the database's owner."""

from contextlib import closing

import pytest

from exec_wrapper.adapter_contract import state_parts
from tests.postgres.conftest import sqlstate, value

pytestmark = pytest.mark.db
SOURCE = """
CREATE TABLE secret AS SELECT 'hidden' AS word;
CREATE FUNCTION "peek %s"() RETURNS text SECURITY DEFINER LANGUAGE sql AS 'SELECT word FROM public.secret';
CREATE PROCEDURE wipe(n int) SECURITY DEFINER LANGUAGE sql AS 'DELETE FROM public.secret';
CREATE FUNCTION plain() RETURNS int RETURN 1;
REVOKE ALL ON ROUTINE "peek %s", wipe FROM PUBLIC;
"""


def test_only_the_owner_may_execute_an_imported_security_definer(replicas, db, tmp_path, caplog):
    db.execute(SOURCE)

    def dump_and_import():
        replicas._end_runs()
        first = replicas.adapters[0]
        first._store.dump(tmp_path / "dump")
        first.set_state(1, 1, iter(replicas._initial))
        first._store.load(tmp_path / "dump")
        parts = state_parts(first)
        for adapter in replicas.adapters:
            adapter.set_state(1, 1, iter(parts))

    replicas.do(dump_and_import)
    port = replicas.add_front()
    with closing(replicas.connect(port=port)) as owner:
        owner.execute("CREATE ROLE shop LOGIN PASSWORD 'pw'")
        with closing(replicas.connect(port=port, user="shop", password="pw")) as shop:
            assert sqlstate(shop, 'SELECT "peek %s"()') == "42501"
            assert sqlstate(shop, "CALL wipe(1)") == "42501"
            assert value(shop, "SELECT plain()") == 1
        assert value(owner, 'SELECT "peek %s"()') == "hidden"
    assert "public.wipe(integer) is SECURITY DEFINER" in caplog.text
