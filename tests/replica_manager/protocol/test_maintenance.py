"""No sequence of announcements keeps a member in maintenance for long."""

import random

import pytest

from agreement.identifiers import MemberId
from replica_manager.protocol.maintenance import REST_FACTOR, Windows

S0, S1 = MemberId.server(0), MemberId.server(1)
LIMIT_MS = 60_000


def test_a_window_ends_in_time_however_often_it_is_announced() -> None:
    windows = Windows(LIMIT_MS)
    assert [windows.open(S1, now_ms) for now_ms in (0, 30_000, 59_000)] == [True, False, False]
    assert windows.open(S0, 30_000)
    assert (windows.close_overdue(LIMIT_MS - 1), windows.close_overdue(LIMIT_MS)) == ([], [S1])
    assert windows.members == {S0}
    assert not windows.close(S1, LIMIT_MS)


@pytest.mark.parametrize(("rest_ms", "granted_ms"), [(0, 20_000), (40_000, 30_000), (10**7, LIMIT_MS)])
def test_used_time_comes_back_slowly(rest_ms: int, granted_ms: int) -> None:
    windows = Windows(LIMIT_MS)
    windows.open(S1, 0)
    assert windows.close(S1, 40_000)
    windows.open(S1, began_ms := 40_000 + rest_ms)
    assert windows.close_overdue(began_ms + granted_ms - 1) == []
    assert windows.close_overdue(began_ms + granted_ms) == [S1]


@pytest.mark.parametrize("seed", range(20))
def test_a_liar_is_in_maintenance_for_a_bounded_share_of_the_time(seed: int) -> None:
    draw, windows, hidden_ms = random.Random(seed), Windows(LIMIT_MS), 0
    opening, closing = draw.choice((0.01, 0.5, 1)), draw.choice((0, 0.01, 0.5))
    for now_ms in range(0, 50 * LIMIT_MS, 1000):
        if draw.random() < closing:
            windows.close(S1, now_ms)
        if draw.random() < opening:
            windows.open(S1, now_ms)
        windows.close_overdue(now_ms)
        hidden_ms += 1000 * len(windows.members)
        assert hidden_ms <= LIMIT_MS + 1000 + now_ms / (1 + REST_FACTOR)
    assert hidden_ms
