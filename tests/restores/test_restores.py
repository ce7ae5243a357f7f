"""Fixed seeds and directed sequences on real cells."""

import re
from itertools import product

import pytest

from replica_manager.state.backups import restic
from tests.restores.checker import MODES, check
from tests.restores.mishaps import LONE_MISHAPS, MISHAPS, REPLACED_HISTORIES
from tests.restores.repository import STEPS
from tests.tiers import release, sample

pytestmark = pytest.mark.slow
STRICT_SEED = 2
"""It draws strict determinism, with which a restart executes requests again."""
EACH_STEP_ONCE = [("pbft", 0), ("rebft", 1), ("spare", 2), ("spare", 3)]
"""Part 2 has the step `wrong_clock`, which changes the clocks only in the mode `spare`."""


@pytest.mark.parametrize("name", sample(MISHAPS, keep=["standby_emptied"]))
def test_a_mishap_breaks_no_rule(name: str) -> None:
    mode, steps = MISHAPS[name]
    counts = check(0, mode, steps.split("; "))
    assert counts["writes acknowledged"]
    assert counts["standby create: done"] >= len(re.findall("standby create[^@;]*;", steps))


@pytest.mark.long
@pytest.mark.parametrize("name", LONE_MISHAPS)
def test_a_mishap_of_a_single_cell_breaks_no_rule(name: str) -> None:
    mode, steps = LONE_MISHAPS[name]
    assert check(STRICT_SEED, mode, steps.split("; "))["writes acknowledged"]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_killed_upgrade_or_first_restore_is_finished_by_the_same_command(mode: str) -> None:
    points = (3, 6, 9, 12, 15, 20, 25, 30, 40)
    steps = ["a: deploy", "a: write", "a: state export FILE --overwrite --no-load"]
    for point in points:
        steps += [f"a: service upgrade @{point}", "a: write", *["a: crash", "a: deploy"] * (point % 2), "a: write"]
        steps += ["a: service upgrade", "a: write"]
    counts = check(0, mode, [*steps, "b: restore FILE @12", "b: restore FILE", "b: write", "b: deploy --fresh"])
    assert counts["service upgrade: interrupted"] >= 7
    assert counts["service upgrade: interrupted"] + counts["service upgrade: done"] == 2 * len(points)
    assert counts["service upgrade: done"] >= len(points)
    assert (counts["restore: interrupted"], counts["restore: done"], counts["deploy: refused"]) == (1, 1, 0)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_killed_start_is_finished_or_refused_by_the_next(mode: str) -> None:
    """A start that is killed right after it has begun a process has no record of it, so the next one may fail."""
    steps = ["a: deploy", "a: write"]
    for point in (2, 4, 6, 8, 10, 12):
        steps += ["a: deploy --stop", f"a: deploy @{point}", "a: deploy", "a: write"]
    counts = check(0, mode, steps)
    assert counts["deploy: refused"] <= 3
    assert counts["writes acknowledged"] >= 4


@pytest.mark.long
def test_a_failed_restore_leaves_an_unfinished_upgrade_as_it_was() -> None:
    steps = ["a: deploy", "a: write", "a: state export FILE --overwrite --no-load", "a: service upgrade @14"]
    steps += ["a: deploy", "a: restore FILE --fresh @16", "a: deploy", "a: service upgrade --cancel", "a: write"]
    counts = check(0, "spare", steps)
    assert (counts["restore: interrupted"], counts["service upgrade: done"]) == (1, 1)


@pytest.mark.long
def test_an_upgrade_refuses_the_cell_of_a_killed_restore() -> None:
    steps = ["a: deploy", "a: write", "a: state export FILE --overwrite --no-load", "a: write"]
    counts = check(0, "spare", [*steps, "a: restore FILE --fresh @18", "a: service upgrade", "a: deploy", "a: write"])
    assert (counts["restore: interrupted"], counts["service upgrade: refused"], counts["deploy: done"]) == (1, 1, 2)


@pytest.mark.long
@pytest.mark.parametrize("name", REPLACED_HISTORIES)
def test_no_clone_has_the_state_of_another_history(name: str) -> None:
    seed, steps = REPLACED_HISTORIES[name]
    assert check(seed, "spare", steps.split("; "), has_clean_disks=True)["clones"]


@pytest.mark.long
def test_a_restore_is_exact_after_files_were_put_back() -> None:
    check(1, "spare", ["put_back"])


@pytest.mark.long
@pytest.mark.parametrize(("mode", "part"), sample(product(MODES, range(4)), keep=EACH_STEP_ONCE, rest=release))
def test_a_restore_is_exact_or_refused_after_every_kind_of_step(mode: str, part: int, monkeypatch) -> None:
    if "lock" in STEPS[part::4]:  # no wait would outlast that lock
        monkeypatch.setattr(restic, "LOCK_DELAYS_S", (0.5, 1.0))
    check(part, mode, STEPS[part::4])
