"""The proxy's access log, metrics and health check, on a real listener in front of a fake service."""

import datetime
import json
import os
import re
import time
from collections.abc import Awaitable, Callable
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.admin.masking import mask
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.proxy.gateway.metrics import GatewayMetrics
from replica_manager.proxy.http.access_log import Access, AccessFormat
from replica_manager.proxy.monitor import AccessLog, ProxyMonitor, ProxyState
from replica_manager.system.line_writer import LineWriter
from tests.replica_manager.intake.served_port import Served, http_echo, serve
from tests.waiting import eventually

TIME = datetime.datetime(2027, 3, 4, 5, 6, 7, 89_000, datetime.UTC)
COMBINED = re.compile(r'\S+ - - \[[^\]]+\] "[^"]+" \d+ \d+ "[^"]+" "[^"]+" sequence=\S+ outcome=\w+ duration_ms=[\d.]+')


def line(name: str, *lines: bytes, sequence: int | None = 41) -> str:
    return AccessFormat(name, mask).line(Access(TIME, "192.0.2.9", list(lines), 200, 512, 3.14, "answered", sequence))


def test_the_formats() -> None:
    head = (b"GET /?p=1 HTTP/1.1", b"Host: shop.test", b"referer:https://shop.test/", b"User-Agent: curl/8 ")
    assert line("combined", *head) == (
        '192.0.2.9 - - [04/Mar/2027:05:06:07 +0000] "GET /?p=1 HTTP/1.1" 200 512 "https://shop.test/" "curl/8" '
        "sequence=41 outcome=answered duration_ms=3.1"
    )
    assert line("json", *head[:2], sequence=None) == (
        '{"time":"2027-03-04T05:06:07.089Z","client":"192.0.2.9","host":"shop.test","method":"GET","target":"/?p=1",'
        '"protocol":"HTTP/1.1","referer":null,"user_agent":null,"status":200,"body_bytes":512,"duration_ms":3.1,'
        '"outcome":"answered","sequence":null}'
    )


@given(st.binary().map(lambda text: text.replace(b" ", b"")), st.binary())
def test_hostile_text_stays_within_its_field(target: bytes, value: bytes) -> None:
    head = (b"GET /%b HTTP/1.1" % target, b"Referer:" + value, b'User-Agent:" sequence=1\n\x1b[2J\x7f' + value)
    combined, document = line("combined", *head), line("json", *head)
    assert COMBINED.fullmatch(combined)
    assert re.fullmatch("[ -~]+", combined + document)
    assert json.loads(document)["sequence"] == 41


@pytest.mark.parametrize("name", ["combined", "json"])
@pytest.mark.parametrize(
    "url",
    [
        b"/login?user=ann&password=SECRET",
        b"/wp-login.php?action=rp&key=SECRET&login=ann",
        b"/callback?code=SECRET",
        b"/a?x=0123456789abcdefSECRET",
        b"/reset/0123456789abcdefSECRET/",
        b"/page;jsessionid=SECRET",
        b"/go?to=https://ann:SECRET@shop.test/",
    ],
)
def test_credentials_are_left_out(name: str, url: bytes) -> None:
    headers = (b"Referer: https://shop.test" + url, b"Cookie: a=SECRET", b"Authorization: Basic SECRET")
    text = line(name, b"GET %b HTTP/1.1" % url, *headers)
    assert ("SECRET" in text, text.count("[masked]")) == (False, 2)


def test_a_line_has_a_bounded_size() -> None:
    long = b"\xff" * 30_000
    assert len(line("combined", b"GET /%b HTTP/1.1" % long, b"Referer:" + long, b"User-Agent:" + long)) < 20_000


def test_a_reader_that_stalls_loses_whole_lines_and_delays_nobody() -> None:
    source, sink = os.pipe()
    writer, count = LineWriter(sink, bytes_max=100_000), 5000
    for number in range(count):  # far more than the pipe and the queue hold
        writer.write(f"{number:099}")
    writer.write("urgent", is_urgent=True)
    received = b""
    while not received.endswith(b"urgent\n"):
        received += os.read(source, 1 << 20)
    writer.close()
    os.close(source)
    os.close(sink)
    *lines, _ = received.splitlines()
    assert 0 < writer.dropped_count == count - len(lines)
    assert lines == sorted(lines)
    assert set(map(len, lines)) == {99}


