"""The code of clients has no more rights in the store's session than in their own.

See docs/internals/rules/postgresql.md.
"""

import psycopg2
import pytest

from tests.postgres.conftest import rows, sqlstate, use_copies, value

pytestmark = pytest.mark.db
long = pytest.mark.long


def test_the_function_of_an_index_changes_nothing_in_a_copy(replicas, db):
    """A statement that succeeds in a copy becomes part of the key there."""
    db.execute("""
        CREATE TABLE t (n int); CREATE TABLE other (n serial);
        CREATE FUNCTION attempt() RETURNS text LANGUAGE plpgsql AS $$
        DECLARE statement text; succeeded text := '';
        BEGIN
            IF session_user = 'app' THEN RETURN ''; END IF;
            FOREACH statement IN ARRAY ARRAY[
                'PREPARE p AS SELECT', 'DEALLOCATE take_log', 'DISCARD PLANS', 'LISTEN a', 'SET ROLE NONE',
                'TABLE spare_capture.history', 'REINDEX TABLE public.other',
                'RESET transaction_read_only; INSERT INTO public.other VALUES (1)',
                'SELECT set_config(''transaction_read_only'', NULL, true), nextval(''public.other_n_seq'')',
                'SELECT 1 / count(pg_sequence_last_value(seqrelid)) FROM pg_sequence'
            ] LOOP
                BEGIN
                    EXECUTE statement;
                    succeeded := succeeded || statement;
                EXCEPTION WHEN OTHERS THEN
                END;
            END LOOP;
            SET array_nulls = off;
            RETURN succeeded;
        END $$;
        CREATE FUNCTION f(n int) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n || public.attempt(); END';
        CREATE INDEX ON t (f(n))""")
    db.execute("INSERT INTO t VALUES (1)")
    use_copies(replicas)
    db.execute("SET enable_seqscan = off")
    assert rows(db, "SELECT n FROM t WHERE f(n) = '1'") == [(1,)]
    for one in replicas.adapters:
        assert replicas.do(one._store._session.query, "SHOW array_nulls") == [("on",)]


@long
def test_built_in_functions_in_default_arguments_have_the_rights_of_the_owner(replicas, db):
    define = (
        "CREATE OR REPLACE FUNCTION f(n int, a text = {}) RETURNS text IMMUTABLE LANGUAGE plpgsql"
        " AS 'BEGIN RETURN n || a; END';"
    ).format
    db.execute(define("''") + "CREATE TABLE t (n int, pad text); CREATE INDEX ON t (f(n))")
    for call in ("query_to_xml('TABLE spare_capture.history', true, true, '')", "pg_read_file('PG_VERSION')"):
        assert sqlstate(db, "INSERT INTO t VALUES (1);" + define(f"left({call}::text, 0)")) == "0A000", call
    db.execute(define("current_user"))
    db.execute("INSERT INTO t VALUES (1, repeat('x', 1100000)); REVOKE INSERT ON t FROM app")
    use_copies(replicas)
    assert value(db, "SELECT indisvalid FROM pg_index WHERE indrelid = 't'::regclass")


@long
def test_no_statement_of_the_store_calls_a_function_of_a_client_as_a_superuser(replicas, db):
    db.execute("CREATE FUNCTION f() RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN current_user; END'")
    with pytest.raises(psycopg2.errors.InsufficientPrivilege):
        replicas.do(replicas.adapters[0]._store._session.query, "SELECT public.f()")
