"""The schedule of scrubs and recoveries. `tests/operations/test_scrubs.py` runs it."""

import asyncio
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.server.control.scrubs import LOOK_S, Scrubs, Timetable
from replica_manager.server.domains.service_watch import ServiceWatch
from replica_manager.server.lifecycle import Lifecycle
from tests.operations.live_cell import LiveCell
from tests.replica_manager.core.lockstep_cell import LockstepCell


def test_the_servers_take_turns_and_an_unfinished_scrub_is_repeated_early_but_not_at_once() -> None:
    assert [Timetable(1000).due_s(800, turn) for turn in (0.5, 1)] == [1400, 1800]
    assert Timetable(1000, scrub_s=1450).due_s(800, 0.5) == 2250
    assert Timetable(1000, began_s=2250, scrub_s=1450).due_s(800, 0.5) == 2350


def test_a_clock_that_was_far_ahead_postpones_nothing() -> None:
    assert Timetable(1000, scrub_s=9e9, recovery_s=9e9).not_after(2000) == Timetable(1000, None, 2000, 2000)


@pytest.mark.parametrize("service", ["key-value", "wordpress", "postgresql"])
@pytest.mark.parametrize("mode", ["spare", "rebft"])
def test_a_new_cell_recovers_daily(tmp_path: Path, service: str, mode: str) -> None:
    create_cell(tmp_path, service, "lxc", (), mode=mode)
    assert load(tmp_path / "spare.toml").recovery.interval_s == 86_400


@pytest.mark.parametrize("mode", ["crash", "appbft"])
def test_a_mode_without_recoveries_schedules_none(tmp_path: Path, mode: str) -> None:
    (file,) = create_cell(tmp_path, "key-value", "lxc", (), mode=mode)
    assert load(file).recovery.interval_s == 0


def test_a_scrub_waits_until_a_new_cell_has_booted(tmp_path: Path) -> None:
    config = LiveCell(tmp_path).config

    def ignore(*_arguments: object, **_data: object) -> None:
        pass

    async def run() -> str:
        lifecycle = Lifecycle(ignore, 0)

        class Observed(Scrubs):
            async def _scrub(self) -> None:
                lifecycle.stop("during the boot" if lifecycle.booting else "after the boot")

        async def boot() -> None:
            await asyncio.sleep(1.5 * LOOK_S)  # The loop runs timers in order, so this outlasts the first look.
            lifecycle.booting = None

        scrubs = Observed(config, 0, LockstepCell().cores[0].scrub, None, ServiceWatch(ignore, None), ignore, ignore)
        await scrubs.handlers()["scrub"]({})
        scrubs.begin(lifecycle)
        lifecycle.booting = asyncio.create_task(boot())
        return await lifecycle.wait()

    assert asyncio.run(run()) == "after the boot"
