"""Every parser of bytes that others send, as a function of these bytes, with the errors that it documents.

Where a stream is cut must change nothing: stream parsers get each mutant whole and in two pieces, and the results are
compared.
"""

import asyncio
import re
import ssl
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from agreement.changes import decode_batch
from agreement.errors import MalformedMessage
from agreement.identifiers import MemberId
from agreement.paxos.messages import Accept, LogPart, Promise, decode_message
from exec_wrapper.errors import LinkClosed, WrapperError
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.protocol.framing import FrameDecoder, decode_from_wrapper, decode_to_wrapper
from exec_wrapper.protocol.nfs import name_search
from exec_wrapper.protocol.operator_requests import encode_name_search
from exec_wrapper.protocol.sql.wire import SqlError
from exec_wrapper.protocol.wire import WireError
from exec_wrapper.service_adapter import RequestContext
from exec_wrapper.session import Session
from images.services.front_key import SEPARATOR, signing_keys
from replica_manager.core.cell.entries import EntryError, decode_entry
from replica_manager.intake.http_framing import HttpFramer, HttpRejected
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_messages import GarbageRequest, decode_request
from replica_manager.protocol.framed_messages import FramedError, FrameSplitter, decode_to_client, decode_to_server
from replica_manager.protocol.front_sessions import Opening, accept
from replica_manager.proxy.nfs.listener import RecordError
from replica_manager.records.events.log import EventLog
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.state_file import read_state_file
from replica_manager.server.control.event_stream import events_handler
from replica_manager.server.domains.wrapper_session import WrapperLimits, WrapperSession
from replica_manager.server.peers.errors import LinkRefused
from replica_manager.server.peers.hello import DEFAULT_HELLO, GREETING_BYTES_MAX, read_greeting
from replica_manager.server.peers.link import PeerLink, split_frames
from tests.fuzz import corpus, nfs_front, postgres, record_store, standby
from tests.fuzz.corpus import EPOCH, FRAME_BYTES_MAX
from tests.fuzz.field_mutations import FieldMutator
from tests.fuzz.mutations import Mutator
from tests.replica_manager.records.state_files.memory_file import Bytes
from tests.replica_manager.server.peers.peers import S0, S1, make_keys, tls_of

Parse = Callable[[bytes], None]
STATE_PART_BYTES_MAX = 1024
CONTEXT = RequestContext(1, 1_700_000_000_000_000, bytes(32))


@dataclass(frozen=True, slots=True)
class Parser:
    """One parser under test."""

    name: str
    corpus: Sequence[bytes]
    parse: Parse
    """Raises one of `refusals`, or takes the bytes; anything else is a finding."""
    refusals: tuple[type[Exception], ...]
    mutator: type[Mutator] = Mutator


def parse_http(data: bytes) -> None:
    """The intake's message boundaries."""
    whole, rejected = _frame_http([data])
    middle = len(data) // 2
    cut = _frame_http([data[:middle], data[middle:]])
    assert cut[0] == whole, "boundaries depend on how the bytes arrive"
    assert (cut[1] is None) == (rejected is None), "whether a request is refused depends on how the bytes arrive"
    for raw in whole:
        # The documented changes: a target with bytes above 127, and the removal of an offer or of a host in the target.
        is_edited = re.search(rb"(?i)upgrade:| https?://", data) is not None
        kept = raw.partition(b"\r\n\r\n" if is_edited else b"\r\n")[2]
        kept = raw if data.isascii() and not is_edited else kept
        is_chunked = re.search(rb"(?i)\r\ntransfer-encoding:", raw) is not None
        assert (kept[:-2] if is_chunked else kept) in data, "bytes were altered"  # trailers stood before the last two
        assert _frame_http([raw]) == ([raw], None), "a server would not take what the proxy has made of it"
    if rejected is not None:
        raise rejected


def _frame_http(pieces: Sequence[bytes]) -> tuple[list[bytes], HttpRejected | None]:
    framer, raws = HttpFramer(FRAME_BYTES_MAX), []
    for piece in pieces:
        try:
            raws += [request.raw for request in framer.feed(piece)]
        except HttpRejected as rejected:
            return raws + [request.raw for request in rejected.requests], rejected
    return raws, None


def _framed(decode: Callable[[bytes], Any]) -> Parse:
    def parse(data: bytes) -> None:
        whole, error = _split_framed([data])
        middle = len(data) // 2
        cut = _split_framed([data[:middle], data[middle:]])
        assert cut[0] == whole, "frames depend on how the bytes arrive"
        assert (cut[1] is None) == (error is None), "whether a frame is refused depends on how the bytes arrive"
        for body in whole:
            decode(body)
        if error is not None:
            raise error

    return parse


