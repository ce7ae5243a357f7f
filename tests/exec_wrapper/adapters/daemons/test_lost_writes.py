"""A kept server that writes outside its stores. Source: docs/internals/rules/kept-servers.md, J6."""

import os
import tempfile

import pytest

from exec_wrapper.protocol.operator_requests import ACKNOWLEDGE, LOSSES, RESTART, RUN, OperatorRequest
from exec_wrapper.protocol.streams import CUT, DATA, Event
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, crashes, order, reply_to
from tests.exec_wrapper.adapters.daemons.kept_cell import STREAM_SITE, Listener, ask, begin, post

pytestmark = pytest.mark.slow


@pytest.fixture
def outside():
    """No place for scratch files. Replicas would share it, so these tests have only one."""
    with tempfile.TemporaryDirectory(prefix="spare-test-", dir="/var/lib") as directory:
        yield directory


def acknowledge(cell: DaemonCell) -> None:
    assert reply_to(cell, OperatorRequest(LOSSES, ACKNOWLEDGE).encode()).startswith(b"HTTP/1.1 204")


@pytest.mark.parametrize("is_first", [True, False])
def test_such_a_request_fails_and_costs_no_memory(cell: DaemonCell, outside: str, is_first: bool) -> None:
    begin(cell, codes=["notes.append('a')"])
    assert is_first or ask(cell, "1")
    reply = reply_to(cell, post(f"Path('{outside}', 'upload').write_text('data')"))
    assert (b"unreplicated-write" in reply, os.listdir(outside)) == (True, [])
    assert (ask(cell, "notes, STARTS.read_text()"), crashes(cell)) == ((["a"], "x"), [])


def test_a_server_that_still_has_the_removed_file_open_restarts_gracefully(cell: DaemonCell, outside: str) -> None:
    begin(cell, codes=["files = []"])
    ask(cell, "notes.append('a')")
    assert b"unreplicated-write" in reply_to(cell, post(f"files.append(open('{outside}/rows', 'w'))"))
    assert ask(cell, "notes, len(files)") == (["a"], 0)


def test_the_request_fails_even_if_it_then_waits_for_a_call(cell: DaemonCell, outside: str) -> None:
    begin(cell, codes=[""])
    cell.start_gateway()
    cell.gateway.submit(0, post(f"Path('{outside}', 'upload').write_text('data') and call('a')"), cell.now_us // 1000)
    cell.wait(3)
    assert [b"unreplicated-write" in one.reply for one in cell.replies] == [True]


@pytest.mark.parametrize("has_run", [True, False])
def test_after_a_lost_save_of_a_timer_no_write_is_acknowledged(cell: DaemonCell, outside: str, has_run: bool) -> None:
    begin(cell, codes=[""])
    ask(cell, f"notes.append('a') or later(1, lambda: Path('{outside}', 'notes').write_text('a'))")
    cell.now_us += 2_000_000
    assert not has_run or order(cell, RUN) == 200
    for _ in range(2):
        assert b"writes-refused" in reply_to(cell, post("notes.append('b')"))
    assert reply_to(cell, b"GET /200+len(notes) HTTP/1.1\r\nHost: site\r\n\r\n").startswith(b"HTTP/1.1 201")
    acknowledge(cell)
    assert (ask(cell, "notes"), crashes(cell)) == (["a"], [])


def test_a_stop_that_also_writes_outside_the_stores_keeps_what_it_has_saved(cell: DaemonCell, outside: str) -> None:
    begin(cell, codes=[f"import atexit; atexit.register(Path('{outside}', 'status').write_text, 'down')"])
    ask(cell, "notes.append('a')")
    assert (order(cell, RESTART), os.listdir(outside)) == (409, [])
    assert [f"{outside}/status" in one for one in crashes(cell)] == [True]
    assert b"writes-refused" in reply_to(cell, post("notes"))
    acknowledge(cell)
    assert ask(cell, "notes") == ["a"]


def test_a_link_into_a_store_leaves_an_older_file_as_it_was(cell: DaemonCell) -> None:
    begin(cell, codes=["OLD = DATA.parent / 'sess_old'; OLD.touch()"])  # That name counts as data, even in /dev/shm.
    link = "os.link(OLD, DATA / 'a') or (DATA / 'a').unlink()"
    before = ask(cell, "OLD.stat().st_ino")
    assert (ask(cell, link), ask(cell, "OLD.stat().st_ino")) == (None, before)


def test_no_message_acknowledges_a_write_that_was_lost(cell: DaemonCell, outside: str) -> None:
    begin(cell, codes=[STREAM_SITE])
    listener = Listener(cell)
    socket = listener.open(f"ws(self, on_input=lambda data: Path('{outside}', 'a').write_bytes(data) and say(b'ok'))")
    later = listener.open("bell.wait()")
    listener.visit()
    listener.visit(Event(DATA, socket, b"save"))
    assert (listener.body(socket), listener.ends) == (b"", {socket: CUT, later: CUT})


def test_no_waiting_client_learns_of_the_lost_write_of_another_request(cell: DaemonCell, outside: str) -> None:
    begin(cell, codes=[STREAM_SITE])
    listener = Listener(cell)
    waiting = listener.open("bell.wait() and 'saved'")
    assert b"unreplicated-write" in listener.ask(f"Path('{outside}', 'batch').write_text('a') and bell.set()")[1]
    listener.visit()
    assert (listener.output[waiting], listener.ends) == (b"", {waiting: CUT})
