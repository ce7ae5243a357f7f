"""The encoding of log entries.

Source: docs/internals/decisions.md, 0026.
"""

import msgspec
import pytest

from agreement.paxos.messages import Entry, ServerLeft
from replica_manager.core.cell.entries import (
    FRAGMENT_TAG,
    NEWEST_TAG_OF_VERSION,
    TAG_BYTE,
    CellEntry,
    ClockAccepted,
    Ended,
    EntryError,
    Fragment,
    HaltRollOut,
    NextBooted,
    Offer,
    OpenClient,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    Request,
    Resuming,
    SkipConsent,
    Stopped,
    VersionRaised,
    Void,
    command_name,
    decode_entry,
    encode_entry,
    is_offer,
)
from replica_manager.protocol.version import NEWEST_VERSION

REQUEST = Request(bytes(24), 1, 1_000, bytes(16), b"read")
FRAGMENT = Fragment(1, 1, 9, 0, 1_000, b"part")


@pytest.mark.parametrize(
    ("entry", "written"),
    [
        (Stopped("s0.g1", "killed", 7), [3, "s0.g1", "killed", 7, 0]),
        (Ended("s0.g1", "killed", 7), [40, "s0.g1", "killed", 7, 0, 0]),
        (RecoveryPoint("checkpoint", 7, 5), [6, "checkpoint", 7, 5, 0]),
        (RepairPoint(["s0.g3"], 1, 7), [13, ["s0.g3"], 1, 7, "", 0]),
        (RecoveryBegun("resilient", 2, 5), [19, "resilient", 2, 5, -1, "", ""]),
        (NextBooted("s0.g3", 2), [20, "s0.g3", 2, "", 0]),
    ],
)
def test_optional_fields_default_to_empty_values(entry: CellEntry, written: list[object]) -> None:
    """All releases must read the same defaults."""
    assert msgspec.msgpack.decode(encode_entry(entry)) == written
    assert decode_entry(encode_entry(entry)) == entry


def test_bytes_that_are_no_entry_are_a_broken_invariant() -> None:
    with pytest.raises(EntryError, match="the agreed log contains an invalid entry"):
        decode_entry(b"\x91\x00")


def test_an_offer_is_distinguished_from_every_other_entry() -> None:
    assert is_offer(encode_entry(Offer("s0.g2", 1, 7)))
    assert not is_offer(encode_entry(REQUEST))


def test_an_entry_of_a_newer_version_may_not_be_ordered_in_an_older_cell() -> None:
    """A server that does not know the entry could not continue."""
    payloads = [encode_entry(entry) for entry in (HaltRollOut(1, "enough"), VersionRaised(2, 7))]
    assert [[payload[TAG_BYTE] <= NEWEST_TAG_OF_VERSION[version] for payload in payloads] for version in (1, 2)] == [
        [True, False],
        [True, True],
    ]


def test_commands_have_names_for_operators() -> None:
    assert command_name(Entry(0, 1, 1, encode_entry(OpenClient(bytes(16), 0)))) == "OpenClient"
    assert command_name(Entry(0, 1, 1, encode_entry(REQUEST))) == "Request, not executed"
    assert command_name(ServerLeft(1, True)) == "ServerLeft"


@pytest.mark.parametrize(
    ("entry", "since"),
    [
        (REQUEST, 1),
        (SkipConsent(1, 1, True, [], True), 2),
        (Void(1, "timeout"), 3),
        (FRAGMENT, 3),
        (ClockAccepted(1), 4),
        (Resuming("s1.g3", "s1.g1", 1), 4),
    ],
)
def test_an_entry_is_known_from_the_version_that_introduced_it(entry: CellEntry, since: int) -> None:
    versions = range(1, NEWEST_VERSION + 1)
    assert [version for version in versions if encode_entry(entry)[TAG_BYTE] <= NEWEST_TAG_OF_VERSION[version]] == [
        *versions[since - 1 :]
    ]


def test_a_fragment_is_recognised_without_decoding_it() -> None:
    assert encode_entry(FRAGMENT)[TAG_BYTE] == FRAGMENT_TAG