def _split_framed(pieces: Sequence[bytes]) -> tuple[list[bytes], FramedError | None]:
    splitter, bodies = FrameSplitter(FRAME_BYTES_MAX), []
    for piece in pieces:
        try:
            bodies += splitter.feed(piece)
        except FramedError as error:
            return bodies + list(error.bodies), error
    return bodies, None


def _peer_frame() -> Parse:
    codec = corpus.peer_codec()

    def parse(data: bytes) -> None:
        for message in codec.decode(data):
            _read_batches(message)

    return parse


def _read_batches(message: Any) -> None:
    match message:
        case Accept(batch=batch):
            raws: Sequence[bytes] = (batch,)
        case LogPart(batches=batches):
            raws = batches
        case Promise(votes=votes):
            raws = [vote.batch for vote in votes]
        case _:
            return
    for raw in raws:
        for entry in decode_batch(raw).entries:
            decode_entry(entry.payload)


def parse_peer_stream(data: bytes) -> None:
    """What is inside a link, behind TLS: a greeting, then frames."""
    buffer = bytearray(data)
    split_frames(buffer, GREETING_BYTES_MAX, count_max=1)
    split_frames(buffer, FRAME_BYTES_MAX)
    assert len(buffer) <= FRAME_BYTES_MAX + 4, "more than one frame is held"


def parse_hello(data: bytes) -> None:
    """The first frame of the other end, if it says `Hello`."""
    hello, version = read_greeting(data, DEFAULT_HELLO)
    assert hello.oldest <= version <= DEFAULT_HELLO.newest


def _tls_link(context: ssl.SSLContext) -> Parse:
    def accept(_identity: str) -> MemberId:
        return S1

    def parse(data: bytes) -> None:
        link = PeerLink(context, is_dialer=False, accept=accept, frame_bytes_max=FRAME_BYTES_MAX)
        link.start()
        assert link.receive(data) == [], "frames of somebody who has not proved who it is"

    return parse


def _agreement_message(data: bytes) -> None:
    _read_batches(decode_message(data))


def parse_batch(data: bytes) -> None:
    """A slot's value, down to the entries of the replica managers."""
    for entry in decode_batch(data).entries:
        decode_entry(entry.payload)


def parse_entry(data: bytes) -> None:
    """An agreed entry."""
    decode_entry(data)


def _wrapper_frames(make: Callable[[int], FrameDecoder[Any]]) -> Parse:
    def parse(data: bytes) -> None:
        whole, error = _decode_frames(make, [data])
        middle = len(data) // 2
        cut = _decode_frames(make, [data[:middle], data[middle:]])
        assert cut[0] == whole, "messages depend on how the bytes arrive"
        assert (cut[1] is None) == (error is None), "whether a frame is refused depends on how the bytes arrive"
        if error is not None:
            raise error

    return parse


def _decode_frames(
    make: Callable[[int], FrameDecoder[Any]], pieces: Sequence[bytes]
) -> tuple[list[object], WireError | None]:
    decoder, messages = make(FRAME_BYTES_MAX), []
    for piece in pieces:
        try:
            messages += decoder.feed(piece)
        except WireError as error:
            return messages + list(error.messages), error
    return messages, None


def parse_wrapper_channel(data: bytes) -> None:
    """A domain's bytes at the manager: it never raises, and names what is wrong."""
    whole, session = _receive([data])
    middle = len(data) // 2
    cut, other = _receive([data[:middle], data[middle:]])
    assert cut == whole, "messages depend on how the bytes arrive"
    # Of several misdeeds in one piece any may be named.
    assert _is_ended(session) == _is_ended(other), "whether the connection ends depends on how the bytes arrive"
    if _is_ended(session):
        raise WireError(str(session.misbehaviour or session.failure))


def _is_ended(session: WrapperSession) -> bool:
    return session.misbehaviour is not None or session.failure is not None


def _receive(pieces: Sequence[bytes]) -> tuple[list[object], WrapperSession]:
    session = WrapperSession(EPOCH, WrapperLimits(FRAME_BYTES_MAX, STATE_PART_BYTES_MAX))
    return [message for piece in pieces for message in session.receive(piece)], session


def parse_in_the_wrapper(data: bytes) -> None:
    """A manager's bytes at the wrapper, with a service behind it."""

    def no_more_input() -> None:
        raise LinkClosed("the end")

    session = Session(KeyValueAdapter(snapshot="blocking"), "image", no_more_input, None)
    session.feed(data)
    while session.step():
        pass


def parse_service_request(data: bytes) -> None:
    """A client's bytes at the service: an exception would end every domain of the cell at the same request."""
    KeyValueAdapter().execute(data, CONTEXT)


