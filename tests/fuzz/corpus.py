"""The traffic that is mutated, channel by channel: real bytes of real encoders, made at the start."""

from collections.abc import Sequence

import msgspec

from agreement.changes import Batch, Entry, ServerJoined, ServerLeft, encode_batch
from agreement.identifiers import MemberId
from agreement.paxos.messages import Message
from exec_wrapper.examples import key_value_commands as commands
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.protocol.framing import encode_frame
from exec_wrapper.protocol.wire import (
    READS_TOKEN,
    ApplyUpdates,
    CancelState,
    Execute,
    Failed,
    Hello,
    NextPart,
    Notice,
    OmitUpdates,
    Ping,
    Read,
    ReadDetached,
    Rewind,
    Rewound,
    SetPart,
    SetState,
    Stage,
    Sync,
    SyncBefore,
    TakeState,
    ToWrapper,
    Triable,
    Tried,
    Try,
)
from exec_wrapper.session import Session
from replica_manager.core.cell import entries
from replica_manager.core.cell.entries.images import RejectImage, ReplyDisputed
from replica_manager.protocol import control_messages, framed_messages
from replica_manager.protocol.health import ClockReading
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.peer_messages import (
    FetchPart,
    FetchResult,
    FetchUpdates,
    Links,
    Overloaded,
    Part,
    PeerMessage,
    Position,
    Reads,
    ReadVotes,
    Relay,
    Result,
    ResultPart,
    ResultReceived,
    Returned,
    StableNotice,
    StateDigests,
    StatusMessage,
    Updates,
    UpdatesDropped,
    Votes,
)
from replica_manager.server.peers.codec import PeerCodec
from replica_manager.server.peers.hello import DEFAULT_HELLO, greeting_of
from replica_manager.server.peers.hello import Hello as PeerHello
from replica_manager.server.peers.link import join_frames
from tests.fuzz.recorded_agreement import rare_messages, record_agreement
from tests.replica_manager.records.state_files.memory_file import file_of

FRAME_BYTES_MAX = 8 * 1024
"""Limit of the parsers under test: small, so that mutants of a few kilobytes cross it."""
EPOCH = b"0123456789abcdef"
HELLO = greeting_of(DEFAULT_HELLO)
"""With which a link between members begins."""
CLIENT = (17).to_bytes(8) + bytes(range(16))


def service_requests() -> list[bytes]:
    """Return requests to the key-value service."""
    return [
        commands.encode_set(b"key", b"value"),
        commands.encode_get(b"key"),
        commands.encode_append(b"key", b"more" * 30),
        commands.encode_delete(b"key"),
        commands.encode_compare_and_set(b"key", b"new", b"value"),
        commands.encode_compare_and_set(b"key", b"new", None),
        commands.encode_scan(b"", 100),
        commands.encode_echo(b"x" * 100),
        commands.encode_stamp(b"when"),
    ]


def http_requests() -> list[bytes]:
    """Return single and pipelined HTTP requests."""
    get = b"GET /items?id=1&x=%20 HTTP/1.1\r\nHost: shop.example:8080\r\nUser-Agent: a/1\r\nAccept: */*\r\n\r\n"
    post = (
        b"POST /bid HTTP/1.1\r\nHost: shop.example\r\nContent-Type: application/x-www-form-urlencoded\r\n"
        b"Content-Length: 27\r\nConnection: keep-alive\r\n\r\nitem=17&bid=100&user=alice1"
    )
    chunked = (
        b"POST /sell HTTP/1.1\r\nHost: shop.example\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"4\r\nwiki\r\n5;a=b\r\npedia\r\n10\r\n0123456789abcdef\r\n0\r\n\r\n"
    )
    old = b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
    asking = b"PUT /a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\nhello"
    last = b"HEAD /b HTTP/1.1\r\nHost: x\r\nConnection: close\r\nCookie: a=b; c=d\r\n\r\n"
    return [get, post, chunked, old, asking, last, b"\r\n" + get, get + post, post + chunked + get]


