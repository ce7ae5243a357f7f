"""Who can get the mark of a checked request into the cell, on each listener of a server.

The listeners, the proxy's client and the cell state are real. The service behind them is a fake.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from agreement.identifiers import MemberId
from exec_wrapper.protocol import checked_requests as checked
from exec_wrapper.protocol import groups
from exec_wrapper.protocol import operator_requests as operator
from exec_wrapper.protocol.wire import GATEWAY_PREFIX
from images.services.front_key import SEPARATOR, signing_keys
from replica_manager.admin.pki import keys
from replica_manager.admin.pki.proxies import ensure_proxy_key
from replica_manager.byzantine.settings import Application
from replica_manager.client.failover_client import FailoverClient
from replica_manager.client.front_link import FrontLink
from replica_manager.config.loader import load
from replica_manager.config.member_addresses import framed_address, public_address
from replica_manager.config.schema import FrontSection
from replica_manager.core.cell.entries import VersionRaised
from replica_manager.deploy.machine.cell import loopback_members
from replica_manager.intake.kept_sockets import KeptSockets
from replica_manager.protocol import framed_messages as framed
from replica_manager.protocol.framed_messages import OPEN_SESSION, TAKES_CHECKED, Authenticated, FramedError, Request
from replica_manager.protocol.front_sessions import Opening, Session, accept
from replica_manager.protocol.large_values import LARGE_BYTES, MemoryBuffer
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.protocol.version import CHECKED_REQUESTS_SINCE
from replica_manager.proxy.link import LinkKey, dial_plain
from replica_manager.server.checked_intake import CheckedIntake
from replica_manager.server.control.service_requests import submit
from replica_manager.server.group_ports import GroupIntake
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.listeners import ClientPorts, ProcessSockets, ServerListeners
from replica_manager.server.peers.proxy_judge import CellProxies
from replica_manager.server.peers.tls import peer_credentials
from replica_manager.server.tally import Tally
from replica_manager.system import event_loop
from tests.replica_manager.core.cell.transitions.rolling_cell import NEW, Cell
from tests.replica_manager.intake.served_port import ServicePort

CELL, SERVER, CLIENT = "shop", MemberId.server(0), bytes(24)
KEY, OTHER = b"the front key", b"another key"
PUBLIC, OTHER_PUBLIC = (signing_keys(line)[0].public_key().public_bytes_raw() for line in (KEY, OTHER))
BODY = b"POST /sql/write HTTP/1.1\r\nHost: sql\r\nContent-Length: 0\r\n\r\n"
READ, WRITE = (checked.encode_mark([PUBLIC], is_read=is_read) + BODY for is_read in (True, False))
LISTENERS = ("framed", "http", "http, untrusted", "front")
"""`http` has an HTTP port and a framed one. A `front` has only the latter, for proxies with a key of the cell."""


class Line:
    """A connection to the framed port."""

    def __init__(self, transport: asyncio.Transport, reader: asyncio.StreamReader) -> None:
        self.transport, self._reader = transport, reader

    async def ask(self, message: framed.ToServer) -> framed.Reply | None:
        """Return None if the server closes the connection."""
        self.transport.write(framed.encode(message))
        try:
            size = int.from_bytes(await self._reader.readexactly(framed.LENGTH_BYTES))
        except asyncio.IncompleteReadError, ConnectionError:
            return None
        return framed.decode_to_client(await self._reader.readexactly(size))

    async def open(self, key: bytes = KEY) -> Session:
        opening = Opening(signing_keys(key))
        return opening.finish((await self.ask(Request(OPEN_SESSION, 0, checked.PREFIX + opening.data))).payload)

    async def offer(self) -> bytes:
        """Ask twice, since the first question may only make the server ask the image."""
        await self.ask(TAKES_CHECKED)
        await self.ask(Request(CLIENT, 1, BODY))
        await self.ask(Request(CLIENT, 2, BODY))
        return (await self.ask(TAKES_CHECKED)).payload

    async def outcome(self, session: Session, payload: bytes) -> Outcome | None:
        reply = await self.ask(session.authenticate(Request(CLIENT, 3, payload)))
        return reply and Outcome(reply.outcome)


class Server:
    """The client ports of one server."""

    def __init__(self, directory: Path, listener: str = "framed") -> None:
        self.cell, self.service = Cell(), ServicePort(self._answer)
        self.cell.order(VersionRaised(CHECKED_REQUESTS_SINCE, 0))
        self.key_reply, self.is_archiving, self.takes_checked = checked.encode_key_reply(PUBLIC), False, True
        self._listener, self._keys, self._lines = listener, directory / "keys", list[Line]()
        is_http = listener != "framed"
        text = f'[cell]\nname = "{CELL}"\nnetwork = "loopback"\n[limits]\nrequest_bytes_max = {4 * LARGE_BYTES}\n'
        text += f'[service]\nimage = "key-value"\nlisten = "{"http" if is_http else "framed"}"\n'
        text += "[http]\nforwarded_headers = true\n" * is_http + loopback_members(is_http=is_http)
        (directory / "spare.toml").write_text(text)
        self.config, self.dial = load(directory / "spare.toml"), dial_plain
        if listener == "front":
            self.config = replace(self.config, front=FrontSection(domains=["shop.test"]))
            keys.init(self._keys, CELL)
            keys.issue(self._keys, CELL, SERVER)
            self.dial = LinkKey(ensure_proxy_key(self._keys, CELL, "web"), CELL).dial
        self.address = framed_address(self.config, 0)

    def _answer(self, submission: Submission) -> tuple[Outcome, bytes]:
        is_question = submission.payload == checked.KEY_QUESTION
        return Outcome.ANSWERED, self.key_reply if is_question else b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"

    @property
    def entered(self) -> list[bytes]:
        """What has reached the cell with a mark anywhere in it."""
        return [bytes(one.payload) for one in self.service.submissions if checked.PREFIX in bytes(one.payload)]

    async def connect(self) -> Line:
        reader = asyncio.StreamReader()
        self._lines.append(Line(await self.dial(asyncio.StreamReaderProtocol(reader), self.address), reader))
        return self._lines[-1]

    def client(self, *others: Server) -> FailoverClient:
        new_front = partial(FrontLink, signing_keys(KEY))
        return FailoverClient([one.address for one in (self, *others)], dial=self.dial, new_front=new_front)

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        def record(*_: object, **__: object) -> None:
            pass

        def last_request(_: bytes) -> tuple[int, int]:
            return 0, 0

        judge, lifecycle = CellProxies(CELL, peer_credentials(self._keys, CELL, SERVER)), Lifecycle(record, 0)
        listeners = ServerListeners(self.config, MemoryBuffer, record, dict, judge, last_request, lambda _: False)
        if self._listener == "http, untrusted":  # as if the client were on another machine
            listeners._is_trusted = lambda _: False
        checks = CheckedIntake(
            self.service,
            self.cell.state,
            has_images=True,
            archives_requests=lambda: self.is_archiving,
            order=partial(submit, self.service),
            spawn=lifecycle.spawn,
        )
        envelopes = GroupIntake(self.service, lambda: True, last_request, Tally(lambda: True))
        sockets = ProcessSockets(kept=KeptSockets())
        async with contextlib.AsyncExitStack() as stack:
            parts = (listeners, self.service, sockets, lifecycle, stack, record, record, envelopes)
            await ClientPorts(self.config, 0, *parts, checks if self.takes_checked else None).open()
            try:
                yield
            finally:
                for line in self._lines:
                    line.transport.abort()
                sockets.kept.close()
                await event_loop.cancel_all(lifecycle._tasks)

    def run(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            uncaught: list[object] = []
            asyncio.get_running_loop().set_exception_handler(lambda _, context: uncaught.append(context))
            async with asyncio.timeout(120), self.serving():
                await scenario()
            assert not uncaught

        event_loop.run(main())


@pytest.fixture(params=LISTENERS)
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Server:
    return Server(tmp_path, request.param)


def test_n2_a_proxy_with_the_front_key_is_served_on_every_framed_port(server: Server) -> None:
    payloads = [READ, WRITE, WRITE + bytes(2 * LARGE_BYTES)]

    async def scenario() -> None:
        session = await (line := await server.connect()).open()
        assert await line.offer() == checked.PREFIX
        assert [await line.outcome(session, payload) for payload in payloads] == [Outcome.ANSWERED] * 3

    server.run(scenario)
    assert server.entered == payloads
    assert [one.payload for one in server.service.submissions].count(checked.KEY_QUESTION) == 1


@pytest.mark.parametrize("has_session", [False, True])
def test_n1_no_framed_port_takes_a_mark_in_an_ordinary_request(server: Server, has_session: bool) -> None:
    async def scenario() -> None:
        line = await server.connect()
        if has_session:
            await line.open()
            await line.offer()
        for payload in (READ, WRITE, checked.KEY_QUESTION, groups.encode_envelope([BODY, WRITE])):
            for client, number in ((CLIENT, 5), (CLIENT, 0), (OPEN_SESSION, 1), (TAKES_CHECKED.client, 1)):
                assert (await line.ask(Request(client, number, payload))).outcome == Outcome.MALFORMED

    server.run(scenario)
    assert server.entered == []


def test_n1_the_http_port_takes_no_mark(tmp_path: Path) -> None:
    server = Server(tmp_path, "http")

    async def scenario() -> None:
        for payload in (WRITE, b"\r\n" + WRITE, BODY + WRITE):
            reader, writer = await asyncio.open_connection(*public_address(server.config, 0))
            writer.write(payload)
            assert b"HTTP/1.1 400 " in await reader.read()
            writer.close()

    server.run(scenario)
    assert server.entered == []


@pytest.mark.parametrize("is_http", [False, True])
def test_n1_pbft_and_rebft_take_no_mark_from_a_client(is_http: bool) -> None:
    is_well_formed = partial(Application(is_http=is_http).is_well_formed, "proxy")
    assert [is_well_formed(payload) for payload in (BODY, READ, WRITE)] == [True, False, False]


def test_n1_no_other_kind_of_request_has_a_mark_and_a_mark_is_no_other_kind() -> None:
    kinds = (operator.COMMAND, operator.JOB, operator.SCHEDULE, operator.OUTBOX, operator.LOSSES)
    text = WRITE.decode(errors="replace")
    others = [operator.OperatorRequest(kind, text, [text], text).encode() for kind in kinds]
    others += [operator.encode_quota_request(1), operator.encode_name_search(1, 0, 0), GATEWAY_PREFIX + WRITE]
    others += [groups.encode_envelope([BODY], [text])]
    assert not any(map(checked.is_checked, others))
    command = operator.OperatorRequest(operator.COMMAND, "psql").encode()
    arguments = command.partition(b"\r\n")[2]
    assert operator.decode_operator_request(command) is not None
    assert operator.decode_operator_request(checked.encode_mark([b" " * 32], is_read=False) + arguments) is None
    assert not groups.can_be_member(WRITE)


def test_n2_a_proxy_with_another_key_gets_nothing_ordered(server: Server) -> None:
    async def scenario() -> None:
        session = await (line := await server.connect()).open(OTHER)
        assert await line.offer() == b""
        assert await line.outcome(session, session.write_mark + BODY) is Outcome.MALFORMED
        assert await line.outcome(session, WRITE) is None, "it has not proven the key in this mark"

    server.run(scenario)
    assert server.entered == []


@pytest.mark.parametrize("key", [KEY + SEPARATOR + OTHER, OTHER + SEPARATOR + KEY])
def test_n2_either_key_of_a_rotation_is_enough(tmp_path: Path, key: bytes) -> None:
    server = Server(tmp_path)

    async def scenario() -> None:
        session = await (line := await server.connect()).open(key)
        assert await line.offer() == checked.PREFIX
        assert await line.outcome(session, session.write_mark + BODY) is Outcome.ANSWERED

    server.run(scenario)
    (payload,) = server.entered
    assert all(checked.is_checked_for(public, payload) for public in (PUBLIC, OTHER_PUBLIC))


def test_n2_a_request_that_is_changed_or_sent_on_another_connection_ends_it(server: Server) -> None:
    changes: list[Callable[[Authenticated], Authenticated]] = [
        lambda sent: replace(sent, client=b"\1" + CLIENT[1:]),
        lambda sent: replace(sent, number=4),
        lambda sent: replace(sent, payload=READ),
        lambda sent: replace(sent, payload=WRITE + b"x"),
        lambda sent: replace(sent, code=sent.code[:-1]),
        lambda sent: replace(sent, code=b""),
    ]

    async def scenario() -> None:
        for change in changes:
            session = await (line := await server.connect()).open()
            assert await line.offer()
            assert await line.ask(change(session.authenticate(Request(CLIENT, 3, WRITE)))) is None
        opening = Opening(signing_keys(KEY))
        first, second = await server.connect(), await server.connect()
        answers = [await one.ask(Request(OPEN_SESSION, 0, checked.PREFIX + opening.data)) for one in (first, second)]
        session = opening.finish(answers[0].payload)
        assert await second.outcome(session, WRITE) is None, "it has only repeated the opening"
        assert await (await server.connect()).outcome(session, WRITE) is None, "it has no session"
        assert server.entered == []
        assert await first.outcome(session, WRITE) is Outcome.ANSWERED

    server.run(scenario)


def test_n2_a_session_gives_no_right_to_other_requests_of_a_manager(server: Server) -> None:
    command = operator.OperatorRequest(operator.COMMAND, "psql").encode()

    async def scenario() -> None:
        for payload in (command, checked.KEY_QUESTION, checked.PREFIX, WRITE[: checked.MARK_BYTES - 1], b"GET", b""):
            session = await (line := await server.connect()).open()
            assert await line.outcome(session, payload) is None

    server.run(scenario)
    assert server.service.submissions == []


def test_n2_an_invalid_opening_ends_the_connection(tmp_path: Path) -> None:
    server, valid = Server(tmp_path), Opening(signing_keys(KEY + SEPARATOR + OTHER)).data
    (key,), zero = signing_keys(KEY), bytes(32)
    openings = [
        b"",
        valid[:32],
        valid[:-1],
        valid + valid[-96:],
        zero + PUBLIC + key.sign(b"SPARE front session\0" + zero),
    ]
    openings += [valid[:at] + bytes([valid[at] ^ 1]) + valid[at + 1 :] for at in range(0, len(valid), 16)]

    async def scenario() -> None:
        for opening in openings:
            assert await (await server.connect()).ask(Request(OPEN_SESSION, 0, checked.PREFIX + opening)) is None
        assert await (await server.connect()).ask(TAKES_CHECKED) is None
        await (line := await server.connect()).open()
        assert await line.ask(Request(OPEN_SESSION, 0, checked.PREFIX + valid)) is None

    server.run(scenario)
    with pytest.raises(FramedError):
        Opening([key]).finish(zero)


@pytest.mark.parametrize("reason", ["older image", "older version", "roll-out", "unknown image"])
def test_n3_a_server_offers_nothing_unless_the_only_image_has_named_its_key(tmp_path: Path, reason: str) -> None:
    server = Server(tmp_path)
    if reason == "older image":
        server.key_reply = operator.UNKNOWN_REQUEST
    elif reason == "roll-out":
        server.cell.roll(0)
    else:
        server.cell = Cell(is_settled=reason == "older version")
        server.cell.order(VersionRaised(CHECKED_REQUESTS_SINCE - (reason == "older version"), 0))

    async def scenario() -> None:
        session = await (line := await server.connect()).open()
        assert (await line.offer(), await line.outcome(session, WRITE)) == (b"", Outcome.MALFORMED)

    server.run(scenario)
    assert server.entered == []
    assert (checked.KEY_QUESTION in [one.payload for one in server.service.submissions]) == (reason == "older image")


@pytest.mark.parametrize("reply", [operator.UNKNOWN_REQUEST, checked.encode_key_reply(OTHER_PUBLIC)])
def test_n3_a_server_asks_again_after_a_roll_out(tmp_path: Path, reply: bytes) -> None:
    """The new image is of an older release, or has another key. The proxy was idle, and has not asked since."""
    server = Server(tmp_path)

    async def scenario() -> None:
        session = await (line := await server.connect()).open()
        assert await line.offer()
        server.cell.finish_roll_out(NEW)
        server.key_reply = reply
        assert await line.outcome(session, WRITE) is Outcome.UNAVAILABLE
        assert (await line.offer(), await line.outcome(session, WRITE)) == (b"", Outcome.MALFORMED)

    server.run(scenario)
    assert server.entered == []


def test_n4_only_reads_are_taken_while_requests_may_be_archived(tmp_path: Path) -> None:
    server = Server(tmp_path)
    server.is_archiving = True

    async def scenario() -> None:
        session = await (line := await server.connect()).open()
        assert await line.offer() == checked.READ_PREFIX
        assert [await line.outcome(session, one) for one in (READ, WRITE)] == [Outcome.ANSWERED, Outcome.MALFORMED]
        async with server.client() as client:
            while not client.checked_mark(True):
                await asyncio.sleep(0.01)
            assert not client.checked_mark(False)

    server.run(scenario)
    assert server.entered == [READ]


def test_a_server_without_sessions_refuses_them_as_an_older_release_does(server: Server) -> None:
    server.takes_checked = False

    async def scenario() -> None:
        async with server.client() as client:
            session = await client.open_session()
            assert [(await session.request(one))[0] for one in (WRITE, BODY)] == [Outcome.MALFORMED, Outcome.ANSWERED]
            assert (client.checked_mark(True), client.core.repeated) == (b"", 0)
        assert await (await server.connect()).ask(Authenticated(CLIENT, 1, WRITE, bytes(16))) is None

    server.run(scenario)
    assert server.entered == []


def test_a_request_that_fails_over_keeps_its_payload_and_waits_for_the_new_session(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    first, second = Server(tmp_path / "a"), Server(tmp_path / "b")

    async def scenario() -> None:
        async with first.client(second) as client:
            async with first.serving():
                session = await client.open_session()
                while not client.checked_mark(False):
                    await asyncio.sleep(0.01)
                first.service.held = []
                answer = asyncio.ensure_future(session.request(client.checked_mark(False) + BODY))
                while not first.entered:
                    await asyncio.sleep(0.01)
            async with second.serving():
                assert (await answer)[0] is Outcome.ANSWERED

    event_loop.run(asyncio.wait_for(scenario(), 120))
    assert first.entered == second.entered == [WRITE]


def test_a_link_holds_a_checked_request_back_until_its_handshake_has_ended() -> None:
    sent: list[framed.ToServer] = []
    link = FrontLink(signing_keys(KEY), sent.append)
    link.send(Request(CLIENT, 1, WRITE))
    link.send(Request(CLIENT, 2, BODY))
    assert [one.number for one in sent] == [0, 2]
    session, answer = accept(sent[0].payload.removeprefix(checked.PREFIX))
    assert link.take(framed.Reply(OPEN_SESSION, 0, Outcome.ANSWERED, answer))
    assert (sent[2].number, session.is_authentic(sent[2])) == (1, True)
