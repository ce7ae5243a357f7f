"""The condition lasts through restarts of the server, until every domain of that time is replaced."""

from replica_manager.server.domains.service_watch import UnappliedUpdates


def test_the_condition_outlasts_a_restart_and_ends_with_the_last_affected_domain(tmp_path):
    UnappliedUpdates(tmp_path / "mark").note(["s0.g1", "s0.g2"])
    restarted = UnappliedUpdates(tmp_path / "mark")
    restarted.note(["s0.g3"])
    assert restarted.is_open([])
    assert restarted.is_open(["s0.g1", "s0.g4"])
    assert not restarted.is_open(["s0.g4", "s0.g5"])
    assert not UnappliedUpdates(tmp_path / "mark").is_open([])


def test_a_new_cell_that_uses_the_same_names_is_not_affected(tmp_path):
    UnappliedUpdates(tmp_path / "mark").note(["s0.g1"])
    fresh = UnappliedUpdates(tmp_path / "mark")
    fresh.on_fresh_boot("s0.g1")
    assert not fresh.is_open(["s0.g1"])
