"""The messages between cores and to the operator: their defaults, their bounds, and what release 0.2.0 is sent."""

import msgspec
import pytest
from msgspec.msgpack import decode, encode
from msgspec.structs import asdict, replace

from agreement.pbft.messages import Command, Reconfigure
from replica_manager.byzantine.messages import (
    Manifest,
    PeerMessage,
    StateFetched,
    StateWanted,
    StateWantedFrom,
    Stuck,
    Update,
)
from replica_manager.byzantine.output import Boot
from replica_manager.byzantine.reports import Report
from replica_manager.protocol.state_digest import PARTS_MAX
from tests.agreement.pbft.fake_signer import membership_of

DIGEST, FIRST = bytes(32), membership_of()
MANIFEST = Manifest(1, 2, 3, 1, DIGEST, b"a" * 32 + b"b" * 32)
MEMBERS = {"epoch": 0, "digest": "", "mode": "pbft", "f": 0, "weights": [[0, 1]], "quorum_weight": 1, "clients": []}
REPORT = {"server": 0, "state": "starting", "members": MEMBERS}
MIB = 1024 * 1024


def test_a_command_is_decoded_only_as_its_own_kind():
    plain, directed = StateWanted(2, keeps_parts=False), StateWantedFrom(donors=(1, 2))
    assert (StateWanted.of(plain.command), StateWantedFrom.of(directed.command)) == (plain, directed)
    others = (directed.command, Command(b"\xc1"), Command(b"\x91\xa1\xff"), Reconfigure(FIRST), None)
    assert [StateWanted.of(one) for one in others] == [None] * 5


@pytest.mark.parametrize(
    ("short", "kind", "meaning"),
    [
        ([120, 1, DIGEST], Update, Update(1, DIGEST, None, b"")),
        ([121], StateWanted, StateWanted(state_format=0, keeps_parts=True)),
        ([125, 7], Stuck, Stuck(7, is_skipped=False, is_unanswered=False)),
        ([1, 2, 3, 1, DIGEST, DIGEST], Manifest, Manifest(1, 2, 3, 1, DIGEST, DIGEST, extra=b"")),
    ],
)
def test_a_message_without_its_optional_fields_claims_nothing_more(short, kind, meaning):
    assert decode(encode(short), type=kind) == meaning


def test_a_manifest_lists_its_parts_and_its_digest_covers_them():
    assert MANIFEST.part_digests == [b"a" * 32, b"b" * 32]
    assert MANIFEST.digest != replace(MANIFEST, parts=b"b" * 32 + b"a" * 32).digest


@pytest.mark.parametrize(
    ("message_with", "size_max"),
    [
        (lambda data: Update(1, DIGEST, None, data), 8 * MIB),
        (lambda data: StateFetched(DIGEST, manifest=replace(MANIFEST, extra=data)), 3 * MIB),
    ],
)
def test_all_releases_must_agree_on_the_largest_body_and_the_largest_extra(message_with, size_max):
    decode(encode(message_with(bytes(size_max))), type=PeerMessage)
    with pytest.raises(msgspec.ValidationError):
        decode(encode(message_with(bytes(size_max + 1))), type=PeerMessage)


@pytest.mark.parametrize("count", [0, PARTS_MAX + 1])
def test_a_manifest_has_a_bounded_number_of_parts(count):
    with pytest.raises(msgspec.ValidationError):
        decode(encode(replace(MANIFEST, parts=DIGEST * count)), type=Manifest)


def test_a_domain_boots_with_its_full_share_of_the_processor_unless_another_one_serves():
    assert not Boot("s0.g1", "", is_fresh=True).is_background


def test_a_report_claims_no_progress_and_no_trouble_in_the_fields_that_it_omits():
    report = msgspec.convert(REPORT | {"domains": [{"domain": "s0.g1", "server": 0, "role": "active"}]}, Report)
    assert {name for name, value in asdict(report).items() if value} == {"state", "members", "domains", "checkpoint"}
    assert (report.checkpoint, report.domains[0].cursor) == ((0, ""), 0)


def test_a_report_may_hold_a_sentence_and_amounts_of_zero():
    report = msgspec.convert(REPORT | {"last_failure": "too few servers have offered it", "uptime_s": 0}, Report)
    assert report.last_failure


@pytest.mark.parametrize("false", [{"last_failure": "x" * 10_000}, {"uptime_s": -1}, {"cpu_seconds": float("inf")}])
def test_a_report_with_an_endless_text_or_an_impossible_amount_is_refused(false):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(REPORT | false, Report)
