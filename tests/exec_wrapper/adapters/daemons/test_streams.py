"""Streams on two replicas, which must agree on everything. Source: docs/internals/rules/streams.md."""

from dataclasses import replace

import pytest

from exec_wrapper.adapters.http.outage import ERRORS_MIN
from exec_wrapper.protocol import streams
from exec_wrapper.protocol.operator_requests import RESET, RESTART, RUN
from exec_wrapper.protocol.streams import CUT, DATA, END, SHUT, Event
from exec_wrapper.protocol.wire import REQUESTS_FAILING
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, crashes, order, reply_to
from tests.exec_wrapper.adapters.daemons.kept_cell import STREAM_SITE, Listener, ask, begin, post
from tests.exec_wrapper.adapters.outside.replicas import body

pytestmark = pytest.mark.slow


@pytest.fixture
def listener(cell: DaemonCell) -> Listener:
    begin(cell, codes=[STREAM_SITE] * 2)
    return Listener(cell)


def rings(cell: DaemonCell) -> list[tuple[str, int]]:
    found = [streams.decode_ring(one.text) for one in cell.active[0].take_notices() if one.kind == streams.RING]
    return [(one.listener[0], one.delay_ms) for one in found]


def test_messages_reach_the_streams_of_all_listeners_in_order(cell: DaemonCell, listener: Listener) -> None:
    other = Listener(cell, "b")
    socket, events = listener.open("ws(self)"), other.open("events(self)")
    listener.visit(), other.visit(), rings(cell)
    listener.visit(Event(DATA, socket, b"one"))
    assert (listener.body(socket), rings(cell)) == (b"one", [("b", 0)])
    ask(cell, "say(b'two') or later(1, lambda: say(b'three'))")
    cell.now_us += 2_000_000
    order(cell, RUN), listener.visit(), other.visit()
    assert listener.output[socket].endswith(b"\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\nonetwothree")
    assert other.output[events].endswith(b"chunked\r\n\r\n3\r\none\r\n3\r\ntwo\r\n5\r\nthree\r\n")
    update_count = len(cell.updates)
    assert (listener.visit().events, len(cell.updates)) == (b"", update_count)


def test_a_reply_that_waits_delays_no_other(cell: DaemonCell, listener: Listener) -> None:
    assert body(listener.ask("time.sleep(0.005) or 'soon'")[1]) == "'soon'"
    polling, sleeping = listener.open("bell.wait()"), listener.open("time.sleep(0.1) or 'late'")
    listener.visit()
    assert 80 <= rings(cell)[-1][1] <= 100
    assert ask(cell, "bell.set()") is None
    cell.now_us += 100_000
    listener.visit()
    assert [listener.body(polling), listener.body(sleeping)] == [b"True", b"'late'"]
    assert listener.ends == {polling: END, sleeping: END}


def test_late_errors_raise_the_alarm_and_a_late_success_ends_it(cell: DaemonCell, listener: Listener) -> None:
    for status, count, texts in ((500, ERRORS_MIN, ["status 500"]), (200, 1, [""])):
        for _ in range(count):
            listener.open(f"time.sleep(1) or self.wfile.write(b'HTTP/1.1 {status} Late\\r\\n\\r\\n')")
        assert REQUESTS_FAILING not in [one.kind for one in cell.active[0].take_notices()]
        cell.now_us += 2_000_000
        listener.visit()
        assert [one.text for one in cell.active[0].take_notices() if one.kind == REQUESTS_FAILING] == texts


def test_a_long_reply_takes_turns_with_other_streams(cell: DaemonCell, listener: Listener) -> None:
    long, socket = listener.open("bell.wait() and 'x' * 9_000_000"), listener.open("ws(self)")
    ask(cell, "bell.set()")
    listener.visit(Event(DATA, socket, b"a"))
    listener.visit(), listener.visit()
    assert (listener.body(socket), listener.ends) == (b"a", {})
    while long not in listener.ends:
        listener.visit()
    assert listener.body(long) == b"'" + b"x" * 9_000_000 + b"'"


def test_the_server_gets_all_input_before_it_learns_that_a_client_has_gone(cell: DaemonCell, listener: Listener):
    socket = listener.open("ws(self, on_input=notes.append)")
    listener.visit(Event(DATA, socket, b"x" * 200_000), Event(END, socket))
    assert ask(cell, "sum(map(len, notes)), gone") == (200_000, [1])


def test_a_server_can_answer_after_the_end_of_its_input_or_take_its_client_for_gone(listener: Listener) -> None:
    socket = listener.open("ws(self, on_input=notes.append) or self.wfile.write(b''.join(notes)) and sys.exit()")
    answered, dropped = listener.open("self.rfile.read()"), listener.open("self.rfile.read() or sys.exit()")
    listener.visit(Event(DATA, socket, b"x" * 200_000), *(Event(SHUT, one) for one in (socket, answered, dropped)))
    assert (listener.body(socket), listener.body(answered), listener.output[dropped]) == (b"x" * 200_000, b"b''", b"")
    assert listener.ends == {socket: END, answered: END, dropped: CUT}


