"""The whole cell with passive replicas that are stopped, and boot slowly from what they have synced (M8)."""

from dataclasses import replace

import pytest

from replica_manager.core.execution.feed import Feed
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.simulation.cell.misbehaviour import WrongReply
from tests.simulation.cell.options import draw_options, quiet, with_clean_disks
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run
from tests.simulation.seeds import tiered

pytestmark = pytest.mark.slow

ACTIVE = DomainId("s0.g1")
SLOW_BOOT_MS = 12_000
"""Far above the simulator's limits for a vote, a batch and a snapshot."""


def calm(seed: int, **changes) -> Run:
    options = {"is_upgraded": True, "stopped_boot_ms": SLOW_BOOT_MS, "refresh_updates_max": 40, **changes}
    return Run(seed, replace(quiet(1), **options))


def blamed(run: Run) -> set[DomainId]:
    records = run.servers[0].core.cell.domains.values()
    return {record.domain for record in records if record.suspicion or not record.is_counted}


@pytest.mark.parametrize("seed", tiered(test=2, long=20, release=200))
def test_every_rule_holds_under_every_drawn_fault(seed: int) -> None:
    Run(seed, replace(draw_options(seed), stopped_boot_ms=(300, 3_000)[seed % 2])).go()


@pytest.mark.parametrize("seed", tiered(test=1, long=16, release=100))
def test_every_rule_holds_with_clean_disks_too(seed: int) -> None:
    Run(seed, replace(with_clean_disks(seed, draw_options(seed)), stopped_boot_ms=(300, 3_000)[seed % 2])).go()


@pytest.mark.parametrize("is_best_effort", [False, True])
@pytest.mark.parametrize("seed", tiered(test=1, long=5, release=20))
def test_slow_boots_mask_a_lie_and_get_only_the_liar_blamed(seed: int, is_best_effort: bool) -> None:
    run = calm(seed, is_faulty=True, is_best_effort=is_best_effort)
    run.world.after(500_000, lambda: run.servers[0].misbehave(ACTIVE, WrongReply(run.world.random)))
    run.go()
    assert run.history.events["passive replica stopped"] > 2
    assert blamed(run) == {ACTIVE}
    assert [one for one in run.history.operations if one.failure is not None] == []


@pytest.mark.parametrize("seed", tiered(test=1, long=5, release=20))
def test_a_recovery_and_a_backup_wait_for_slow_boots(seed: int) -> None:
    run = calm(seed, recoveries=1, exports=1, stopped_boot_ms=6_000)
    run.go()
    assert run.servers[0].core.cell.domains[ACTIVE].role is Role.RETIRED
    assert blamed(run) == set()


def test_a_stop_without_a_sync_breaks_a_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Feed, "_owes_last_sync", False)
    with pytest.raises(RuleBroken):
        calm(1, stopped_boot_ms=100, refresh_updates_max=3).go()
