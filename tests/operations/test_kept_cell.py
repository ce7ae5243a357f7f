"""A cell that heals itself: a manager is killed under load, and nobody has to do anything."""

import asyncio
import datetime
import os
import signal
from collections.abc import Callable, Iterator

import pytest

from agreement.identifiers import MemberId
from replica_manager.admin.pki import keys
from replica_manager.config.key_files import revoked_keys
from replica_manager.deploy.machine.cleanup import find_marked
from replica_manager.records.processes import find_supervisor
from replica_manager.system.processes import is_alive
from tests.operations.live_cell import LiveCell, Writers, live_cell
from tests.tiers import long

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared_cell() -> Iterator[LiveCell]:
    with live_cell() as cell:
        cell.ok("cell", "up")
        yield cell


@pytest.fixture
def cell(shared_cell: LiveCell) -> LiveCell:
    """A whole cell with its supervisor."""
    shared_cell.wait("full redundancy", shared_cell.is_whole)
    return shared_cell


@pytest.mark.parametrize("victim", [0, long(1)])
def test_a_manager_killed_under_load_rejoins_and_no_acknowledged_write_is_lost(cell: LiveCell, victim: int) -> None:
    """`kill -9`; the keeper starts it again, it rejoins with two domains; full redundancy, no operator."""
    writers, earlier = Writers(cell), len(cell.events("member_started"))

    async def scenario() -> None:
        writing = asyncio.create_task(writers.write())
        await writers.wait_for_more(50)
        before = cell.record(f"server {victim}").identity
        cell.kill(f"server {victim}")
        await asyncio.to_thread(
            cell.wait, "a new process", lambda: cell.record(f"server {victim}").identity not in (before, None)
        )
        await asyncio.to_thread(cell.wait_whole)
        await writers.wait_for_more()
        writers.stop()
        await writing
        assert await writers.missing() == []

    asyncio.run(scenario())
    status = cell.spare_status()
    assert status["state"] == "serving"
    assert sum(row["role"] == "active" for row in status["domains"]) == 2
    assert sum(row["role"] == "passive" for row in status["domains"]) == 2
    starts = cell.events("member_started")[earlier:]
    assert [event["data"]["member"] for event in starts] == [f"server {victim}"], cell.events()[-400:]
    lives = [event["server"] for event in cell.events("manager_started")]
    assert lives.count(victim) > 1, "what led to its end is still told"


@pytest.mark.long
def test_up_over_a_part_of_a_cell_has_a_new_keeper_start_the_rest(cell: LiveCell) -> None:
    """The machine killed a server and the keeper: one command, and nothing that serves is ended."""
    keeper = find_supervisor(cell.paths)
    assert keeper is not None
    os.kill(keeper.pid, signal.SIGKILL)
    cell.kill("server 0", "witness 0")
    cell.wait("their end", lambda: not any(cell.record(name).is_alive for name in ("server 0", "witness 0")))
    serving = cell.record("server 1")
    code, _, err = cell.spare("cell", "up")
    assert (code, "is running without server 0, witness 0" in err) == (3, True)
    cell.wait_whole()
    assert cell.record("server 1") == serving
    assert cell.put_and_get().endswith(b"1")


@pytest.mark.long
def test_a_server_whose_certificate_has_run_out_comes_back(cell: LiveCell) -> None:
    """The cell served on for months without a keeper; `cell up` over it has a new one renew what is due."""
    keeper = find_supervisor(cell.paths)
    assert keeper is not None
    os.kill(keeper.pid, signal.SIGKILL)
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=91)
    for server in (0, 1):
        keys.issue(cell.paths.keys, cell.config.cell.name, MemberId.server(server), now=then, always=True)
    status = cell.spare_status()
    assert status["state"] == "serving"
    assert sum(".crt expired" in line for line in status["trouble"]) == 2
    cell.kill("server 1")
    cell.wait("its end", lambda: not cell.record("server 1").is_alive)
    assert cell.spare("cell", "up")[0] == 3
    cell.wait_whole()
    assert cell.spare_status()["trouble"] == []
    assert cell.put_and_get().endswith(b"1")


@pytest.mark.long
def test_down_ends_the_keeper_first_and_nobody_comes_back(make_cell: Callable[..., LiveCell]) -> None:
    """Also after `kill -9` of the keeper; `cell up` over a cell that runs starts a new one."""
    cell = make_cell()
    cell.ok("cell", "up")
    first = find_supervisor(cell.paths)
    assert first is not None
    cell.ok("cell", "up")
    assert find_supervisor(cell.paths) == first
    os.kill(first.pid, signal.SIGKILL)
    cell.wait("the keeper's end", lambda: not is_alive(first))
    cell.ok("cell", "up")
    second = find_supervisor(cell.paths)
    assert second is not None
    assert second != first
    assert f"stop the supervisor (process {second.pid})" in cell.ok("cell", "down", "--dry-run")
    cell.kill("server 0")
    cell.ok("cell", "down")
    assert not is_alive(second)
    assert list(find_marked(cell.paths)) == []
    assert not cell.paths.runtime_dir.exists()


@pytest.mark.long
def test_a_running_cell_outlasts_the_revocation_of_all_former_keys(cell: LiveCell) -> None:
    cell.ok("keys", "issue", "--always")
    assert len(revoked_keys(cell.paths.keys)) == 3
    cell.kill("server 1")
    cell.wait("its end", lambda: not cell.record("server 1").is_alive)
    cell.wait_whole()
    assert cell.put_and_get().endswith(b"1")
    assert cell.spare_status()["trouble"] == []
