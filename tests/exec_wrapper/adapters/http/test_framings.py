"""Replies that differ only in their framing become equal."""

from hypothesis import given
from hypothesis import strategies as st

from exec_wrapper.adapters.http.framings import reframe_git, rewrite_reply
from exec_wrapper.protocol.http_messages import HttpReply


def packet(payload: bytes) -> bytes:
    return b"%04x" % (len(payload) + 4) + payload


@given(st.lists(st.binary(max_size=3000), max_size=5), st.integers(0, 5))
def test_git_packets_do_not_depend_on_the_reads_from_a_pipe(reads: list[bytes], meter_at: int) -> None:
    packets = [packet(b"\1" + data) for data in reads]
    packets.insert(meter_at, packet(b"\2Counting: 50%\rCounting: 100%, done.  \n"))
    pack, head = b"".join(reads), packet(b"packfile\n")
    cut = b"".join(packet(b"\1" + pack[start : start + 995]) for start in range(0, len(pack), 995))
    assert (
        reframe_git(head + b"".join(packets) + b"0000") == head + packet(b"\2Counting: 100%, done.\n") + cut + b"0000"
    )


def test_what_is_not_a_side_band_stays_as_it_is() -> None:
    for body in (packet(b"NAK\n") + b"PACK\0\0\0\2", b"00010000", b"0004" + packet(b"ok"), b"0100\1cut short", b""):
        assert reframe_git(body) == body


def test_only_the_named_headers_and_content_types_are_rewritten() -> None:
    body = [packet(b"\1a"), packet(b"\1b")]
    page = HttpReply(200, b"OK", [b"x-runtime: 1", b"Content-Type: text/plain"], body)
    assert rewrite_reply(page, ["X-Runtime"], ["git"]) == page._replace(header_lines=[b"Content-Type: text/plain"])
    pack = page._replace(header_lines=[b"Content-Type: application/x-git-upload-pack-result"])
    assert rewrite_reply(pack, [], []) == pack
    assert rewrite_reply(pack, [], ["git"]).body == [packet(b"\1ab")]