def framed_requests() -> list[bytes]:
    """Return messages of framed clients."""
    opening = framed_messages.encode(framed_messages.OpenClient(1 << 40))
    requests = [
        framed_messages.encode(framed_messages.Request(CLIENT, number + 1, payload))
        for number, payload in enumerate(service_requests())
    ]
    checked = framed_messages.encode(framed_messages.Authenticated(CLIENT, 1, b"request", bytes(16)))
    return [opening, *requests, checked, opening + requests[0], b"".join(requests[:4])]


def framed_answers() -> list[bytes]:
    """Return messages of a server to its clients."""
    opened = framed_messages.encode(framed_messages.ClientOpened(1 << 40, CLIENT))
    refused = framed_messages.encode(framed_messages.ClientOpened(2, b""))
    replies = [
        framed_messages.encode(framed_messages.Reply(CLIENT, 3, outcome, b"reply" * outcome)) for outcome in range(7)
    ]
    return [opened, refused, *replies, opened + replies[0]]


def cell_entries() -> list[bytes]:
    """Return entries that managers order."""
    made: list[entries.CellEntry] = [
        entries.OpenClient(bytes(range(16)), 5),
        *(entries.Request(CLIENT, 1, 1_700_000_000_000_000, bytes(16), payload) for payload in service_requests()[:3]),
        entries.Stopped("s0.g1", "its channel ended: link_closed", 17),
        entries.Offer("s1.g2", 3, 18),
        entries.Fragment(1, 2, 900, 300, 1_700_000_000_000_000, bytes(300)),
        entries.Progress(1000, 990, 950, 0, b""),
        entries.Progress(3000, 2990, 2950, 2048, bytes(range(32))),
        entries.RecoveryPoint("checkpoint", 44, 1 << 50),
        entries.PointClosed(45, [("s0.g1", bytes(32)), ("s1.g1", bytes(32))]),
        entries.Stalled(17, 18, ["s0.g1"], 1, True),
        entries.Convicted("s1.g1", 17, "its vote on 17 differs", 18),
        entries.Suspected("s1.g1", "no vote on 17 in time", 18),
        entries.Promote("s1.g2", 19),
        entries.Demote("s1.g2", 20),
        entries.RepairPoint(["s1.g3"], 0, 21),
        entries.DomainReady("s1.g3", 22, 30),
        entries.Resolve(17, "skip", 1 << 50),
        entries.Consent(17, True, True),
        entries.RestartBegun(31),
        entries.Restarted("s1.g3", 30, 31, 1_700_000_000_000_000),
        entries.RecoveryPoint("recovery", 40, 2),
        entries.RecoveryBegun("resilient", 2, 1 << 50),
        entries.NextBooted("s1.g4", 2),
        entries.Cloned("s1.g5", "1@20", 2, 30, "shop-1", 1),
        entries.Switch("s1.g4", 41),
        entries.RecoveryAborted(2, "states do not come in time"),
        entries.SettleImage(1, "key-value-3fa9c2d1e0b7", 1),
        entries.RollOutBegun(1 << 50, [(0, "key-value-0b7d1e03fa9c"), (1, "key-value-0b7d1e03fa9c")]),
        entries.RecoveryBegun("resilient", 3, 0, 1, "active", "key-value-0b7d1e03fa9c"),
        entries.ProveImage("s1.g5", 1, 100),
        entries.HaltRollOut(1, "s1.g5 was convicted"),
        entries.VersionRaised(2, 50),
        entries.VersionForced(6),
        entries.SkipConsent(17, 3, True, ["s0.g1"], True),
        entries.Settle(17, "", b"reply", b"update"),
        entries.Void(17, "disagreement"),
        entries.Dissented("s0.g1", 41),
        entries.Ended("s0.g1", "its process ended", 41, 17, 19),
        entries.Retire("s0.g1", "retired by an operator", 41),
        entries.RebootWanted(41, 2),
        entries.Paused(42, 17),
        entries.Resuming("s1.g3", "s1.g1", 1),
        entries.ClockAccepted(1_700_000_000_000_000),
        entries.AutoResolve(17, "skip", 3),
        ReplyDisputed(17, 41, bytes(32)),
        RejectImage("shop-0123456789ab"),
    ]
    return [entries.encode_entry(entry) for entry in made]


