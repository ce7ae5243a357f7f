"""Contradictory settings are refused at the start, and not later when the cell has a fault."""

from collections.abc import Callable
from itertools import pairwise

import pytest

from agreement.paxos.settings import AgreementSettings


@pytest.mark.parametrize(
    ("make", "sentence"),
    [
        (lambda: AgreementSettings(crash_timeout_ms=1_999), "crash_timeout_ms is 1999"),
        (lambda: AgreementSettings(heartbeat_ms=301), "heartbeat_ms"),
        (lambda: AgreementSettings(witness_timeout_ms=600), "witness_timeout_ms"),
        (lambda: AgreementSettings(entry_bytes_max=2**20), "1 MiB"),
        (lambda: AgreementSettings(slots_in_flight_max=0), "slots_in_flight_max"),
        (lambda: AgreementSettings(election_timeout_ceiling_ms=1_000), "election_timeout_ceiling_ms"),
    ],
)
def test_a_contradiction_is_refused(make: Callable[[], AgreementSettings], sentence: str) -> None:
    """The error message names the setting."""
    with pytest.raises(ValueError, match=sentence):
        make()


@pytest.mark.parametrize(
    "make",
    [
        lambda: AgreementSettings(crash_timeout_ms=2_000),
        lambda: AgreementSettings(heartbeat_ms=300, witness_timeout_ms=599),
        lambda: AgreementSettings(election_timeout_max_ms=600, election_timeout_ceiling_ms=600),
        lambda: AgreementSettings(entry_bytes_max=1_024_000, batch_bytes_max=1_024_000, part_bytes_max=1_024_000),
        lambda: AgreementSettings(slots_in_flight_max=1),
    ],
)
def test_the_bound_that_an_error_names_is_itself_allowed(make: Callable[[], AgreementSettings]) -> None:
    """An operator who follows the message gets a cell that starts."""
    assert make() != AgreementSettings()


@pytest.mark.parametrize(
    "names",
    [
        pytest.param("heartbeat_ms resend_ms witness_timeout_ms crash_timeout_ms", id="resend, substitute, remove"),
        pytest.param("witness_timeout_ms startup_grace_ms", id="a starting server gets more time"),
        pytest.param("slots_in_flight_max votes_ahead_max", id="a follower votes for all slots in flight"),
        pytest.param("slots_in_flight_max batch_entries_max own_entries_max", id="one origin can fill a batch"),
        pytest.param("batch_entries_max join_lag_entries_max", id="a joining server may lag by a batch"),
        pytest.param("batch_entries_max batch_bytes_max part_bytes_max", id="a part holds a full batch"),
        pytest.param("batch_bytes_max entry_bytes_max own_bytes_max", id="the largest entry can be queued"),
        pytest.param("entry_bytes_max history_bytes_kept history_bytes_max", id="the largest entry is kept"),
        pytest.param("history_bytes_max snapshot_bytes_max", id="a snapshot may be larger than the log it replaces"),
    ],
)
def test_each_default_leaves_room_for_those_that_it_builds_on(names: str) -> None:
    """Other values are valid, but with these relations no default defeats another."""
    values = [getattr(AgreementSettings(), name) for name in names.split()]
    assert all(smaller < larger for smaller, larger in pairwise(values))
