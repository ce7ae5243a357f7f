"""Generated schemas and statements give the same content with and without the MariaDB store."""

import pytest

from exec_wrapper.stores.store import Change
from tests.exec_wrapper.stores.differential.comparison import Difference, comparison
from tests.exec_wrapper.stores.differential.mariadb import LowerCaseWorkload, MariaDbWorkload
from tests.tiers import long, release

pytestmark = [pytest.mark.db, pytest.mark.slow]


def test_generated_requests_show_no_difference_and_a_lost_update_does() -> None:
    with comparison("mariadb") as servers:
        servers.run(1, request_count=30)
        assert servers.counts["updates"] > 20
        for subject in servers.replicated:
            subject.store.capture = lambda: Change(b"", b"")
        with pytest.raises(Difference, match="differs"):
            servers.run(1, request_count=3)


@pytest.mark.parametrize("seeds", [long(range(1, 2)), release(range(2, 7))], ids=str)
@pytest.mark.parametrize("workload", [MariaDbWorkload, LowerCaseWorkload])
def test_many_generated_requests_show_no_difference(workload: type[MariaDbWorkload], seeds: range) -> None:
    with comparison("mariadb", workload) as servers:
        for seed in seeds:
            servers.run(seed)