def batches() -> list[bytes]:
    """Return the values of slots."""
    agreed = tuple(Entry(number % 2, 1, number + 1, raw) for number, raw in enumerate(cell_entries()))
    return [
        encode_batch(Batch(agreed)),
        encode_batch(Batch(agreed[:2], ServerLeft(1, False))),
        encode_batch(Batch((), ServerJoined(1, 9, b"s1.g3 s1.g4"))),
        encode_batch(Batch()),
    ]


def peer_messages() -> list[PeerMessage]:
    """Every kind of message between members, recorded or with all fields set."""
    payloads = cell_entries()
    digest = bytes(range(32))
    agreement: list[Message] = record_agreement(payloads) + rare_messages(payloads)
    return [
        *agreement,
        Votes("s1.g1", [17, 18, 20], digest * 3),
        StableNotice([17, 18], digest * 2),
        FetchResult(17, digest),
        Result(17, b"reply" * 20, b"update"),
        StateDigests("s1.g2", 100, 3, [digest] * 4, True, digest),
        Position(1000, 998),
        FetchPart(100, "s1.g2", 3),
        Part(100, "s1.g2", 3, b"part of a state"),
        StatusMessage("learning", 1000),
        Relay(payloads[0]),
        Returned(1, 1),
        Overloaded(),
        FetchUpdates(3, 9, 0, 1024),
        Updates(3, 9, [(4, b"update")]),
        Updates(3, 4, [(4, b"date")], 2, 6),
        UpdatesDropped(5),
        Reads(1, bytes(16), 1000, 1_700_000_000_000_000, [b"GET / HTTP/1.1", b""]),
        ReadVotes(bytes(16), 1000, "s1.g2", [0, 1], [digest, b"d"]),
        ResultPart(1, 7, 2, 9, 0, b"part"),
        ResultReceived(1, 4),
        ClockReading(1_700_000_000_000_000, -250, is_steady=True),
        Links(1, [MemberId.server(1), MemberId.witness(0)]),
        Maintenance(is_on=True),
    ]


def peer_codec() -> PeerCodec[PeerMessage]:
    """The codec of the peer channel, with the limit of this corpus."""
    return PeerCodec(PeerMessage, FRAME_BYTES_MAX)


def peer_frames() -> list[bytes]:
    """Frames between members: each message alone, and many together."""
    codec = peer_codec()
    encoded = [codec.encode(message) for message in peer_messages()]
    return [*(frame for one in encoded for frame in codec.frames([one])), *codec.frames(encoded[-40:])]


def peer_stream() -> list[bytes]:
    """Frames as they follow each other inside a link."""
    frames = peer_frames()
    return [
        join_frames([HELLO, *frames[:2]]),
        *(join_frames(frames[index : index + 3]) for index in range(0, 60, 3)),
    ]


def other_hellos() -> list[bytes]:
    """Return the greetings of members with other protocol versions."""
    said = [PeerHello(1, 6, "0.5.0"), PeerHello(6, 7, "0.6.dev1"), PeerHello(1, 7, "1.0"), PeerHello(2, 300, "")]
    return [greeting_of(hello) for hello in said]