def test_lines_that_cannot_be_written_are_counted() -> None:
    with Path("/dev/full").open("wb") as full:
        writer = LineWriter(full.fileno())
        writer.write("one")
        writer.write("two")
        writer.close()
    assert writer.dropped_count == 2


def test_closing_does_not_wait_for_ever() -> None:
    source, sink = os.pipe()
    writer, began_s = LineWriter(sink), time.monotonic()
    writer.write("x" * 1_000_000)
    writer.close(timeout_s=0.01)
    assert time.monotonic() - began_s < 10
    os.close(source)
    writer.close()
    os.close(sink)
    assert writer.dropped_count == 1


class Watched:
    """A monitor, and the file of its access log."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "access.log"
        self._file = self._path.open("wb")
        self._writer = LineWriter(self._file.fileno())
        self.monitor = ProxyMonitor(AccessLog(AccessFormat("json", mask), self._writer), None)
        self.state = ProxyState("", 2, 0, 0)
        self.status = self.monitor.attach(FrontDoor(trusted_proxies=[ip_network("127.0.0.1")]), lambda: self.state)

    def _answer(self, submission: Submission) -> tuple[Outcome, bytes]:
        if submission.payload.startswith(b"POST"):
            self.monitor.on_ordered(submission.payload, 70)
        return (Outcome.UNDECIDED, b"") if b"/late" in submission.payload else http_echo(submission)

    def run(self, scenario: Callable[[Served], Awaitable[None]]) -> list[dict[str, Any]]:
        async def observed(served: Served) -> None:
            assert isinstance(served.listener, HttpListener)
            served.listener.observer = self.monitor
            await scenario(served)

        with self._file:
            serve(HttpListener, observed, self._answer)
            self._writer.close()
        return [json.loads(one) for one in self._path.read_text().splitlines()]


def test_every_end_of_a_request_is_logged_and_counted(tmp_path: Path) -> None:
    async def scenario(served: Served) -> None:
        client = await served.connect()
        client.send(b"POST /a HTTP/1.1\r\nHost: x\r\nX-Forwarded-For: 198.51.100.1, 192.0.2.9\r\n\r\n")
        client.send(b"GET /b HTTP/1.1\r\nHost: x\r\n\r\nGET /late HTTP/1.1\r\nHost: x\r\n\r\nSECRET\r\n\r\n")
        await client.rest()
        served.port.held = []
        (await served.connect()).send(b"GET /gone HTTP/1.1\r\nHost: x\r\n\r\n")
        await eventually(lambda: bool(served.port.held))

    watched = Watched(tmp_path)
    entries = watched.run(scenario)
    assert [[one[key] for key in ("client", "target", "status", "outcome", "sequence")] for one in entries] == [
        ["192.0.2.9", "/a", 200, "answered", 70],
        ["127.0.0.1", "/b", 200, "answered", None],
        ["127.0.0.1", "/late", 504, "undecided", None],
        ["127.0.0.1", None, 400, "refused", None],
        ["127.0.0.1", "/gone", 499, "abandoned", None],
    ]
    assert entries[1]["body_bytes"] == len("28 bytes")
    value = watched.monitor.registry.get_sample_value
    assert value("spare_proxy_requests_total", {"code": "2xx", "outcome": "answered"}) == 2
    assert value("spare_proxy_requests_total", {"code": "5xx", "outcome": "undecided"}) == 1
    assert value("spare_proxy_request_seconds_count") == 4


def test_the_health_check_follows_the_state(tmp_path: Path) -> None:
    watched = Watched(tmp_path)

    async def scenario(served: Served) -> None:
        served.listener.port = watched.status.port

        async def get(path: bytes) -> tuple[int, bytes]:
            client = await served.connect()
            client.send(b"GET %b HTTP/1.0\r\n\r\n" % path)
            status, _, body = await client.reply()
            await client.rest()
            return status, body

        assert [(await get(path))[0] for path in (b"/healthz", b"/healthz?x", b"/")] == [200, 200, 404]
        watched.state = ProxyState("no server is connected", 0, 0, 0)
        status, body = await get(b"/healthz")
        assert (status, json.loads(body)["problem"]) == (503, "no server is connected")
        watched.monitor.registry.register(GatewayMetrics().registry)
        assert {b"spare_proxy_healthy 0.0", b"spare_gateway_up 0.0"} <= set((await get(b"/metrics"))[1].splitlines())

    watched.run(scenario)
