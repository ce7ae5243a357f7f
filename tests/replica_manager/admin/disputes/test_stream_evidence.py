"""A disputed visit shows its messages, but no credential."""

import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from websockets.frames import Frame, Opcode

from exec_wrapper.protocol.http_messages import canonical_reply
from exec_wrapper.protocol.streams import DATA, END, Event, Visit, Visited
from replica_manager.admin.disputes.collection import Dispute
from replica_manager.core.voting.split_votes import ABSTAINED, LOST
from tests.replica_manager.admin.disputes.samples import Value, make_dispute

NAME = "0123456789abcdef"
LOGIN = Frame(Opcode.TEXT, b'{"user": "ann", "password": "hunter22"}').serialize(mask=True)


def frame(text: bytes) -> bytes:
    return Frame(Opcode.TEXT, text).serialize(mask=False)


def chunk(text: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(text), text)


def whole(text: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nSet-Cookie: id=hunter33\r\n\r\n" + text


def result(output: bytes) -> Value:
    events = Event(DATA, NAME, output).encode() + Event(END, NAME).encode()
    return canonical_reply(Visited("abc", 7, True, False, events).reply(), b"GET", 0, 1 << 20), b""


def disputed(first: bytes, second: bytes, sent: bytes | None = LOGIN) -> Dispute:
    request = sent and Visit("a" * 16, Event(DATA, NAME, sent).encode()).encode()
    dispute = make_dispute(result(first), result(second), request)
    assert "hunter" not in repr(dispute)
    return dispute


@pytest.mark.parametrize("wrap", [frame, chunk, whole])
def test_the_differing_message_is_shown(wrap) -> None:
    dispute = disputed(wrap(b"hunter22 pays 10"), wrap(b"hunter22 pays 70"))
    assert [(one.expected.changed, one.actual.changed) for one in dispute.differences] == [("1", "7")]
    assert (dispute.summary.request_line, '"user": "ann"' in dispute.request) == ("a visit for streams", True)


@pytest.mark.parametrize(
    ("output", "sent"),
    [
        (frame(b"hunter22"), LOGIN[:-1]),
        (frame(b"hunter22"), b"\xc1" + LOGIN[1:]),
        (frame(b"hunter22"), None),
        (frame(b"password=hunter44 ")[11:], LOGIN),
        (chunk(zlib.compress(b"hunter44", 0)), LOGIN),
    ],
    ids=["part of the input", "compressed input", "unknown input", "part of the output", "compressed output"],
)
def test_what_cannot_be_searched_is_masked_whole(output: bytes, sent: bytes | None) -> None:
    assert disputed(output, output + output, sent).differences[0].part == "body"


@given(st.binary(), st.binary(min_size=1))
def test_any_bytes_can_be_rendered(output: bytes, sent: bytes) -> None:
    disputed(b"\x81" + output, output, b"\x81" + sent)


@pytest.mark.parametrize("vote", [ABSTAINED, LOST])
def test_an_abstainer_is_not_outvoted(vote: bytes) -> None:
    dispute = make_dispute((b"1", b""), (b"2", b""), new=vote.hex())
    assert (dispute.summary.outvoted, len(dispute.results)) == (("s1.g1",), 2)
    assert [note.partition(",")[0] for note in dispute.notes] == ["new abstained"]
