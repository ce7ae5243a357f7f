"""Which points a profile has, and in which order."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest

from benchmarks.evaluation.matrix import LoadWork, Point, SystemKey, plan, reference_key
from benchmarks.evaluation.profile import FULL, MODES, PROFILES, QUICK, Load, Profile, adjusted
from benchmarks.harness.statistics import balanced_orders, interleaved

MINUTE_S = 60.0


def load_works(profile: Profile) -> list[LoadWork]:
    points = (point for stage in plan(profile) for point in stage.points)
    return [point.work for point in points if isinstance(point.work, LoadWork)]


def every_point(profile: Profile) -> list[Point]:
    return [point for stage in plan(profile) for point in stage.points]


@pytest.mark.parametrize("profile", PROFILES.values(), ids=lambda profile: profile.name)
def test_every_point_has_a_key_of_its_own_and_takes_at_most_ten_minutes(profile: Profile) -> None:
    points = every_point(profile)
    assert max(Counter(point.key for point in points).values()) == 1
    assert all(0 < point.expected_s <= 10 * MINUTE_S for point in points)


@pytest.mark.parametrize(("profile", "limit_s"), [(QUICK, 20 * MINUTE_S), (FULL, 8 * 60 * MINUTE_S)])
def test_a_profile_fits_into_its_time_with_a_margin_for_starts(profile: Profile, limit_s: float) -> None:
    assert sum(point.expected_s for point in every_point(profile)) < 0.95 * limit_s


def test_keys_are_the_same_in_every_process_and_say_what_was_measured() -> None:
    """The journal knows points by them."""
    keys = [point.key for point in every_point(QUICK)]
    assert "spare-rubis-tiny-f1-u100/40-think-0.1/round-6" in keys
    assert "alone-rubis-tiny-f0/16-saturated/round-0" in keys
    assert "scaling/appbft-key-value-f3/16-saturated/round-0" in keys


@pytest.mark.parametrize("count", range(1, 10))
def test_each_follows_each_other_one_equally_often_and_is_first_equally_often(count: int) -> None:
    orders = balanced_orders(count)
    assert all(sorted(order) == list(range(count)) for order in orders)
    followers = Counter(pair for order in orders for pair in pairwise(order))
    assert len(followers) == count * (count - 1)
    assert len(set(followers.values())) <= 1
    assert set(Counter(order[0] for order in orders).values()) == {len(orders) // count}


@pytest.mark.parametrize("profile", PROFILES.values(), ids=lambda profile: profile.name)
def test_no_system_is_always_measured_behind_the_same_one(profile: Profile) -> None:
    """A system pays for the unflushed writes of the previous one, also across comparisons."""
    profile = replace(profile, batches=(100,))
    modes = [work.system.mode for work in load_works(replace(profile, parts=("load",), timeline_s=0))]
    for mode in MODES:
        before = Counter(former for former, later in pairwise(modes) if later == mode != former)
        assert len(before) == len(MODES) - 1
        assert max(before.values()) <= 0.5 * before.total()


def test_systems_take_turns_and_every_one_is_first_equally_often() -> None:
    systems = [SystemKey("spare", "rubis", "tiny", 1, batch) for batch in (1, 2, 3)]
    loads = (Load(1, 0.1), Load(2, 0.0))
    order = list(interleaved(systems, loads, 6))
    assert len(order) == len(set(order)) == 3 * 2 * 6
    for begin in range(0, len(order), 3):
        turn = order[begin : begin + 3]
        assert len({(number, load) for number, load, _ in turn}) == 1
        assert {system for _, _, system in turn} == set(systems)
    firsts = Counter(order[begin][2] for begin in range(0, len(order), 3))
    assert set(firsts.values()) == {4}
    assert [number for number, _, _ in order] == sorted(number for number, _, _ in order)


def test_modes_without_passive_domains_do_not_differ_by_batch_and_the_service_alone_not_by_faults() -> None:
    profile = replace(QUICK, parts=("load",), batches=(100, 500), faults=(1, 2), timeline_s=0)
    systems = [stage.systems for stage in plan(profile)]
    assert [system.key for system in systems[0]] == [
        "alone-rubis-tiny-f0", "crash-rubis-tiny-f1", "appbft-rubis-tiny-f1",
        "spare-rubis-tiny-f1-u100", "spare-rubis-tiny-f1-u500",
    ]  # fmt: skip
    assert "appbft-rubis-tiny-f2" in {system.key for system in systems[1]}


def test_finished_points_and_the_systems_that_only_they_need_are_left_out() -> None:
    stage = plan(QUICK)[0]
    left = stage.without([point.key for point in stage.points[:-1]])
    assert [point.key for point in left.points] == ["spare-rubis-tiny-f1-u100/16-saturated/timeline"]
    assert [system.mode for system in left.systems] == ["spare"]
    nothing = stage.without([point.key for point in stage.points])
    assert (nothing.systems, nothing.points) == ((), ())


def test_a_comparison_that_was_interrupted_is_measured_again_as_a_whole() -> None:
    """Its systems are compared with each other: they need the same machine."""
    stage = plan(QUICK)[0]
    size = len(stage.systems)
    for done in range(size + 1, 2 * size):
        left = stage.without([point.key for point in stage.points[:done]])
        assert left == replace(stage, points=stage.points[size:])


def test_the_key_value_service_has_no_think_time_and_no_database() -> None:
    profile = replace(QUICK, service="key-value")
    assert all(work.load.is_saturating for work in load_works(profile))
    writing = load_works(replace(profile, parts=("load",)))
    assert all(work.update_bytes for work in writing), "or passive domains would never be refreshed"
    assert reference_key(profile, "spare").data_set == ""


def test_virtual_machines_have_the_data_set_of_their_images_and_are_not_compared_with_a_process() -> None:
    profile = adjusted(FULL, driver="libvirt")
    assert {work.system.data_set for work in load_works(profile) if work.system.service == "rubis"} == {"tiny"}
    assert "alone" not in {work.system.mode for work in load_works(profile)}


def test_without_any_system_there_is_nothing_to_measure() -> None:
    profile = replace(adjusted(QUICK, driver="libvirt", modes=("alone",)), parts=("load", "scaling"))
    assert every_point(profile) == []


def test_one_session_of_spare_is_recorded_over_time() -> None:
    (timeline,) = [work for work in load_works(QUICK) if work.is_timeline]
    assert timeline.system == reference_key(QUICK, "spare")
    without = replace(QUICK, modes=("alone", "crash"))
    assert not any(work.is_timeline for work in load_works(without))


def test_an_operator_changes_what_they_name_and_nothing_else() -> None:
    profile = adjusted(QUICK, clients=(5, 5, 9), rounds=2, modes=("spare", "spare"), session_s=None, batches=())
    assert profile.loads == (Load(5, 0.1), Load(9, 0.1), Load(16, 0.0))
    assert profile == replace(QUICK, loads=profile.loads, rounds=2, modes=("spare",))
    assert adjusted(QUICK, saturating_clients=3).loads[-1] == Load(3, 0.0)
    assert adjusted(QUICK) == QUICK


def test_a_cell_with_a_larger_data_set_is_recovered_after_its_load() -> None:
    last = plan(replace(QUICK, data_sets=("large",)))[0].points[-1]
    assert last.key == "idle-recovery/spare-rubis-large-f1-u100"
    assert not any(point.key.startswith("idle-recovery/") for point in every_point(QUICK))
