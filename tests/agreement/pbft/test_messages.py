"""What a digest covers, and the bounds that decoding enforces. All releases must accept the same messages."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft import messages as m
from agreement.pbft.membership import Value
from tests.agreement.pbft.fake_signer import membership_of

DIGEST = bytes(32)
FIRST = membership_of()
REQUEST = m.Request("alice", 0, 0, 0, ())
PREPARE = m.Prepare(0, 0, 0, DIGEST, b"")
CERTIFICATE = m.Certificate(0, 1, DIGEST, ())
CHANGE = m.ViewChange(0, 1, 0, None, (), b"")


def is_decoded(value: Value) -> bool:
    try:
        return bool(msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=type(value)) == value)
    except msgspec.ValidationError:
        return False


LENGTHS: dict[str, tuple[Callable[[int], Any], int]] = {
    "signature": (lambda n: m.Wishes(0, ((0, 0, bytes(n)),)), 64),
    "signature with an attestation": (lambda n: replace(PREPARE, signature=bytes(n)), 24 * 1024),
    "signature with a trail": (lambda n: replace(CHANGE, signature=bytes(n)), 256 * 1024),
    "optional digest": (lambda n: m.Fetch(0, bytes(n)), 32),
    "random bytes": (lambda n: m.Batch(0, bytes(n), (), ()), 16),
    "command": (lambda n: m.Command(bytes(n)), 4096),
    "operations": (lambda n: replace(REQUEST, operations=(b"",) * n), 256),
    "fetched slots": (lambda n: m.Fetched(0, (m.Decided(0, CERTIFICATE, m.EMPTY_BATCH),) * n), 64),
}


@pytest.mark.parametrize("field", LENGTHS)
def test_a_field_is_decoded_only_up_to_its_limit(field: str) -> None:
    make, most = LENGTHS[field]
    assert [is_decoded(make(n)) for n in (most, most + 1)] == [True, False]


def test_a_client_has_the_sessions_0_to_3() -> None:
    assert [n for n in range(-1, 6) if is_decoded(replace(REQUEST, session=n))] == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("value", "changes"),
    [
        (REQUEST, {"client": "bob", "session": 1, "number": 1, "replier": 1, "operations": (b"",)}),
        (REQUEST, {"command": m.Command(b"")}),
        (m.EMPTY_BATCH, {"time_us": 1, "random": b"r", "passive": (1,), "requests": (REQUEST,)}),
        (CHANGE, {"checkpoint": CERTIFICATE, "prepared": (CERTIFICATE,)}),
        (m.NewView(0, 1, (), b""), {"changes": (CHANGE,)}),
        (m.AgreementState(FIRST), {"slot": 1, "chain": DIGEST, "sequence": 1, "time_us": 1, "start_us": 1}),
    ],
)
def test_a_digest_changes_with_each_field_that_it_protects(value: Any, changes: dict[str, Any]) -> None:
    assert all(replace(value, **{name: other}).digest != value.digest for name, other in changes.items())


def test_only_the_operations_count_towards_the_size_of_a_batch() -> None:
    requests = (replace(REQUEST, operations=(b"ab", b"c")), replace(REQUEST, command=m.Command(b"d"), signature=b"e"))
    assert m.Batch(0, b"random", (), requests).size == 3


def test_each_operation_of_each_batch_has_its_own_seed() -> None:
    heads = [m.Batch(0, random, (), ()).head for random in (b"a", b"b")]
    assert len({head.seed(sequence) for head in heads for sequence in (1, 2, 2**62)}) == 6


@pytest.mark.parametrize(
    ("sent", "meaning"),
    [
        ([111, 7], m.Fetch(7, b"", wants_state=False)),
        ([103, 1, 0, 4, DIGEST, b"signed"], m.Checkpoint(1, 0, 4, DIGEST, b"signed", outcome=b"")),
        ([100, 1, ["alice", 0, 5, 0, []]], m.Forward(1, m.Request("alice", 0, 5, 0, (), None, signature=b""))),
    ],
)
def test_an_omitted_last_field_is_decoded_as_empty(sent: list[Any], meaning: m.Message) -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=m.Message) == meaning


def test_all_releases_fill_a_gap_with_the_same_empty_batch() -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(m.EMPTY_BATCH)) == [0, b"", [], []]


def test_a_cell_starts_with_no_slot_no_operation_and_no_time() -> None:
    assert m.AgreementState(FIRST) == m.AgreementState(FIRST, 0, 0, b"", 0, 0, (), 0)
