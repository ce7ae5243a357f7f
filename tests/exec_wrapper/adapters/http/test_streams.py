"""An event stream that does not end gets a fixed reply, long before the request would time out."""

import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from exec_wrapper.adapter_contract import make_context
from exec_wrapper.adapters.errors import EndlessReply
from exec_wrapper.adapters.http import streams
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol import http_messages as http
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, get

pytestmark = pytest.mark.slow
ENDLESS = b"HTTP/1.1 501 Endless Reply\r\n"
SUBSCRIBE = "head(), send(), await_close()"


def start(sites: Sites, **changes: Any) -> GenericAdapter:
    description = sites.describe(request_timeout_ms=120_000, **changes)
    script, address = Path(__file__).with_name("stream_site.py"), description.http_address.removeprefix("unix:")
    process = replace(description.processes[0], command=[sys.executable, str(script), address])
    return sites.start(replace(description, processes=[process]))


def stream(code: str) -> bytes:
    return get("/events?" + quote(code))


def process_of(adapter: GenericAdapter) -> bytes:
    return execute(adapter, get("/")).reply.rpartition(b"\n")[2]


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a service may need more than a second to stop."""
    monkeypatch.setattr(streams, "STOP_S", 60.0)


@pytest.mark.usefixtures("patient")
def test_a_subscriber_that_stops_and_has_not_written_causes_no_restart(sites: Sites) -> None:
    adapter = start(sites)
    before = process_of(adapter)
    for _ in range(2):
        reply, update = execute(adapter, stream(SUBSCRIBE))
        assert (reply.startswith(ENDLESS), b'server = "kept"' in reply, update) == (True, True, b"")
    assert process_of(adapter) == before


@pytest.mark.parametrize(
    "code",
    [
        pytest.param("(notes / 'online').touch(), " + SUBSCRIBE, id="writes"),
        pytest.param(SUBSCRIBE + ", (notes / 'offline').touch()", id="writes at the end"),
        pytest.param("head(), send(), sleep(1000)", id="keeps running"),
        pytest.param("head(), send(10**6, 0.3)", id="heartbeats"),
        pytest.param("head(), send(10**12)", id="never pauses"),
    ],
)
def test_any_other_endless_stream_is_undone_with_a_restart(sites: Sites, code: str) -> None:
    adapter = start(sites)
    before = process_of(adapter)
    reply, update = execute(adapter, stream(code))
    assert (reply.startswith(ENDLESS), update, process_of(adapter) != before) == (True, b"", True)
    assert list(sites.root.glob("*/notes/*")) == []


@pytest.mark.parametrize(
    "code",
    [
        pytest.param("head(), send(4, 0.3)", id="short pauses"),
        pytest.param("head(), send(3), compute(1.5), send()", id="computes"),
        pytest.param("head(b'text/plain'), send(3), sleep(1.5), send()", id="another type"),
        pytest.param("sleep(1.5), head(), send(4)", id="late head"),
    ],
)
def test_a_stream_that_ends_is_served(sites: Sites, code: str) -> None:
    reply, update = execute(start(sites), stream(code + ", (notes / 'done').touch()"))
    assert (reply.endswith(b"\r\n\r\n" + b"data: 1\n\n" * 4), b"done" in update) == (True, True)


def test_a_browser_is_answered_even_if_the_head_is_held_back(sites: Sites) -> None:
    request = stream("await_close()").replace(b"Host:", b"Accept: text/event-stream\r\nHost:")
    assert execute(start(sites), request).reply.startswith(ENDLESS)


@pytest.mark.netns
@pytest.mark.parametrize("code", [SUBSCRIBE, "head(), send(), sleep(1000)"])
def test_a_lane_gives_the_same_reply(sites: Sites, code: str) -> None:
    adapter = start(sites, read_prefixes=["GET /"])
    context = make_context(adapter.cursor())
    adapter.begin_reads()
    reply = adapter.read(0, stream(code), context)
    adapter.end_reads(context.sequence - 1)
    assert (reply, b"") == adapter.execute(stream(code), context)
    assert reply.startswith(ENDLESS)


def test_a_client_that_reconnects_is_given_up_sooner_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    def looks_until_given_up(known: streams.Streams, path: str) -> int:
        watch, looks = known.watch(http.parse_request(get(path)), lambda: False), 0
        watch.on_head([b"Content-Type: text/event-stream"])
        try:
            while True:
                looks += 1
                time.sleep(watch.sample())
        except EndlessReply as error:
            known.settle(error, lambda _deadline_s: None)
        return looks

    known = streams.Streams()
    assert [looks_until_given_up(known, path) > 10 for path in ("/a", "/a", "/a?b")] == [True, False, True]
    monkeypatch.setattr(streams, "MEMORY_S", 0.0)
    assert [looks_until_given_up(known, "/c") > 10 for _ in range(2)] == [True, True]
