"""A kept server in Node.js, in a cell of child processes. A plain list is the record of what it must remember."""

import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.admin.operations import take_checkpoint
from replica_manager.deploy.machine.cell import kill_and_wait
from replica_manager.services.instance import Instance
from replica_manager.services.rehearsal.runner import Rehearsal
from replica_manager.services.site import open_site
from tests.power_loss.cell import BOOT_S
from tests.vm.probe_cell import ProbeCell
from tests.vm.vm_cell import new_cell_file, run_spare, write_cell
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.long]

SITE = Path(__file__).parent / "kept_site"
CRASH = "restarted as after a crash"


class KeptCell(ProbeCell):
    def get(self, target: str, body: bytes | None = None):
        status, text = self.fetch(target, "POST", body)
        assert status == 200, text
        return json.loads(text)

    def add(self, count: int = 5) -> None:
        for _ in range(count):
            self.notes.append(str(len(self.notes)))
            assert self.get(f"/add/{self.notes[-1]}") == len(self.notes)

    @contextmanager
    def adding(self) -> Iterator[None]:
        """Add notes during the block. No request may fail."""

        def add() -> None:
            while not is_done:
                self.add(1)

        is_done = False
        with ThreadPoolExecutor() as pool:
            task = pool.submit(add)
            try:
                yield
            finally:
                is_done = True
            task.result()

    def crashes(self) -> list[str]:
        return [one["data"]["reason"] for one in self.events("background_skipped") if CRASH in one["data"]["reason"]]

    def await_all_domains(self) -> None:
        """A cell with a kept server is `degraded` until all domains have it."""
        until(lambda: self.serves() and len(self.domains("active")) == 4, "all domains run the server")

    def require_nothing_lost(self) -> None:
        self.await_all_domains()
        assert self.get("/notes") == self.notes
        assert self.crashes() == []
        assert len(set(take_checkpoint(self.config, BOOT_S).digests.values())) == 1
        assert self.events("internal_error", "stray_change") == []


@pytest.fixture(scope="module")
def shared(directory: Path, catalog: Catalog) -> Iterator[KeptCell]:
    image, recovery = open_site(SITE, catalog).build(catalog), {"dissent_interval_s": 1, "proving_votes": 10}
    sections = {"drills": {"enabled": True}, "recovery": recovery, "limits": {"request_bytes_max": 16 << 20}}
    with KeptCell(write_cell(new_cell_file(directory), image, "subprocess", **sections)).running() as cell:
        cell.notes = []
        yield cell


@pytest.fixture
def cell(shared: KeptCell) -> KeptCell:
    shared.await_all_domains()
    shared._test_began_us = time.time_ns() // 1000
    return shared


def test_concurrent_clients_cause_no_restart_and_no_dispute(cell: KeptCell) -> None:
    start = cell.get("/start")
    with cell.adding(), ThreadPoolExecutor(8) as pool:
        tokens = list(pool.map(cell.get, ["/issue/900000"] * 300))
    assert all(cell.get(f"/valid/{token}") for token in tokens[::30])
    assert cell.get("/echo", b"x" * 6_000_000) == "x" * 6_000_000
    assert (cell.get("/start"), cell.events("request_disputed")) == (start, [])
    cell.require_nothing_lost()


def test_timers_follow_the_time_and_not_the_requests(cell: KeptCell) -> None:
    cell.add()
    began_s, token = time.monotonic(), cell.get("/issue/5000")
    cell.get("/save/1000")
    until(lambda: not cell.get(f"/valid/{token}"))
    assert time.monotonic() - began_s >= 5
    assert cell.get("/saved") == cell.notes
    for _ in range(3):
        assert cell.get("/sleep/1000") <= time.time() * 1000


def test_a_lie_reaches_no_client_and_costs_no_note(cell: KeptCell) -> None:
    with cell.adding():
        cell.spare("drill", "lie", "--yes")
    assert cell.events("request_disputed")
    cell.require_nothing_lost()


def test_a_lie_costs_a_daemon_no_job(cell: KeptCell) -> None:
    jobs = [f"{number:02}" for number in range(30)]
    for job in jobs:
        cell.get(f"/queue/{job}")
    start = cell.get("/start")
    cell.spare("drill", "lie", "--yes")
    until(lambda: jobs[-1] in cell.get("/done"), "the last job is done", BOOT_S)
    assert cell.get("/done").split() == jobs
    assert cell.get("/start") > start
    cell.require_nothing_lost()


