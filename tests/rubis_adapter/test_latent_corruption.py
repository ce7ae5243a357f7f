"""Rows of a real database that change behind the service's back: found, named, or discarded with their domain.

Source: SPARE §4.5.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import text

from benchmarks.harness.cell import MeasuredCell, directory_mark
from benchmarks.harness.live_recording import native_cell
from benchmarks.harness.load.rubis import MixLoad
from benchmarks.harness.native_rubis import NativeRubis, native_rubis
from benchmarks.recovery.single import remains_of, serving_domains, wait_until_at_rest
from replica_manager.admin.operations import recover_and_wait, take_checkpoint
from rubis_adapter.databases import open_engine
from rubis_adapter.tiers.service_processes import DatabaseKind
from tests.waiting import until

pytestmark = [pytest.mark.db, pytest.mark.long]

TIMEOUT_S = 300.0
REQUESTS = 40
CONVICTED = "convicted: "


def say(_line: str) -> None:
    """Discard a progress line."""


@pytest.fixture(scope="module")
def rubis() -> Iterator[NativeRubis]:
    """The data set."""
    with native_rubis(DatabaseKind.SQLITE) as found:
        yield found


@pytest.fixture(scope="module")
def cell(tmp_path_factory: pytest.TempPathFactory, rubis: NativeRubis) -> Iterator[MeasuredCell]:
    """A cell whose passive domains run, so that the test can reach their databases."""
    directory: Path = tmp_path_factory.mktemp("corruption")
    name = f"corruption-{directory_mark(directory)}"
    config = native_cell(directory, rubis, name, record="", passive_mode="running", cpu_weight_background=1.0)
    with MeasuredCell(config).running(say) as found:
        yield found


def serve_some(cell: MeasuredCell, seed: int) -> None:
    """Let users shop, bid and sell for a while, without any error."""
    with MixLoad(cell.client_addresses, "", 4, 0.0, seed) as load:
        until(lambda: len(load.result().replied_us) >= REQUESTS)
    assert load.result().failed == []


def corrupt(rubis: NativeRubis, domain: str) -> None:
    """Give a user in one database a better rating than any user has elsewhere."""
    engine = open_engine(rubis.database_of(domain).administrator_url())
    with engine.begin() as connection:
        changed = connection.execute(text("UPDATE users SET rating = rating + 1 WHERE id = 7"))
        assert changed.rowcount == 1
    engine.dispose()


def renew(cell: MeasuredCell, *, is_resilient: bool) -> tuple[list[str], set[str]]:
    """Renew a domain of every server. Return the kinds of the recoveries, and the domains that were proven faulty."""
    newest = cell.newest_events()
    recover_and_wait(cell.config, is_resilient=is_resilient, report=say, limit_s=TIMEOUT_S)
    wait_until_at_rest(cell)
    events = cell.events_since(newest, ("recovery_began", "role_changed"))
    kinds = {
        event["data"]["number"]: event["data"]["recovery"] for event in events if event["kind"] == "recovery_began"
    }
    named = {e["data"]["domain"] for e in events if str(e["data"].get("reason", "")).startswith(CONVICTED)}
    require_clean(cell, named)
    return [kinds[number] for number in sorted(kinds)], named


def require_clean(cell: MeasuredCell, convicted: set[str]) -> None:
    """Assert that all states are equal, and that no faulty domain is left."""
    checkpoint = take_checkpoint(cell.config, TIMEOUT_S)
    assert checkpoint.is_equal
    assert len(checkpoint.digests) == 4
    assert remains_of(cell, sorted(convicted)) == []


def test_a_row_that_changed_in_a_passive_database_is_found_and_named_at_the_next_recovery(
    cell: MeasuredCell, rubis: NativeRubis
) -> None:
    """Two states that differ cannot say who is wrong: the lightweight recovery aborts, the resilient one names it."""
    serve_some(cell, 1)
    wrong = cell.domain(1, "passive")
    corrupt(rubis, wrong)
    kinds, convicted = renew(cell, is_resilient=False)
    assert kinds == ["lightweight", "resilient"]
    assert convicted == {wrong}
    serve_some(cell, 2)


def test_a_row_that_changed_in_an_active_database_goes_with_its_domain_in_a_lightweight_recovery(
    cell: MeasuredCell, rubis: NativeRubis
) -> None:
    """Active domains are not asked, unless a passive one was too slow to give its state: then it is named as well."""
    wrong = cell.domain(0, "active")
    corrupt(rubis, wrong)
    kinds, convicted = renew(cell, is_resilient=False)
    assert kinds[0] == "lightweight"
    assert convicted <= {wrong}
    assert wrong not in serving_domains(cell)
    assert remains_of(cell, [wrong]) == []
    serve_some(cell, 3)


def test_a_row_that_changed_in_an_active_database_is_found_and_named_by_a_resilient_recovery(
    cell: MeasuredCell, rubis: NativeRubis
) -> None:
    wrong = cell.domain(0, "active")
    corrupt(rubis, wrong)
    kinds, convicted = renew(cell, is_resilient=True)
    assert (kinds, convicted) == (["resilient"], {wrong})
    serve_some(cell, 4)
