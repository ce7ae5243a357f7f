"""How long a kept server may work in one run. Source: docs/internals/rules/kept-servers.md, J4."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from exec_wrapper.adapters.daemons import steps
from exec_wrapper.adapters.daemons.kept import Ending
from exec_wrapper.adapters.errors import RequestTimeout


@pytest.mark.parametrize(("timer_s", "is_crash"), [(5, False), (31, True)])
def test_the_timers_of_a_long_gap_share_no_timeout(monkeypatch, timer_s: int, is_crash: bool) -> None:
    def run(_leap_us: int, last_us: int, _stops: bool, check, _await_server) -> Ending:
        while server.running_time_us < last_us:
            server.running_time_us += 10_000_000
            for _ in range(timer_s + 1):
                check()
                real.now_s += 1
            check()
        server.time_us = last_us
        return Ending(has_exited=False, is_cut=False, due_us=0)

    real = SimpleNamespace(now_s=0, monotonic=lambda: real.now_s, sleep=lambda _: None)
    server = SimpleNamespace(time_us=0, running_time_us=0, calls=[], run=run)
    monkeypatch.setattr(steps, "time", real)
    walk = steps.Steps(server, SimpleNamespace(check=lambda: None))
    walk.allow(30_000)
    with pytest.raises(RequestTimeout) if is_crash else nullcontext():
        walk.catch_up(0, 120_000_000)


def test_a_server_that_moves_its_own_clock_still_times_out(monkeypatch) -> None:
    def step(check) -> None:
        for _ in range(100):
            server.running_time_us += 10_000_000
            real.now_s += 1
            check()

    real = SimpleNamespace(now_s=0, monotonic=lambda: real.now_s)
    server = SimpleNamespace(time_us=0, running_time_us=0, step=step)
    monkeypatch.setattr(steps, "time", real)
    work = steps.Steps(server, SimpleNamespace(check=lambda: None))
    work.allow(30_000)
    with pytest.raises(RequestTimeout):
        work.work()