def test_a_recovery_costs_no_note(cell: KeptCell) -> None:
    with cell.adding():
        cell.spare("recover", "--yes")
    cell.require_nothing_lost()


def test_both_servers_leave_and_rejoin_in_turn(cell: KeptCell) -> None:
    for server in "01":
        cell.add()
        cell.spare("server", "leave", server, "--yes")
        cell.spare("server", "join", server)
        cell.require_nothing_lost()


def test_a_stop_and_a_start_cost_no_note_and_repeat_no_number(cell: KeptCell) -> None:
    cell.add()
    start = cell.get("/start")
    cell.spare("deploy", "--stop", "--yes")
    cell.up()
    cell.require_nothing_lost()
    assert cell.get("/start") > start


def test_an_exit_and_a_power_cut_are_crashes(cell: KeptCell) -> None:
    cell.get("/save/0")
    until(lambda: cell.get("/saved") == cell.notes)
    start = cell.get("/start")
    assert cell.fetch("/exit")[0] == 502
    until(lambda: cell.fetch("/start") == (200, str(start + 1)))
    until(lambda: "status 3" in "".join(cell.crashes()))
    kill_and_wait(cell.processes())
    cell.up()
    until(lambda: cell.fetch("/notes")[0] == 200)
    assert cell.get("/notes") == cell.notes
    assert cell.get("/start") > start + 1
    until(lambda: "too few replicas" in "".join(cell.crashes()))


def roll_out(cell: KeptCell, catalog: Catalog, directory: Path, old: str, new: str) -> str:
    """Roll out an image whose server has `new` in place of `old`. Return the outcome."""
    script = shutil.copytree(SITE, directory / "kept") / "site/server.js"
    assert old in script.read_text()
    script.write_text(script.read_text().replace(old, new))
    image = open_site(directory / "kept", catalog).build(catalog).image_id
    with cell.adding():
        result = cell.spare("image", "roll", "--image", image, "--yes", "-o", "json", codes=(0, 1))
    cell.require_nothing_lost()
    return json.loads(result)["outcome"]


@pytest.mark.parametrize(
    ("old", "new"),
    [("notes.push(text)", "-notes.push(text)"), ('  write("notes", notes);', '  write("notes", []);')],
    ids=["wrong reply", "wrong stop"],
)
def test_a_bad_image_is_rolled_back_and_costs_no_note(cell: KeptCell, catalog: Catalog, tmp_path: Path, old, new):
    assert roll_out(cell, catalog, tmp_path, old, new) == "rolled back"


def test_a_roll_out_costs_no_note(cell: KeptCell, catalog: Catalog, tmp_path: Path) -> None:
    page = 'const os = require("os");\nconst pages = {\n  system: () => os.type(),'
    assert roll_out(cell, catalog, tmp_path, "const pages = {", page) == "complete"
    assert (cell.get("/system"), cell.events("request_disputed")) == ("Linux", [])


def test_a_deployment_fails_if_a_warm_up_page_does(directory: Path, catalog: Catalog, tmp_path: Path) -> None:
    file = shutil.copytree(SITE, tmp_path / "kept") / "service.toml"
    file.write_text('warm_up = ["/broken"]\n' + file.read_text())
    cell = KeptCell(write_cell(new_cell_file(directory), open_site(file.parent, catalog).build(catalog), "subprocess"))
    try:
        result = run_spare(cell, "deploy", "--yes", codes=(1,))
    finally:
        cell.down()
    assert "/broken returned status 500" in result.stderr


def test_the_rehearsal_compares_replicas_across_restarts(catalog: Catalog) -> None:
    site = open_site(SITE, catalog)
    image, paths = site.build(catalog), ["/add/a", "/queue/a", "/issue/900", "/save/2000", "/notes", "/start"] * 4
    requests = [f"POST {path} HTTP/1.1\r\nHost: site\r\nContent-Length: 0\r\n\r\n".encode() for path in paths]
    replies = []
    result = Rehearsal(lambda: Instance(catalog, image)).run(
        lambda running: replies.extend(map(running.send, requests))
    )
    assert (result.divergences, result.warnings, result.is_complete) == ([], [], True)
    assert replies[-2].endswith(b'["a","a","a","a"]')
