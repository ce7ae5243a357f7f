"""Every value is the same after an update, a snapshot and a restart, or it is refused."""

import psycopg
import pytest

from tests.postgres.conftest import rows, sqlstate
from tests.postgres.plain import plain_server
from tests.postgres.values import VALUES, WITHOUT_INPUT, typed

pytestmark = pytest.mark.db


def test_every_built_in_type_has_values():
    built_in = """
        SELECT typname FROM pg_type WHERE typnamespace = 11 AND typtype IN ('b', 'r', 'm')
        AND oid NOT IN (SELECT typarray FROM pg_type)
    """
    with plain_server() as plain:
        db = plain._superuser
        assert {name for (name,) in rows(db, built_in)} == VALUES.keys() | WITHOUT_INPUT
        for name, values in VALUES.items():
            assert rows(db, f"SELECT num_nulls({','.join(typed(name, one) for one in values)})") == [(0,)]
        for name in WITHOUT_INPUT:
            assert sqlstate(db, f"SELECT ''::{name}") == psycopg.errors.FeatureNotSupported.sqlstate
