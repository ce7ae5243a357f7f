"""Every value is the same after an update, a snapshot and a restart, or it is refused."""

import psycopg
import pytest

from tests.exec_wrapper.stores.postgresql.conftest import pair, servers  # noqa: F401
from tests.postgres.conftest import rows, sqlstate, use_copies
from tests.postgres.plain import plain_server
from tests.postgres.values import VALUES, WITHOUT_INPUT, typed

# The limit includes starting and stopping up to six servers.
pytestmark = [pytest.mark.db, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def plain():
    with plain_server() as server:
        yield server._superuser


def test_every_built_in_type_has_values(plain):
    built_in = """
        SELECT typname FROM pg_type WHERE typnamespace = 11 AND typtype IN ('b', 'r', 'm')
        AND oid NOT IN (SELECT typarray FROM pg_type)
    """
    assert {name for (name,) in rows(plain, built_in)} == VALUES.keys() | WITHOUT_INPUT
    for name, values in VALUES.items():
        assert rows(plain, f"SELECT num_nulls({','.join(typed(name, one) for one in values)})") == [(0,)]
    for name in WITHOUT_INPUT:
        assert sqlstate(plain, f"SELECT ''::{name}") == psycopg.errors.FeatureNotSupported.sqlstate


ODD_SETTINGS = """
    SET DateStyle = 'SQL, DMY'; SET IntervalStyle = sql_standard; SET TimeZone = 'Asia/Kathmandu';
    SET extra_float_digits = -15; SET bytea_output = escape; SET xmloption = document; SET array_nulls = off;
    SET quote_all_identifiers = on; SET standard_conforming_strings = off; SET client_encoding = LATIN1;
    SET search_path = public, pg_catalog
"""
INEXACT = ["box", "float4", "float8", "path", "tsquery", "xml"]
SELECTIONS = [pytest.param(INEXACT, id="inexact"), pytest.param(list(VALUES), id="all", marks=pytest.mark.long)]


def requests(names: list[str]) -> list[str]:
    """Fill `source` in a schema change. Then insert, update and delete its rows, with and without a key."""
    definitions, columns = [], []
    for name in names:
        kind = f'pg_catalog."{name}"'
        definitions.append(f"CREATE DOMAIN d_{name} AS {kind};")
        cases = " ".join(f"WHEN {at} THEN {typed(name, one)}" for at, one in enumerate(VALUES[name]))
        columns.append(f"CASE n {cases} END v_{name}")
    arrays = (f"array_fill(v_{name}::d_{name}, '{{1,2}}', '{{-1,3}}') a_{name}" for name in names)
    count = max(len(VALUES[name]) for name in names)
    return [
        "".join(definitions)
        + f"CREATE TABLE flat AS SELECT n, {','.join(columns)} FROM generate_series(0, {count}) n;"
        + f"CREATE TABLE source AS SELECT *, {','.join(arrays)}, ARRAY[flat, NULL] nested FROM flat;"
        + "CREATE TABLE keyed (LIKE source, PRIMARY KEY (n)); CREATE TABLE keyless (LIKE source)",
        ODD_SETTINGS,
        "INSERT INTO keyed TABLE source; INSERT INTO keyless TABLE source",
        "UPDATE keyed SET n = n + 100; UPDATE keyless SET n = n + 100",
        "RESET ALL",
    ]


def observation(names: list[str], table: str) -> str:
    """The binary form of a record begins with 12 bytes that include its column's type. `aclitem` has no such form."""
    places = ("v_{}", "a_{}[-1][4]", "nested[1].v_{}")
    forms = ["array_dims(a_xml)"]
    for name in names:
        for place in (one.format(name) for one in places):
            forms.append(f"{place}::text")
            forms += [] if name == "aclitem" else [f"substr(record_send(ROW({place})), 9)::text"]
    return f"SELECT ARRAY[{','.join(forms)}] FROM {table} ORDER BY n"


def assert_exact(plain, names: list[str], read) -> None:
    with plain.transaction(force_rollback=True):
        plain.execute(requests(names)[0])
        expected = rows(plain, observation(names, "source"))
    for table in ("source", "keyed", "keyless"):
        for (found,), (wanted,) in zip(read(observation(names, table)), expected, strict=True):
            assert found == wanted


@pytest.mark.parametrize("names", SELECTIONS)
def test_the_values_of_clients_are_copied_exactly(plain, replicas, db, names):
    for request in requests(names):
        db.execute(request)
    use_copies(replicas)
    replicas.do(replicas.restart)
    assert_exact(plain, names, lambda query: rows(db, query))


@pytest.mark.parametrize("names", SELECTIONS)
@pytest.mark.long
def test_the_values_of_a_wrapped_service_are_copied_exactly(plain, pair, names):  # noqa: F811
    *writes, reset = requests(names)
    for request in (*writes, "TRUNCATE keyless; INSERT INTO keyless TABLE keyed", reset):
        pair.replicate(request)
    assert_exact(plain, names, pair.passive.run)
    assert_exact(plain, names, pair.read_everywhere)


@pytest.mark.long
def test_ranges_and_extensions_are_copied_exactly(pair):  # noqa: F811
    pair.replicate(
        "CREATE EXTENSION cube; CREATE TYPE frange AS RANGE (SUBTYPE = float8);"
        "CREATE TYPE qrange AS RANGE (SUBTYPE = tsquery); CREATE TABLE t (f fmultirange, q qrange, c cube, b box[])"
    )
    query = "SELECT ROW(multirange_send(f), range_send(q), cube_send(c), array_send(b))::text FROM t ORDER BY 1"
    pair.active.run(
        "INSERT INTO t VALUES ('{(,0),[1,-NaN]}', qrange('a & (\"b] & c)', NULL), cube('NaN'::float8),"
        " '{(-NaN,1),(0,0);NULL}'), ('{}', 'empty', NULL, '{}'), (NULL, NULL, NULL, NULL)"
    )
    written = pair.active.run(query)
    pair.passive.store.apply(pair.active.store.capture().update)
    assert pair.read_everywhere(query) == written
