"""A store with a defect cannot apply an acknowledged update.  The cell says so, and the data can still be dumped."""

import random
from pathlib import Path

import pytest

from replica_manager.state.rescue.disks import local_disks
from tests.power_loss.cell import BOOT_S
from tests.tiers import release
from tests.vm.probe_cell import ProbeCell, probe_cell
from tests.vm.vm_cell import run_spare
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.disk, pytest.mark.long]

DUMPED = {"files": "files/var/lib/site/tokens", "mariadb": "mariadb.sql", "postgresql": "postgresql.sql"}


def add(cell: ProbeCell, store: str, *tokens: str) -> None:
    for token in tokens:
        assert cell.fetch(f"/add?store={store}&token={token}", "POST") == (200, "added")


def require_dumped(cell: ProbeCell, directory: Path, tokens: dict[str, list[str]]) -> str:
    done = run_spare(cell, "service", "dump", str(directory))
    for store, name in DUMPED.items():
        text = (directory / name).read_text()
        assert [token for token in ["genuine", *tokens[store]] if text.count(token) != 1] == [], store
    return done.stderr


def await_alarm(cell: ProbeCell, store: str, count: int = 0) -> None:
    events = until(lambda: cell.events("update_not_applied")[count:], "the alarm comes", BOOT_S)
    assert f"the store {'var-lib-site' if store == 'files' else store} " in events[0]["data"]["reason"]
    assert "planted defect" in events[0]["data"]["reason"]

    def is_shown() -> bool:
        status = run_spare(cell, "status", codes=None)
        return status.returncode != 0 and "could not apply" in status.stdout

    until(is_shown, "the status shows the cause", BOOT_S)


@pytest.mark.parametrize("store", ["postgresql", release("mariadb"), release("files")])
def test_a_power_cut_before_anything_has_noticed_the_defect_loses_nothing(directory, catalog, store):
    """No replica has tried the update, no journal may have it, and no snapshot with it loads."""
    tokens = {one: ["earlier", *["unloadable"] * (one == store), "later"] for one in DUMPED}
    with probe_cell(directory, catalog) as cell:
        for one in DUMPED:
            add(cell, one, *tokens[one])
        disks = local_disks(cell.config)
        cell.cut_power(random.Random(0))

        with cell.start_up(directory / "up.log") as starting:
            try:
                await_alarm(cell, store)
            finally:
                starting.terminate()
        cell.cut_power(random.Random(1))

        assert "The same data is on" in require_dumped(cell, cell.file.with_name("dump"), tokens)
        assert set(disks) <= set(local_disks(cell.config))


@pytest.mark.release
@pytest.mark.parametrize("store", DUMPED)
def test_a_cell_that_cannot_load_fresh_replicas_serves_and_is_dumped(directory, catalog, store):
    tokens = {one: ["unloadable"] * (one == store) + ["later"] for one in DUMPED}
    with probe_cell(directory, catalog) as cell:
        active = set(cell.domains("active"))
        add(cell, store, "unloadable")
        assert run_spare(cell, "checkpoint", codes=None).returncode != 0
        await_alarm(cell, store)
        for one in DUMPED:
            add(cell, one, "later")
        require_dumped(cell, cell.file.with_name("running"), tokens)
        assert set(cell.domains("active")) == active

        cell.down(purge=False)
        require_dumped(cell, cell.file.with_name("stopped"), tokens)


def test_a_recovery_replaces_the_journals_that_hold_the_update(directory, catalog):
    with probe_cell(directory, catalog) as cell:
        add(cell, "mariadb", "unappliable")
        assert run_spare(cell, "checkpoint", codes=None).returncode != 0
        await_alarm(cell, "mariadb")
        until(lambda: len(cell.domains("passive")) == 2, "the passive replicas are replaced", BOOT_S)
        cell.spare("status", codes=(3,))

        cell.spare("recover")
        until(cell.serves, "the condition ends", BOOT_S)
        cell.cut_power(random.Random(0))
        cell.up()
        assert cell.fetch("/tokens?store=mariadb") == (200, "genuine\nunappliable")
