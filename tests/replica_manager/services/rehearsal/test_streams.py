"""Streams in a rehearsal: their replies, real clients, and a cell's recording."""

import shutil
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from exec_wrapper.protocol import streams
from exec_wrapper.protocol.http_messages import HttpReply, canonical_reply
from exec_wrapper.protocol.streams import DATA, END, Event, Tag, Visit, Visited
from images.overlay import PROJECT_ROOT
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.records.recording.format import RecordedRequest
from replica_manager.services.rehearsal.streamed_replies import RepeatedReplies, fetch_reply, untagged
from replica_manager.services.rehearsal.traffic import as_executed
from tests.images.conftest import BUILDER
from tests.replica_manager.services.sites import CATALOG, REQUEST
from tests.vm.vm_cell import press_ctrl_c, start_spare
from tests.waiting import BOOT_TIMEOUT_S, until

TAG = Tag("a" * 16, "b" * 16)
VISIT = Visit(TAG.listener).encode()
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def encoded(reply: HttpReply) -> bytes:
    return canonical_reply(reply, b"GET", 0, 1 << 20)


def visited(*events: Event, has_taken_input: bool = True) -> bytes:
    return encoded(Visited("token", 1, has_taken_input, False, b"".join(map(Event.encode, events))).reply())


OPENED = encoded(streams.opened_reply("token"))


def test_replies_are_paired_if_only_one_has_come_on_a_stream() -> None:
    replies, direct = RepeatedReplies(), b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nslow"
    assert untagged(request := streams.tagged(REQUEST, TAG)) == REQUEST
    assert replies.take(1, request, direct, OPENED) == []
    assert replies.take(2, VISIT, visited(), visited(Event(DATA, TAG.stream, CHUNKED + b"2\r\nsl\r\n"))) == []
    rest = visited(Event(DATA, TAG.stream, b"2\r\now\r\n0\r\n\r\n"), Event(END, TAG.stream))
    assert replies.take(3, VISIT, visited(), rest) == [(1, direct, direct)]


def test_a_long_poll_is_given_up_in_agreed_time() -> None:
    ordered: list[bytes] = []
    pauses_s: list[float] = []

    def order(payload: bytes) -> bytes:
        ordered.append(payload)
        return visited() if ordered[1:] else OPENED

    assert (fetch_reply(REQUEST, 7, order, pauses_s.append), round(sum(pauses_s))) == (b"", 10)
    assert ordered[-1].endswith(Event(END, f"{7:016}").encode())


def test_recorded_input_that_a_hold_has_kept_out_is_not_sent_twice() -> None:
    visit = Visit(TAG.listener, Event(DATA, TAG.stream, b"message").encode()).encode()
    recorded = [RecordedRequest(1, 0, b"", visit, visited(has_taken_input=is_in), b"") for is_in in (False, True)]
    assert list(map(as_executed, recorded)) == [VISIT, visit]


@contextmanager
def listening(site: Path, *options: str) -> Iterator[str]:
    address, log = f"127.0.0.1:{free_port()}", site / "log"
    words = ("service", "rehearse", str(site), "-d", str(CATALOG.directory), "--listen", address, *options)
    with start_spare(log, *words) as process:
        until(lambda: "Ctrl-C" in log.read_text() or process.poll() is not None, "it listens", BOOT_TIMEOUT_S)
        yield address
        press_ctrl_c(process)
        assert process.wait(BOOT_TIMEOUT_S) == 0, log.read_text()
    print(log.read_text())


def get(address: str, path: str, body: bytes | None = None) -> bytes:
    with urllib.request.urlopen(f"http://{address}{path}", body, timeout=BOOT_TIMEOUT_S) as reply:
        return reply.read()


@pytest.fixture
def chat(tmp_path: Path) -> Path:
    return shutil.copytree(PROJECT_ROOT / "tests/streams/site", tmp_path / "chat")


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.needs(*BUILDER)
@pytest.mark.timeout(1800)
class TestRealClients:
    def test_all_kinds_of_streams_work(self, chat: Path) -> None:
        with listening(chat) as address, connect(f"ws://{address}/") as socket, ThreadPoolExecutor() as pool:
            events = urllib.request.urlopen(f"http://{address}/events", timeout=BOOT_TIMEOUT_S)
            poll = pool.submit(get, address, "/after/0")
            until(lambda: get(address, "/listeners") == b"3", "the poll waits")
            socket.send("one")
            assert poll.result() == b'["one"]'
            get(address, "/later/2500", b"two")  # No request follows, and no ring comes for so late a timer.
            assert [socket.recv(BOOT_TIMEOUT_S) for _ in range(3)] == ["0", "one", "two"]
            assert [events.readline() for _ in range(6)][::2] == [b"data: 0\n", b"data: one\n", b"data: two\n"]
            events.close()
        report = (chat / "log").read_text()
        assert "GET /: 101" in report
        assert report.endswith("chat: no divergences, no warnings; ready\n")

    def test_a_websocket_makes_a_replaceable_server_kept(self, chat: Path) -> None:
        description = chat / "service.toml"
        description.write_text('server = "replaceable"\n' + description.read_text())
        with listening(chat, "--fix") as address:
            get(address, "/say", b"one")
            with pytest.raises(InvalidStatus, match="501"), connect(f"ws://{address}/"):
                pass
        assert "refused-stream" in (chat / "log").read_text()
        assert 'server = "kept"' in description.read_text()