def test_a_client_with_http_1_0_gets_each_part_at_once(cell: DaemonCell, listener: Listener) -> None:
    request = post("stay(self, b'HTTP/1.0 200 OK')").replace(b"HTTP/1.1", b"HTTP/1.0", 1)
    reply_to(cell, streams.tagged(request, streams.Tag(listener.name, name := "e" * 16)))
    ask(cell, "say(b'part')"), listener.visit()
    assert listener.output[name].endswith(b"\r\nConnection: close\r\n\r\npart")


def test_a_server_that_reads_late_still_gets_all_input(cell: DaemonCell, listener: Listener) -> None:
    socket = listener.open("ws(self, on_input=lambda data: bell.wait() and notes.append(data))")
    listener.visit(Event(DATA, socket, b"x" * 2_000_000), Event(END, socket))
    ask(cell, "bell.set()")
    assert ask(cell, "sum(map(len, notes)), gone") == (2_000_000, [1])


def test_a_server_that_never_reads_loses_the_stream_of_a_client_that_has_gone(cell: DaemonCell, listener: Listener):
    socket = listener.open("ws(self, on_input=lambda data: bell.wait() and notes.append(data))")
    listener.visit(Event(DATA, socket, b"x" * 2_000_000), Event(END, socket))
    for _ in range(7):
        cell.now_us += 5_000_000
        assert listener.visit().token
    ask(cell, "bell.set()")
    assert ask(cell, "sum(map(len, notes)) < 2_000_000, gone") == (True, [1])


def test_only_a_websocket_takes_input(cell: DaemonCell, listener: Listener) -> None:
    events = listener.open("events(self)")
    listener.visit(Event(DATA, events, b"GET /refused"))
    assert (listener.ends, b"refused" in listener.output[events]) == ({events: CUT}, False)


@pytest.mark.parametrize("is_silent", [True, False])
def test_the_end_of_a_lease_closes_its_streams(cell: DaemonCell, listener: Listener, is_silent: bool) -> None:
    other = Listener(cell, "b")
    listener.open("ws(self) or say(b'left')")
    staying = other.open("ws(self)")
    for _ in range(8 if is_silent else 0):
        cell.now_us += 5_000_000
        other.visit()
    visited = listener.visit(starts_over=not is_silent)
    assert (visited.token, visited.events, other.visit().token) == ("", b"", other.token)
    assert other.body(staying) == b"left"  # No request or timer was needed.
    assert ask(cell, "len(peers), gone") == (1, [1])


def test_a_listener_that_has_missed_output_gets_none_that_follows(cell: DaemonCell, listener: Listener) -> None:
    socket = listener.open("ws(self)")
    listener.visit()
    listener.receipt = ".0"
    ask(cell, "say(b'next')")
    assert (listener.visit().token, listener.body(socket)) == ("", b"")


def test_a_restart_delivers_the_last_output_and_closes_the_streams(cell: DaemonCell, listener: Listener) -> None:
    socket, events = listener.open("ws(self)"), listener.open("events(self)")
    soon, never = listener.open("time.sleep(6) or say(b'last')"), listener.open("bell.wait()")
    source = listener.ask_for_events()
    assert order(cell, RESTART) == 200
    assert listener.visit().token == ""
    assert listener.ends == {socket: CUT, events: CUT, source: END, soon: END, never: CUT}
    assert [listener.body(one) for one in (socket, source, soon)] == [b"last", b"4\r\nlast\r\n0\r\n\r\n", b"None"]
    assert (listener.output[never], crashes(cell)) == (b"", [])


def test_after_a_crash_the_recorded_output_comes_with_another_token(cell: DaemonCell, listener: Listener) -> None:
    socket, token = listener.open("ws(self)"), listener.token
    ask(cell, "say(b'kept')")
    order(cell, RESET), listener.open("ws(self)")
    assert listener.visit().token == listener.token != token
    assert listener.body(socket) == b"kept"


def test_input_waits_during_a_hold_but_output_does_not(cell: DaemonCell, listener: Listener) -> None:
    socket = listener.open("ws(self)")
    assert b"needs-gateway" in listener.ask("say(b'before') or call('a')")[1]
    listener.visit()
    assert not listener.visit(Event(DATA, socket, b"during")).has_taken_input
    cell.start_gateway()
    cell.wait(3)
    assert listener.visit(Event(DATA, socket, b"after")).has_taken_input
    assert listener.body(socket) == b"beforeafter"


def test_a_server_with_one_worker_gets_no_stream(cell: DaemonCell) -> None:
    begin(cell, codes=[STREAM_SITE] * 2, change=lambda kept: replace(kept, has_one_worker=True))
    listener = Listener(cell)
    assert b"endless-reply" in listener.ask("events(self)")[1]
    assert body(listener.ask("time.sleep(0.05) or gone")[1]) == "[1]"


def test_a_websocket_whose_first_output_is_too_large_is_refused(cell: DaemonCell, listener: Listener) -> None:
    for replica in cell.active:
        replica.limit_results(100_000)
    socket = listener.open("ws(self, greeting=bytes(200_000))")
    listener.visit()
    assert (listener.output[socket][:12], listener.ends) == (b"HTTP/1.1 502", {socket: END})