def _control_line() -> Parse:
    log = EventLog(0, lambda: 0)
    for number in range(20):
        log.record("peer_up", number=number)
    ask_events = events_handler(log)

    def parse(data: bytes) -> None:
        for line in data.splitlines(keepends=True):
            request = decode_request(line)
            if request.method == "events":
                asyncio.run(ask_events(request.params))

    return parse


def _session_openings() -> list[bytes]:
    return [Opening(signing_keys(line)).data for line in (b"key", b"key" + SEPARATOR + b"former")]


def make_parsers(stack: ExitStack) -> list[Parser]:
    """Return all parsers; keys live in a directory that `stack` removes."""
    directory = make_keys(Path(stack.enter_context(TemporaryDirectory())), members=(S0, S1))
    hellos = [_client_hello(tls_of(directory, S1).context(is_dialer=True)) for _ in range(3)]
    acceptor = tls_of(directory, S0).context(is_dialer=False)
    frames = corpus.peer_frames()
    alone = [raw for raw in (_only_message(frame) for frame in frames) if raw]
    return [
        Parser("http", corpus.http_requests(), parse_http, (HttpRejected,)),
        Parser("framed-requests", corpus.framed_requests(), _framed(decode_to_server), (FramedError,)),
        Parser("framed-answers", corpus.framed_answers(), _framed(decode_to_client), (FramedError,)),
        Parser("session-openings", _session_openings(), accept, (FramedError,)),
        Parser("service-requests", corpus.service_requests(), parse_service_request, ()),
        Parser("peer-frames", frames, _peer_frame(), (LinkRefused, MalformedMessage, EntryError)),
        Parser("peer-hello", [corpus.HELLO, *corpus.other_hellos()], parse_hello, (LinkRefused,)),
        Parser("peer-stream", corpus.peer_stream(), parse_peer_stream, (LinkRefused,)),
        Parser("peer-tls", hellos, _tls_link(acceptor), (LinkRefused,)),
        Parser("agreement-messages", alone, _agreement_message, (MalformedMessage, EntryError)),
        Parser("agreement-batches", corpus.batches(), parse_batch, (MalformedMessage, EntryError)),
        Parser("cell-entries", corpus.cell_entries(), parse_entry, (EntryError,)),
        Parser("to-wrapper-frames", corpus.to_wrapper_stream(), _wrapper_frames(decode_to_wrapper), (WireError,)),
        Parser("from-wrapper-frames", corpus.from_wrapper_stream(), _wrapper_frames(decode_from_wrapper), (WireError,)),
        Parser("wrapper-channel", corpus.from_wrapper_stream(), parse_wrapper_channel, (WireError,)),
        Parser("wrapper", corpus.to_wrapper_stream(), parse_in_the_wrapper, (WrapperError, ValueError)),
        Parser("control-lines", corpus.control_lines(), _control_line(), (GarbageRequest, RequestRefused)),
        Parser("state-files", corpus.state_files(), parse_state_file, (StateFileError,)),
        Parser("postgres-startup", postgres.STARTUPS, postgres.parse_startup_packet, (SqlError,)),
        Parser("postgres-messages", postgres.STREAMS, postgres.parse_messages, (SqlError,)),
        Parser("record-snapshots", record_store.SNAPSHOTS, record_store.parse_snapshot, (ValueError,)),
        Parser("record-overlay", record_store.STREAMS, record_store.overlay_parser(stack), (WrapperError,)),
        Parser("nfs-records", nfs_front.STREAMS, nfs_front.parse_stream, (RecordError,)),
        Parser("nfs-name-search", [encode_name_search(130, 64, 3)], name_search.decode_search, ()),
        Parser("nfs-name-entry", [b"entry 64 3 report"], name_search.decode_entry, ()),
        Parser("nfs-payloads", nfs_front.PAYLOADS, nfs_front.parse_payload, ()),
        Parser("follower", standby.corpus(standby.ANSWERS), standby.parse_answers, standby.REFUSALS, FieldMutator),
        Parser("applier", standby.corpus(standby.REQUESTS), standby.parse_requests, standby.REFUSALS, FieldMutator),
    ]


def parse_state_file(data: bytes) -> None:
    """A file that comes from anywhere."""
    state = read_state_file(Bytes(data), "f")
    assert state.part_count == len([state.part(index) for index in range(state.part_count)])


def _only_message(frame: bytes) -> bytes:
    """Return the message of a frame that has one; its array header is one byte."""
    return frame[1:] if frame[:1] == b"\x91" else b""


def _client_hello(context: ssl.SSLContext) -> bytes:
    link = PeerLink(context, is_dialer=True, accept=lambda _: S0, frame_bytes_max=FRAME_BYTES_MAX)
    link.start()
    return link.take_outgoing()
