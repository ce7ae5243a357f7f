"""When writes are grouped, what each member's client learns, and who may send an envelope (W1, W4)."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from exec_wrapper.protocol import groups
from exec_wrapper.protocol.wire import GATEWAY_PREFIX
from images.catalog import Catalog
from images.services.compiler import executes_groups
from replica_manager.admin.disputes.evidence import masked_evidence
from replica_manager.core.output import ClientReply
from replica_manager.intake.client_payloads import ClientPayloads
from replica_manager.intake.http_payloads import is_one_request
from replica_manager.intake.write_groups import GROUP_MS, PAUSE_MS, WriteGroups
from replica_manager.protocol.framed_messages import TAKES_GROUPS
from replica_manager.protocol.requests import Outcome, Submission, request_line
from replica_manager.server import group_ports
from replica_manager.server.group_ports import EnvelopePort, GroupingPort, GroupIntake
from replica_manager.server.tally import Tally
from replica_manager.services.site import open_site
from tests.replica_manager.core.lockstep_cell import RecordingSink


def post(name: object, size: int = 0) -> bytes:
    return f"POST /{name} HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n".encode() + bytes(size)


class Server:
    """The ports of an HTTP listener, in front of a cell that the test plays."""

    open_client = forget = None

    def __init__(self) -> None:
        self.is_offered, self.now_ms, self.last_number = True, 0.0, 0
        self.sent: list[tuple[Any, Submission]] = []
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.sink, self.tally = RecordingSink(), Tally(lambda: True)
        self.intake = GroupIntake(self, lambda: self.is_offered, lambda _: (self.last_number, 1), self.tally)
        self.writes = WriteGroups(self.intake.is_offered, lambda: self.now_ms, self._call_later)
        self.port = GroupingPort(EnvelopePort(self, self.intake), self.writes)

    def _call_later(self, delay_s: float, action: Callable[[], None]) -> None:
        self.timers.append((self.now_ms + 1000 * delay_s, action))

    def submit(self, sink: Any, submission: Submission) -> None:
        self.tally.arrivals[submission[:2]] = 0
        self.sent.append((sink, submission))

    def write(self, clients: str, number: int = 1, size: int = 0) -> None:
        for client in clients:
            self.port.submit(self.sink, Submission(client.encode(), number, post(client, size)))

    def wait(self, duration_ms: float) -> None:
        self.now_ms += duration_ms
        for timer in [one for one in self.timers if one[0] <= self.now_ms]:
            self.timers.remove(timer)
            timer[1]()

    def end(self, outcome: Outcome = Outcome.ANSWERED, count: int | None = None) -> None:
        """End the oldest submission. The reply to a request is the request itself."""
        sink, (client, number, payload) = self.sent.pop(0)
        members = groups.decode_envelope(payload)
        reply = b"" if outcome else groups.encode_replies(members[:count]) if members else payload
        self.tally.on_replies([ClientReply(sink, client, number, outcome, reply)])
        sink.replied(client, number, outcome, reply)

    @property
    def open(self) -> list[str]:
        members = (groups.decode_envelope(one.payload) or [one.payload] for _, one in self.sent)
        return ["".join(chr(member[6]) for member in each) for each in members]


def with_group() -> Server:
    server = Server()
    server.write("abcd")
    server.end()
    assert server.open == ["bcd"]
    return server


def test_a_single_client_never_waits() -> None:
    server = Server()
    for number in (1, 2, 3):
        server.write("a", number)
        assert (server.open, server.timers) == (["a"], [])
        server.wait(20)
        server.end()


def test_steady_writers_come_to_share_one_envelope() -> None:
    server = Server()
    server.write("abc")
    for number, clients in ((2, "a"), (3, "bca")):
        server.wait(20)
        server.end()
        server.write(clients, number)
        assert server.open == ["bca"]
    assert server.writes.requests_in(server.sent[0][1].payload) == [post(one) for one in "bca"]


def test_the_wait_and_the_size_of_a_group_are_limited() -> None:
    server = Server()
    server.write("abcdefghijklmnopq")
    server.write("rstuvw", size=16_000)
    server.write("x", size=groups.MEMBER_BYTES_MAX)
    server.wait(GROUP_MS)
    assert server.open == ["a", "bcdefghijklmnopq", "rstu", "x", "vw"]


def test_slow_writes_go_alone() -> None:
    server = Server()
    server.write("abc")
    server.wait(0.6 * GROUP_MS)
    server.end()
    assert server.open == ["b", "c"]


@pytest.mark.parametrize(
    ("outcome", "count"),
    [(Outcome.VOID, 0), (Outcome.SKIPPED, 0), (Outcome.MALFORMED, 0), *((Outcome.ANSWERED, n) for n in range(4))],
)
def test_w1_exactly_the_members_without_an_effect_go_again_and_each_counts_once(outcome: Outcome, count: int) -> None:
    server = with_group()
    server.end(outcome, count)
    assert server.open == list("bcd"[count:])
    while server.sent:
        server.end()
    assert server.sink.replies == [(one.encode(), 1, Outcome.ANSWERED, post(one)) for one in "abcd"]
    assert server.tally.report().requests == {"answered": 4, "refused": 0, "failed": 0}


@pytest.mark.parametrize("outcome", [Outcome.UNDECIDED, Outcome.DISPUTED, Outcome.REPLY_LOST])
def test_w1_no_member_goes_again_if_it_may_have_had_an_effect(outcome: Outcome) -> None:
    server = with_group()
    server.end(outcome)
    assert (server.open, [reply[2] for reply in server.sink.replies[1:]]) == ([], [Outcome.UNDECIDED] * 3)


def test_writes_go_alone_for_a_while_after_a_group_has_failed() -> None:
    server = with_group()
    server.end(Outcome.VOID)
    server.write("ef")
    server.wait(PAUSE_MS)
    server.write("gh")
    server.wait(GROUP_MS)
    assert server.open == [*"bcdef", "gh"]


def test_numbers_have_no_gaps_and_rise_even_if_they_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    for remembered, numbers in ((8, [2, 1]), (1, [3, 3])):
        monkeypatch.setattr(group_ports, "NUMBERS_MAX", remembered)
        server = with_group()
        server.end()
        for client in (b"e", b"b", b"c"):
            server.port.submit(server.sink, Submission(client, 2, b"GET /"))
        assert [one.number for _, one in server.sent[1:]] == numbers


def test_w4_waiting_writes_go_alone_when_the_offer_ends() -> None:
    server = Server()
    server.write("abc")
    server.is_offered = False
    server.end()
    assert server.open == ["b", "c"]


def test_w4_a_server_checks_every_envelope() -> None:
    server, valid = Server(), groups.encode_envelope([post(1), post(2)])
    trusted = EnvelopePort(server, server.intake, lambda member: is_one_request(member, 1000))
    ClientPayloads(server).submit(server.sink, Submission(b"a", 1, valid))
    assert not is_one_request(valid, 1000)
    for member in (post(1) + post(2), GATEWAY_PREFIX + b"Host: a\r\n\r\n", valid):
        trusted.submit(server.sink, Submission(b"a", 1, groups.encode_envelope([member])))
    server.is_offered = False
    trusted.submit(server.sink, Submission(b"a", 1, valid))
    trusted.submit(server.sink, Submission(TAKES_GROUPS.client, 0, TAKES_GROUPS.payload))
    assert (server.open, [reply[2] for reply in server.sink.replies]) == ([], [Outcome.MALFORMED] * 6)
    server.last_number = 1
    trusted.submit(server.sink, Submission(b"a", 1, valid))
    assert server.open == ["12"], "a repetition gets the first outcome"


def test_w4_only_suitable_services_get_the_mark(tmp_path) -> None:
    wordpress, database = (open_site(name, Catalog(tmp_path)).description for name in ("wordpress", "postgresql"))
    others = [database, replace(wordpress, server="kept"), replace(wordpress, reads=("POST /graphql",))]
    assert executes_groups(wordpress)
    assert not any(map(executes_groups, others))
    assert not group_ports.executes_groups(str(tmp_path), "missing-0123456789ab")


def test_events_and_evidence_name_the_members_without_their_secrets() -> None:
    server = Server()
    login = b"POST /login?key=hidden-0 HTTP/1.1\r\nCookie: id=hidden-1-cookie\r\n"
    login += b"Content-Type: application/x-www-form-urlencoded\r\n\r\npassword=hidden-2-word"
    server.write("ab")
    server.port.submit(server.sink, Submission(b"c", 1, login))
    server.end()
    envelope = server.sent[0][1].payload
    assert request_line(envelope) == "group of 2: POST /b, POST /login?key=*"
    reply = groups.encode_replies([b"HTTP/1.1 200 OK\r\nSet-Cookie: id=hidden-3-cookie\r\n\r\nwelcome"] * 2)
    shown = repr(masked_evidence(envelope, {b"vote": (reply, b"hidden-2-word hidden-3-cookie")}, bytes(32), 0))
    assert ("hidden" in shown, "welcome" in shown, "member 2" in shown) == (False, True, True)
