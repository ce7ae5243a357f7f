"""The shim uses internals of the server, so the tests that depend on them also run with PostgreSQL 17."""

import pytest

from tests.hosts import debian13
from tests.needs import EVERYTHING

pytestmark = [pytest.mark.db, pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.mark.needs("mounts", "networks", "mmdebstrap")
def test_sessions_transactions_and_schema_changes_work_with_postgresql_17():
    names = ("temporary", "sessions", "schema", "transactions", "row_order", "waiting", "confinement", "compatibility")
    names += ("notifications", "activity", "unvoted", "concurrency", "open_transactions", "catalog_mirror")
    names += ("replays", "cursors", "locks", "deadlines", "statement_texts", "kept_plans")
    files = [f"tests/postgres/test_{name}.py" for name in names]
    assert debian13.run("env", f"{EVERYTHING}=1", "python", "-m", "pytest", "-q", *files) == 0
