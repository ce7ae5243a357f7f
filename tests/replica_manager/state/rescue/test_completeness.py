"""A dump from disks counts as complete only if something shows that."""

import pytest

from replica_manager.state.rescue.completeness import Stop, reason_for_doubt

CLEAN = Stop(is_clean=True, has_machines=False, ignores_syncs=False, is_selective=False, is_tentative=False)


@pytest.mark.parametrize(
    ("changes", "flushes", "reaches_end", "reason"),
    [
        ({}, False, False, ""),
        ({"is_clean": False}, False, False, "not stopped cleanly"),
        ({"is_clean": False}, False, True, ""),
        ({"is_clean": False, "has_machines": True}, True, False, ""),
        ({"has_machines": True}, False, False, "virtual machines"),
        ({"has_machines": True}, False, True, ""),
        ({"ignores_syncs": True}, True, True, "not synced"),
        ({"is_selective": True}, True, False, ""),
        ({"is_selective": True, "is_clean": False}, True, False, "selective"),
        ({"is_tentative": True}, True, True, "tentative"),
    ],
)
def test_the_reason_for_doubt(changes, flushes, reaches_end, reason):
    found = reason_for_doubt(CLEAN._replace(**changes), flushes=flushes, reaches_end_of_logs=reaches_end)
    assert reason in found if reason else not found
