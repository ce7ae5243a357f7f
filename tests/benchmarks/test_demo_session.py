"""How `spare demo` adapts its session to the machine."""

from pathlib import Path

import pytest

from benchmarks.demo.load import sized_clients
from benchmarks.demo.run import DemoSettings, needs_longer_session


@pytest.mark.parametrize(
    ("session_s", "writes", "refreshes", "failed", "is_repeated"),
    [
        (240, 100, 3, 0, False),
        (240, 99, 3, 0, True),
        (240, 100, 2, 0, True),
        (240, 99, 3, 1, False),  # a repetition would hide the failure
        (240, 0, 0, 0, False),  # no progress
        (30, 5, 0, 0, False),  # a short session has no such checks
        (960, 99, 3, 0, False),
    ],
)
def test_only_a_full_session_with_too_few_writes_is_repeated(session_s, writes, refreshes, failed, is_repeated):
    settings = DemoSettings(Path("demo"), Path("images"), session_s=session_s)
    figures = {"modifying_requests": writes, "refreshes": {"s0": 9, "s1": refreshes}, "failed_requests": failed}
    assert needs_longer_session(settings, figures) is is_repeated


@pytest.mark.parametrize(
    ("capacity_rps", "think_time_scale", "clients"),
    [(14, 0.2, 7), (14, 1, 35), (500, 0.2, 50), (500, 0, 1), (0, 0.2, 1)],
)
def test_the_number_of_users_follows_the_speed_of_the_cell(capacity_rps, think_time_scale, clients):
    settings = DemoSettings(Path("demo"), Path("images"), clients=50, think_time_scale=think_time_scale)
    assert sized_clients(settings, capacity_rps) == clients