def _conversation() -> list[ToWrapper]:
    payloads = service_requests()
    executes = [
        Execute(number, number + 1, 1_700_000_000_000_000 + number, bytes(32), payload)
        for number, payload in enumerate(payloads)
    ]
    count = len(executes)
    update = b"P" + commands.encode_field(b"key") + commands.encode_field(b"value")
    applied = ApplyUpdates(count, count + 3, ((count + 1, update), (count + 3, update)))
    state = b"".join(commands.encode_field(field) for field in (b"key", b"value"))
    return [
        Ping(7),
        *executes,
        Ping(READS_TOKEN),
        Read(1, count + 1, 1_700_000_000_000_000, bytes(32), commands.encode_get(b"key")),
        Read(2, count + 1, 1_700_000_000_000_000, bytes(32), commands.encode_delete(b"key")),
        applied,
        Sync(),
        OmitUpdates(),
        TakeState(count + 3, count + 4, 1),
        NextPart(4),
        CancelState(count + 4),
        SetState(count + 4, 1),
        SetPart(0, False, state[:9]),
        SetPart(1, True, state[9:]),
    ]


def to_wrapper_stream() -> list[bytes]:
    """What a manager sends to a wrapper: each frame behind a Hello, and a whole conversation."""
    hello = encode_frame(Hello(EPOCH, FRAME_BYTES_MAX, 1024))
    frames = [encode_frame(message) for message in _conversation()]
    rewinding = hello + encode_frame(SyncBefore(1)) + encode_frame(Rewind(1))
    trying = encode_frame(Stage(1, b"update")) + encode_frame(Try(2, 3, bytes(32), b"request"))
    return [hello, *frames, *(hello + frame for frame in frames[:3]), hello + b"".join(frames), rewinding, trying]


def from_wrapper_stream() -> list[bytes]:
    """What a real wrapper answered to that conversation; the echo of `EPOCH` first."""
    session = Session(KeyValueAdapter(snapshot="blocking"), "image-1", _no_more_input, None)
    session.feed(encode_frame(Hello(EPOCH, FRAME_BYTES_MAX, 1024)))
    for message in _conversation():
        session.feed(encode_frame(message))
    answers: list[bytes] = []
    while session.step():
        answers.append(session.take_output())
    answers = [answer for answer in answers if answer] + [encode_frame(Rewound(1)), encode_frame(Notice("a", "b"))]
    answers += map(encode_frame, (ReadDetached(1), Triable(), Tried(2, b"reply", b"update")))
    failed = encode_frame(Failed("the service broke"))
    hello = answers[0]
    return [*answers, *(hello + answer for answer in answers[1:]), hello + b"".join(answers[1:]), hello + failed]


def _no_more_input() -> None:
    raise AssertionError("the whole state was fed")


def control_lines() -> list[bytes]:
    """Return the requests of operator commands."""
    asked: Sequence[tuple[str, dict[str, object]]] = [
        ("status", {}),
        ("explain", {"sequence": 17}),
        ("events", {"since_id": 3, "limit": 50, "kinds": ["peer_up", "client_rejected"], "follow": False}),
        ("events", {"limit": 10}),
        ("nonsense", {"a": [1, 2.5, None, True, {"b": "c"}]}),
    ]
    lines = [
        control_messages.encode(control_messages.Request(number, method, dict(params)))
        for number, (method, params) in enumerate(asked)
    ]
    return [*lines, b"".join(lines), msgspec.json.encode({"id": 1, "method": "status"}) + b"\n"]


def admin_requests() -> list[bytes]:
    """Return the requests of scrapers and load balancers."""
    return [
        b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
        b"GET /metrics?a=b HTTP/1.1\r\nHost: x\r\nAccept: text/plain\r\nUser-Agent: Prometheus\r\n\r\n",
        b"HEAD /healthz HTTP/1.0\r\n\r\n",
        b"POST /metrics HTTP/1.1\r\nContent-Length: 0\r\n\r\n",
    ]


def state_files() -> list[bytes]:
    """Return complete state files with one part and with many."""
    return [file_of([b""]), file_of([b"row %d" % number for number in range(40)]), file_of([bytes(4096), b"end"])]
