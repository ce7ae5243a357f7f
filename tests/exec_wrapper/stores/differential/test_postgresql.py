"""Generated schemas and statements give the same content with and without the PostgreSQL store."""

import pytest

from exec_wrapper.stores.store import Change
from tests.exec_wrapper.stores.differential.comparison import Difference, comparison
from tests.tiers import long, release

pytestmark = [pytest.mark.db, pytest.mark.slow]


def test_generated_requests_show_no_difference_and_a_lost_update_does() -> None:
    with comparison("postgresql") as servers:
        servers.run(1, request_count=15)
        assert servers.counts["updates"] > 10
        for subject in servers.replicated:
            subject.store.capture = lambda: Change(b"", b"")
        with pytest.raises(Difference, match="differs"):
            servers.run(1, request_count=1)


@pytest.mark.parametrize("seeds", [long(range(1, 2)), release(range(2, 7))], ids=str)
def test_many_generated_requests_show_no_difference(seeds: range) -> None:
    with comparison("postgresql") as servers:
        for seed in seeds:
            servers.run(seed)


@pytest.mark.parametrize("seeds", [long(range(7, 8)), release(range(7, 10))], ids=str)
def test_schema_changes_as_in_a_large_database_show_no_difference(
    monkeypatch: pytest.MonkeyPatch, seeds: range
) -> None:
    monkeypatch.setattr("exec_wrapper.stores.postgresql.store.SCHEMA_CHANGE_BYTES_MAX", 0)
    with comparison("postgresql") as servers:
        for seed in seeds:
            servers.run(seed)
        assert servers.counts["derived tables"] > 10 * len(seeds) / 3
