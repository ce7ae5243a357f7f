"""The bounds that decoding enforces. They are part of the format: all releases must accept the same messages."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft import messages as m
from agreement.pbft.membership import Client, Membership, Server, Value
from tests.agreement.pbft.fake_signer import key_of, membership_of

DIGEST = bytes(32)
FIRST = membership_of()
REQUEST = m.Request("alice", 0, 0, 0, ())
PREPARE = m.Prepare(0, 0, 0, DIGEST, b"")


def is_decoded(value: Value) -> bool:
    try:
        return bool(msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=type(value)) == value)
    except msgspec.ValidationError:
        return False


def one_request_per_session(membership: Membership) -> tuple[m.Request, ...]:
    return tuple(m.Request(client, session, 0, 0, ()) for client in membership.client_keys for session in range(4))


FIELDS: dict[str, tuple[Callable[[int], Any], int, int]] = {
    "slot number": (lambda n: replace(PREPARE, slot=n), 0, 2**62),
    "server id": (lambda n: Server(n, DIGEST), 0, 255),
    "session number": (lambda n: replace(REQUEST, session=n), 0, 3),
    "digest": (lambda n: replace(PREPARE, digest=bytes(n)), 32, 32),
    "key": (lambda n: Server(0, bytes(n)), 32, 32),
    "client name": (lambda n: Client("c" * n, DIGEST), 1, 64),
}
LENGTHS: dict[str, tuple[Callable[[int], Any], int]] = {
    "signature": (lambda n: replace(PREPARE, signature=bytes(n)), 64),
    "optional digest": (lambda n: m.Fetch(0, bytes(n)), 32),
    "random bytes": (lambda n: m.Batch(0, bytes(n), (), ()), 16),
    "command": (lambda n: m.Command(bytes(n)), 4096),
    "operations": (lambda n: replace(REQUEST, operations=(b"",) * n), 256),
    "servers": (lambda n: replace(FIRST, servers=FIRST.servers[:1] * n), 16),
    "clients": (lambda n: replace(FIRST, clients=FIRST.clients[:1] * n), 64),
    "retired keys": (lambda n: replace(FIRST, retired=(DIGEST,) * n), 4096),
    "checkpoint interval": (lambda n: replace(FIRST.rules, checkpoint_slots=n), 250),
    "fetched slots": (lambda n: m.Fetched(0, (m.Decided(0, m.Certificate(0, 0, DIGEST, ()), m.EMPTY_BATCH),) * n), 64),
}


@pytest.mark.parametrize("field", FIELDS)
def test_a_field_is_decoded_only_between_its_bounds(field: str) -> None:
    make, least, most = FIELDS[field]
    assert [is_decoded(make(n)) for n in (least - 1, least, most, most + 1)] == [False, True, True, False]


@pytest.mark.parametrize("field", LENGTHS)
def test_a_field_is_decoded_only_up_to_its_limit(field: str) -> None:
    make, most = LENGTHS[field]
    assert [is_decoded(make(n)) for n in (most, most + 1)] == [True, False]


def test_a_batch_has_room_for_one_request_of_every_session_of_the_largest_cell_and_no_more() -> None:
    requests = one_request_per_session(membership_of([1] * 16, clients=[f"c{n}" for n in range(64)]))
    assert is_decoded(m.Batch(0, b"", (), requests))
    assert not is_decoded(m.Batch(0, b"", (), (*requests, REQUEST)))


@pytest.mark.parametrize(
    ("sent", "meaning"),
    [
        ([111, 7], m.Fetch(7, b"", wants_state=False)),
        ([103, 1, 0, 4, DIGEST, b"signed"], m.Checkpoint(1, 0, 4, DIGEST, b"signed", outcome=b"")),
        ([100, 1, ["alice", 0, 5, 0, []]], m.Forward(1, m.Request("alice", 0, 5, 0, (), None, signature=b""))),
    ],
)
def test_omitted_last_fields_mean_nothing_is_there(sent: list[Any], meaning: m.Message) -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=m.Message) == meaning


def test_a_server_weighs_1_unless_it_is_given_another_weight() -> None:
    assert replace(FIRST, servers=tuple(Server(n, key_of(n)) for n in range(4))) == membership_of([1, 1, 1, 1])


def test_all_releases_fill_a_gap_with_the_same_empty_batch() -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(m.EMPTY_BATCH)) == [0, b"", [], []]
