"""What the two ends of a link make of each other's greetings."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.protocol.version import VersionRange
from replica_manager.server.peers.errors import LinkRefused, RefusalReason
from replica_manager.server.peers.hello import (
    DEFAULT_HELLO,
    FIRST_HELLO,
    GREETING_BYTES_MAX,
    Hello,
    greeting_of,
    read_greeting,
)

RANGES = st.tuples(st.integers(1, 9), st.integers(0, 9)).map(lambda pair: VersionRange(pair[0], pair[0] + pair[1]))


@given(one=RANGES, other=RANGES)
def test_both_ends_choose_the_same_version_and_both_know_it(one: VersionRange, other: VersionRange) -> None:
    """The newest that both know, if neither has gone beyond it."""
    version = one.common_with(other)
    assert version == other.common_with(one)
    both = set(range(one.oldest, one.newest + 1)) & set(range(other.oldest, other.newest + 1))
    assert version == max(both, default=None)


@given(own=RANGES, other=RANGES, release=st.text(max_size=100))
def test_a_hello_arrives_within_the_limit_of_a_greeting(own: VersionRange, other: VersionRange, release: str) -> None:
    """Whatever the program calls itself."""
    greeting = greeting_of(Hello(*other, release), is_hello_known=True)
    assert len(greeting) <= GREETING_BYTES_MAX
    version = own.common_with(other)
    if version is None:
        with pytest.raises(LinkRefused, match="version"):
            read_greeting(greeting, Hello(*own, ""), is_hello_known=True)
    else:
        hello, spoken = read_greeting(greeting, Hello(*own, ""), is_hello_known=True)
        assert (hello.range, spoken) == (other, version)
        assert hello.release == release.encode("ascii", "replace")[:24].decode()


def test_the_greeting_of_version_1_is_unchanged() -> None:
    """Recorded: programs of version 1 refuse every other first frame."""
    assert greeting_of(DEFAULT_HELLO, is_hello_known=False) == b"spare-peer 1"
    assert read_greeting(b"spare-peer 1", DEFAULT_HELLO, is_hello_known=False) == (FIRST_HELLO, 1)


def test_a_member_beyond_version_1_sends_nothing_to_a_peer_that_knows_only_version_1() -> None:
    """It would be believed."""
    with pytest.raises(LinkRefused) as refusal:
        greeting_of(Hello(2, 2, ""), is_hello_known=False)
    assert refusal.value.reason is RefusalReason.VERSION
    with pytest.raises(LinkRefused) as refusal:
        read_greeting(b"spare-peer 1", Hello(2, 2, ""), is_hello_known=False)
    assert refusal.value.detail == "the peer supports version 1, this member supports version 2"


def test_fields_that_a_later_version_appends_are_ignored() -> None:
    """So that `Hello` is the one message that never needs a version."""
    later = b"spare-peer " + msgspec.msgpack.encode([1, 7, "1.0", False, {"anything": [1]}])
    assert read_greeting(later, DEFAULT_HELLO, is_hello_known=True) == (Hello(1, 7, "1.0"), DEFAULT_HELLO.newest)


@pytest.mark.parametrize(
    "greeting", [b"x", b"spare-peer 1", b"spare-peer ", b"spare-peer \x93\x01", b"spare-peer \x90", b"spare-peer \xc1"]
)
def test_an_invalid_hello_is_refused(greeting: bytes) -> None:
    """By reason, with the bytes."""
    with pytest.raises(LinkRefused) as refusal:
        read_greeting(greeting, DEFAULT_HELLO, is_hello_known=True)
    assert refusal.value.reason is RefusalReason.PROTOCOL
