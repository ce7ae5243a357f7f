"""Clean disks under the simulator's faults, and a planted mistake in rule D7."""

from dataclasses import replace

import pytest

from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.clean_disk_records import CleanDiskSettings
from replica_manager.protocol.roles import Role
from tests.simulation.cell.misbehaviour import WrongReply
from tests.simulation.cell.options import draw_options, quiet, with_clean_disks
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run, run_options
from tests.tiers import long

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [49, *map(long, range(30, 49))])
def test_every_rule_holds_with_clean_disks(seed: int) -> None:
    run_options(seed, with_clean_disks(seed, draw_options(seed)))


def test_disks_are_rebuilt_although_an_extra_active_domain_is_a_twin() -> None:
    options = draw_options(4_000_000_311)
    assert options.extra_active
    run_options(4_000_000_311, options)


def run_with_active_twins() -> Run:
    """Both clones of a damaged disk are active, beside a slow domain of the other server."""
    options = replace(quiet(1), is_upgraded=True, clean_disks=CleanDiskSettings(1), requests_per_client=0)
    run = Run(1, options)
    world, server = run.world, run.servers[0]

    def recover() -> None:
        count = run.history.events["recovery_complete"]
        server.core.order_recovery(LIGHTWEIGHT, 0)
        server.touch()
        assert world.run_until(world.now_us + 30_000_000, lambda: run.history.events["recovery_complete"] == count + 2)

    assert world.run_until(30_000_000, lambda: run.history.events["clean_disk_built"] == 4)
    server.clean_disks.contents[server.core.clean_disks.disks[0].origin].defect = WrongReply
    recover()
    recover()
    # The next clone has the origin of the active domain, which stays while the other domain is being resumed.
    server.hosted.on_boot = lambda _domain: setattr(server.core.parts.recovery, "_maybe_retire_old", lambda *_: None)
    server.core.order_recovery(LIGHTWEIGHT, 0)
    server.touch()
    is_passive = lambda: any(one.domain == "s0.g5" for one in server.core.cell.domains_in(Role.PASSIVE))  # noqa: E731
    assert world.run_until(world.now_us + 8_000_000, is_passive) or is_passive()
    server.core.order_activation("s0.g5")
    server.slow_down("s0.g4", 200)
    for name in run.servers[1].domains:
        run.servers[1].slow_down(name, 200)
    server.core.parts.faults._settings = replace(server.core.parts.faults._settings, extra_active=2)
    server.touch()
    world.run_until(world.now_us + 20_000, lambda: False)
    assert {"s0.g3", "s0.g5"} <= {one.domain for one in server.core.cell.domains_in(Role.ACTIVE)}
    run.clients[0].send_one_more()
    world.run_until(world.now_us + 5_000_000, lambda: False)
    return run


def test_two_clones_of_a_damaged_disk_do_not_confirm_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    run = run_with_active_twins()
    run.check_safety()
    assert run.clients[0].is_done
    monkeypatch.setattr(DomainTable, "source_of", lambda _table, domain: (0, domain))
    with pytest.raises(RuleBroken):
        run_with_active_twins().check_safety()
