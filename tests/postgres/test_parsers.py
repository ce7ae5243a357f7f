"""The pure parts: splitting SQL text, and what the proxy reads from it."""

import pytest

from exec_wrapper.protocol.sql.statements import split
from exec_wrapper.protocol.sql.wire import SqlError
from replica_manager.proxy.postgresql import steps
from replica_manager.proxy.postgresql.dialect import traits_of


@pytest.mark.parametrize(
    "first",
    [
        "SELECT ';''', E'\\';', \";\"\"\", 'a\\'",
        "SELECT $a$ $$; $b$ $a$, a$b$, $1",
        "/* ; /* ; */ ; */ SELECT 1 -- ;\n",
        "CREATE RULE r AS ON INSERT TO t DO (SELECT 1; SELECT 2)",
        "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; SELECT 2; END",
    ],
)
def test_only_a_semicolon_between_statements_splits(first):
    one, other = split(f"{first};; Commit".encode())
    assert (one.start, one.end, other.tokens) == (0, len(first) + 1, [b"commit"])


@pytest.mark.parametrize(
    "text", ["SELECT 'pg_locks', listen FROM t", "EXPLAIN (VERBOSE, COSTS OFF) TABLE t", "TABLE pg_statistic_ext"]
)
def test_a_statement_that_resembles_an_unsupported_one_is_accepted(text):
    assert traits_of(split(text.encode())[0].tokens).refusal is None


@pytest.mark.slow
def test_a_session_cannot_fill_the_memory_with_prepared_statements(monkeypatch):
    monkeypatch.setattr(steps, "PREPARED_MAX", 2)
    session = steps.Steps()
    with pytest.raises(SqlError, match="may have 2 prepared statements"):
        [list(session.feed(b"P", b"%d\0SELECT\0\0\0" % number)) for number in range(3)]
