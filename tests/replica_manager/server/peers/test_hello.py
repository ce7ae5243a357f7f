"""What the two ends of a link make of each other's greetings."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.protocol.version import VersionRange
from replica_manager.server.peers.errors import LinkRefused, RefusalReason
from replica_manager.server.peers.hello import (
    DEFAULT_HELLO,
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
    greeting = greeting_of(Hello(*other, release))
    assert len(greeting) <= GREETING_BYTES_MAX
    version = own.common_with(other)
    if version is None:
        with pytest.raises(LinkRefused, match="version"):
            read_greeting(greeting, Hello(*own, ""))
    else:
        hello, spoken = read_greeting(greeting, Hello(*own, ""))
        assert (hello.range, spoken) == (other, version)
        assert hello.release == release.encode("ascii", "replace")[:24].decode()


def test_a_member_below_the_floor_is_refused_with_the_missing_step() -> None:
    with pytest.raises(LinkRefused) as refusal:
        read_greeting(greeting_of(Hello(1, 5, "0.4.0")), DEFAULT_HELLO)
    assert refusal.value.reason is RefusalReason.VERSION
    assert refusal.value.detail == (
        "the peer supports versions 1 to 5, this member supports versions 6 to 7; "
        "upgrade the cell to release 0.5.0 and protocol version 6 first"
    )


def test_fields_that_a_later_version_appends_are_ignored() -> None:
    """So that `Hello` is the one message that never needs a version."""
    later = b"spare-peer " + msgspec.msgpack.encode([1, 7, "1.0", False, {"anything": [1]}])
    assert read_greeting(later, DEFAULT_HELLO) == (Hello(1, 7, "1.0"), DEFAULT_HELLO.newest)


@pytest.mark.parametrize(
    "greeting", [b"x", b"spare-peer 1", b"spare-peer ", b"spare-peer \x93\x01", b"spare-peer \x90", b"spare-peer \xc1"]
)
def test_an_invalid_hello_is_refused(greeting: bytes) -> None:
    """By reason, with the bytes."""
    with pytest.raises(LinkRefused) as refusal:
        read_greeting(greeting, DEFAULT_HELLO)
    assert refusal.value.reason is RefusalReason.PROTOCOL
