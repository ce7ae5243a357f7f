"""When a rehearsal runs the daemons."""

import pytest

from replica_manager.services.rehearsal.daemons import DaemonRuns


@pytest.mark.parametrize("start_s", [0.0, 1234.5, 3524.0])
def test_one_run_is_in_the_first_minute_of_an_hour(start_s: float) -> None:
    times, runs = [start_s], []

    def pass_time(seconds: float) -> float:
        times.append(times[-1] + seconds)
        return times[-1]

    DaemonRuns(lambda: [("daemon:cron", "run.1")], lambda *_: runs.append(times[-1]), pass_time).finish()
    assert any(2 < one % 3600 < 10 for one in runs if one > 3600)
