"""When a disk or a former log may be deleted.

Source: docs/internals/rules.md, D1.
"""

import pytest

from replica_manager.core.cell.restarting import FIRST_VERSION_OF_REVIVAL, End, Restarting
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed
from replica_manager.core.recovery.deletion import DeletionRule
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.recovery.repair_bench import A0, A1, FEED, FRESH, P0, P1

UNKNOWN = "this server does not know yet which domains hold the state"


class Bench:
    """The first server of a cell in which some domains have stopped."""

    def __init__(self, *stopped: DomainId, f: int = 1) -> None:
        self.cell = CellState(f, 100)
        self.cell.version = FIRST_VERSION_OF_REVIVAL
        for domain in stopped:
            self.cell.table.change(self.cell.domains[domain], Role.RETIRED, "killed", 1)
        own = [record for record in self.cell.domains_of(0) if record.domain not in stopped]
        self.feeds = {record.domain: Feed(record.domain, record.role, FEED, 10) for record in own}
        self.is_current = True
        self.rule = DeletionRule(self.cell, self.feeds, lambda: self.is_current, lambda _domain: False)


@pytest.mark.parametrize("is_forced", [False, True])
def test_the_disk_of_a_domain_that_runs_or_has_a_role_is_kept(is_forced: bool) -> None:
    bench = Bench()
    bench.feeds[FRESH] = Feed(FRESH, Role.STARTING, FEED, 10)
    del bench.feeds[P0]
    for domain in (FRESH, P0):
        assert bench.rule.objection(domain, is_forced=is_forced) == "its domain is in use"


@pytest.mark.parametrize("disk", [P0, None])
@pytest.mark.parametrize(
    ("stopped", "objection", "forced_objection"),
    [
        ((P0,), "", ""),
        ((P0, P1), "2 other domains hold the state, and 3 are needed", ""),
        (
            (P0, P1, A1),
            "1 other domains hold the state, and 3 are needed",
            "only 1 domains hold the state, and the cell cannot answer",
        ),
    ],
)
def test_a_deletion_needs_spare_copies_and_a_forced_one_the_threshold(
    disk: DomainId | None, stopped: tuple[DomainId, ...], objection: str, forced_objection: str
) -> None:
    rule = Bench(*stopped).rule
    assert (rule.objection(disk), rule.objection(disk, is_forced=True)) == (objection, forced_objection)


@pytest.mark.parametrize("why", ["behind", "restart pending", "restarting"])
def test_not_even_an_operator_deletes_a_disk_while_the_copies_are_uncertain(why: str) -> None:
    bench = Bench(P0)
    bench.is_current = why != "behind"
    bench.cell.revival.wanted_at = int(why == "restart pending")
    bench.cell.restarting = Restarting(1, [A0]) if why == "restarting" else None
    assert bench.rule.objection(P0, is_forced=True) == UNKNOWN


def test_the_disk_of_a_domain_that_a_restart_may_boot_is_deleted_only_by_force() -> None:
    bench = Bench(P0)
    bench.cell.revival.ended[P0] = End(1)
    assert bench.rule.objection(P0) == "its domain may be booted again"
    assert bench.rule.objection(P0, is_forced=True) == ""


@pytest.mark.parametrize(("is_filled", "objection"), [(False, ""), (True, UNKNOWN)])
def test_a_disk_that_never_held_the_state_can_always_be_deleted(is_filled: bool, objection: str) -> None:
    bench = Bench()
    bench.is_current = False
    feed = Feed(FRESH, Role.STARTING, FEED, 10)
    feed.is_filled = is_filled
    bench.rule.on_destroyed(feed)
    assert (bench.rule.objection(FRESH), bench.rule.destroyed_count) == (objection, 1)
    bench.rule.on_deleted(FRESH)
    assert bench.rule.objection(FRESH) == UNKNOWN
