"""Cells with several images, one of which is defective. Source: docs/internals/rules.md, S11, S12 and S13."""

from dataclasses import replace

import pytest

from replica_manager.core.cell.transitions import recovery
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.core.transfer.image_wait import ImageWait
from replica_manager.core.voting.image_rule import ImageVote
from replica_manager.protocol.image_sets import DIVERSITY_SINCE
from tests.simulation.cell.canary import in_part
from tests.simulation.cell.diversity import run_diverse, with_layout
from tests.simulation.cell.images import DEFECTIVE_IMAGE, DEFECTS, check_images
from tests.simulation.cell.options import Options, ReadOptions, quiet
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run, run_options
from tests.simulation.seeds import tiered

pytestmark = pytest.mark.slow


def busy(layout: str, defect: str = "") -> Options:
    return with_layout(replace(quiet(1), recoveries=1, exports=1), layout, defect)


@pytest.mark.parametrize("defect", DEFECTS)
def test_three_images_mask_a_defect(defect: str) -> None:
    result = run_options(1, busy("xb cx", defect))
    assert result["faulty"]
    assert "images_differ" not in result["events"]


@pytest.mark.parametrize("defect", DEFECTS)
def test_two_images_raise_an_alarm_and_need_an_operator_only_if_their_states_differ(defect: str) -> None:
    events = run_options(1, busy("xx bb", defect))["events"]
    assert "images_differ" in events
    assert ("image rejected" in events) == (defect != "reply")


def test_a_server_with_two_active_domains_reads_from_the_image_that_the_other_lacks() -> None:
    options = replace(quiet(1), requests_per_client=5, extra_active=1, reads=ReadOptions(keys=2))
    assert "read answered" in run_options(1, with_layout(options, "xb xb"))["events"]


def test_active_domains_on_one_image_answer_no_read_alone() -> None:
    events = run_options(1, replace(busy("xb xb", "reply"), reads=ReadOptions(keys=2)))["events"]
    assert {"read answered", "images_differ"} <= events.keys()


def test_a_defect_that_has_passed_its_proof_on_one_server_halts_the_roll_out() -> None:
    run = Run(1, with_layout(replace(quiet(1), requests_per_client=1, proving_votes=1), "bb bb", "reply"))
    server, client = run.servers[0], run.clients[0]
    run.world.run_until(1_000_000, lambda: False)
    server.core.order_roll_out({0: DEFECTIVE_IMAGE, 1: DEFECTIVE_IMAGE}, 1)
    server.touch()

    def has_reached_both_domains() -> bool:
        cell = server.core.cell
        return [one.image for one in cell.domains_of(0) if cell.is_present(one.domain)] == [DEFECTIVE_IMAGE] * 2

    for _ in range(40):
        client.read_once_more()
        if run.world.run_until(run.world.now_us + 500_000, has_reached_both_domains):
            break
    run.clients[1].send(b"set k1 rare")
    run.go()
    assert run.history.events["images_differ"]
    assert server.core.cell.roll_outs.ended[-1].outcome == "rolled back"


@pytest.mark.long
@pytest.mark.parametrize("defect", DEFECTS)
def test_a_cell_in_which_one_image_decides_is_found(defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ImageVote, "spans_images", lambda *_: True)
    with pytest.raises(RuleBroken, match=r"^(linearizable|only what is right|no conviction|state|export)"):
        run_options(1, busy("xx bb", defect))


@pytest.mark.parametrize("waits", [True, False])
def test_the_first_checkpoint_waits_until_the_images_are_known(waits: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not waits:
        monkeypatch.setattr(ImageWait, "pass_on", lambda _, proposals: proposals)
    run = Run(1, with_layout(replace(quiet(1), power_us_max=2000), "xx xb", "snapshot"))
    server, events = run.servers[0], run.history.events
    assert run.world.run_until(1_000_000, lambda: server.core.cell.version >= DIVERSITY_SINCE)
    server.core.order_checkpoint(1)
    server.touch()
    assert run.world.run_until(3_000_000, lambda: bool(events["replicas_split"] or events["replica_damaged"]))
    assert (bool(events["replicas_split"]), bool(events["replica_damaged"])) == (waits, not waits)


class BootsTheFirstImage(FreshNeed):
    """Forgets a server's second image."""

    @property
    def image(self) -> str:
        return "".join(self._images[:1])


@pytest.mark.parametrize("is_planted", [False, True])
def test_two_recoveries_renew_the_domains_on_both_images(is_planted: bool) -> None:
    plant = in_part("need", BootsTheFirstImage) if is_planted else None
    run = Run(1, replace(busy("xb cx"), recovery_updates=10), plant)
    cell = run.servers[0].core.cell
    assert run.world.run_until(20_000_000, lambda: cell.recoveries.begun_count > 2)
    check_images(run.live, run.history)
    assert any(map(cell.is_present, ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))) == is_planted


def test_a_recovery_that_loses_an_image_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "is_last_on_its_image", lambda *_: False)
    run = Run(1, replace(busy("xb cx"), recovery_updates=10), in_part("need", BootsTheFirstImage))
    assert run.world.run_until(20_000_000, lambda: run.servers[0].core.cell.recoveries.begun_count > 2)
    with pytest.raises(RuleBroken, match=r"^diversity is kept"):
        check_images(run.live, run.history)


@pytest.mark.parametrize("seed", tiered(test=2, long=20, release=150))
def test_a_seed_keeps_every_rule(seed: int) -> None:
    run_diverse(seed)
