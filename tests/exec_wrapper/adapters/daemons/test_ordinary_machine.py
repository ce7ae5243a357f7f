"""What programs with locks, sweeps and timers expect of a machine, for a kept server on two replicas."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.protocol.description import StoreSpec
from exec_wrapper.protocol.operator_requests import RESTART, RUN
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, order
from tests.exec_wrapper.adapters.daemons.kept_cell import ask, begin

pytestmark = pytest.mark.slow
DAY_S = 86_400


def pass_time(cell: DaemonCell, length_s: int) -> None:
    cell.now_us += length_s * 1_000_000


def test_a_directory_ages_until_its_content_changes(cell: DaemonCell) -> None:
    begin(cell)
    ages = "[round(time.time() - (DATA / name).stat().st_mtime, -1) for name in ('lock', 'export', 'dated')]"
    ask(cell, "[(DATA / name).mkdir() for name in ('lock', 'export', 'dated')] and (DATA / 'export/a').touch()")
    ask(cell, "(DATA / 'dated/a').touch() or os.utime(DATA / 'dated', (0, time.time() - 500))")
    pass_time(cell, 100)
    assert ask(cell, ages) == [100, 100, 600]
    assert ask(cell, f"(DATA / 'export/a').unlink() or {ages}") == [100, 0, 600]
    shown = "(DATA / 'busy').stat().st_mtime_ns"
    assert ask(cell, f"(DATA / 'busy').mkdir() or [{shown}, (DATA / 'busy/a').touch()][0]") != ask(cell, shown)
    pass_time(cell, 100)
    assert order(cell, RESTART) == 200
    assert ask(cell, ages) == [200, 100, 700]
    assert ask(cell, f"os.utime(DATA / 'lock') or {ages}") == [0, 100, 700]


def test_a_file_has_a_birth_and_another_number_than_the_one_that_it_replaces(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "SAVED.write_text('a') and notes.append(SAVED.stat().st_ino)")
    assert ask(cell, "SAVED.write_text('b') and os.utime(SAVED, (5, 5)) or SAVED.stat().st_ino in notes")
    assert ask(cell, "SAVED.stat().st_mtime, time.time() - SAVED.stat().st_ctime < 1") == (5, True)
    assert ask(cell, "SAVED.unlink() or SAVED.touch() or SAVED.stat().st_ino not in notes")
    lock = "os.open(DATA / 'lock', os.O_CREAT)"
    assert not ask(cell, f"os.path.sameopenfile({lock}, os.unlink(DATA / 'lock') or {lock})")


def test_a_file_that_is_written_after_a_wait_has_the_later_time(cell: DaemonCell) -> None:
    begin(cell)
    assert ask(cell, "time.sleep(0.2) or save() or round(time.time() - SAVED.stat().st_mtime, 1)") == 0
    assert ask(cell, "STARTS.touch() or STARTS.stat().st_mtime > SAVED.stat().st_mtime"), "ordered during the wait"


@pytest.mark.parametrize("pause", ["time.sleep(0)", "__import__('select').poll().poll(0)"])
def test_a_loop_of_empty_waits_lets_a_timer_fire(cell: DaemonCell, pause: str) -> None:
    begin(cell)
    loop = f"any(notes or {pause} for _ in range(5000))"
    assert ask(cell, f"later(0.02, lambda: notes.append('a')) or {loop}")


def test_the_process_id_of_an_earlier_life_is_not_in_use(cell: DaemonCell) -> None:
    begin(cell)
    former = ask(cell, "os.getpid()")
    assert order(cell, RESTART) == 200
    assert str(former) not in ask(cell, "os.listdir('/proc')")


def test_a_start_finds_no_temporary_file_of_an_earlier_life(cell: DaemonCell) -> None:
    def with_scratch(kept):
        (scratch := Path(kept.run_directory).with_name("tmp")).mkdir()
        (scratch / "of the image").touch()
        (scratch / "state").touch()
        stores = [*kept.stores, StoreSpec("files", "single", {"path": f"{scratch}/state", "is_file": True})]
        environment = kept.environment | {"TMPDIR": str(scratch)}
        return replace(kept, scratch_directories=[str(scratch)], environment=environment, stores=stores)

    begin(cell, codes=["os.chdir(os.environ['TMPDIR'])"] * 2, change=with_scratch)
    ask(cell, "os.mkdir('cache') or Path('cache/page').touch() or Path('count').touch()")
    ask(cell, "os.unlink('state') or Path('state').touch()")
    assert order(cell, RESTART) == 200
    assert ask(cell, "os.listdir()") == ["of the image", "state"]


@pytest.mark.needs("node")
def test_a_timer_of_node_fires_after_a_leap_of_a_month(cell: DaemonCell) -> None:
    script = """let count = 0;
        setInterval(() => require('fs').writeFileSync(process.env.DATA + '/count', `${++count}`), 3600_000);
        require('http').createServer((_, reply) => reply.end(`${count}, ${Date.now()}`)).listen(process.argv[1]);"""

    def with_node(kept):
        command = [shutil.which("node"), "-e", script, kept.http_address.removeprefix("unix:")]
        return replace(kept, processes=[replace(kept.processes[0], command=command)])

    begin(cell, change=with_node)
    assert ask(cell, "")[0] == 0
    for count, length_s in enumerate((32 * DAY_S, 3601), 1):
        pass_time(cell, length_s)
        update_count = len(cell.updates)
        assert order(cell, RUN) == 200
        assert len(cell.updates) == update_count + 1
        assert ask(cell, "") == (count, pytest.approx(cell.now_us / 1000, abs=1000))


def test_a_state_directory_itself_has_the_time_that_a_new_replica_would_show(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "os.utime(DATA, (5, 5))")
    assert ask(cell, "round(time.time() - DATA.stat().st_mtime)") == 0


def test_a_snapshot_does_not_change_a_file_that_is_dated_centuries_ahead(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "SAVED.write_text('a')")
    for times in ((0, 9_999_999_999), (5e9, 5e9)):
        ask(cell, f"os.utime(SAVED, {times}) or notes.append(SAVED.stat().st_ino)")
        assert cell.active[0].state() == cell.active[0].state()
        assert ask(cell, "SAVED.stat().st_ino == notes[-1], SAVED.stat().st_mtime") == (True, times[1])


def test_a_file_that_enters_the_state_is_equal_although_only_one_replica_had_it_before(cell: DaemonCell) -> None:
    names = "UPLOAD = DATA.parent / 'cache'; FILE = UPLOAD / 'a'"
    begin(cell, codes=[f"{names}; is_older = {is_older}" for is_older in (True, False)])
    for move in ("FILE.rename(DATA / 'a')", "os.link(FILE, DATA / 'b') or FILE.unlink()", "UPLOAD.rename(DATA / 'c')"):
        ask(cell, "UPLOAD.mkdir(exist_ok=True) or is_older and FILE.touch() or 0")
        ask(cell, f"FILE.write_text('a') and bool({move})")


def test_emptying_a_file_that_has_no_birth_keeps_its_number(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "SAVED.touch() or os.utime(SAVED, (0, 9_999_999_999)) or os.utime(SAVED)")
    assert ask(cell, "SAVED.stat().st_ino == (SAVED.write_text('a') and SAVED.stat().st_ino)")
