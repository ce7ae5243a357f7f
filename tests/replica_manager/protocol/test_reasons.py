"""Recorded reasons keep their bytes, and are translated for people."""

import re

import pytest

from replica_manager.protocol import reasons
from replica_manager.protocol.reasons import display_reason

HASHED = {
    "start of the cell",
    "promoted",
    "demoted",
    "offered in round {number}",
    "to be filled",
    "repaired",
    "next generation, recovery {number}",
    "recovery {number}",
    "recovery {number}: {image}",
    "replaced by {domain}",
    "replaced by {domain}: {reason}",
    "server {server} left",
    "server {server} joined",
    "given up",
    "convicted: {reason}",
    "it was handed request {sequence}, which was skipped",
    "booted again",
    "back after a restart",
    "the cell stopped before it was filled",
    "came back with cursor {cursor}, beyond the end of the order",
    "it was handed a request that is held, and too few others have executed it",
    "its image has proven nothing, and no fault is tolerated",
    "roll-out halted: {reason}",
    "no vote on {sequence} in time",
    "its results differ from the agreed ones",
    "its image is not wanted any more",
    "{domain} ended before it could take over",
    "{domain} ended",
    "the cell stopped",
    "it left the cell",
    "a server left, and no fault is tolerated",
    "{domain} is suspected: {reason}",
    "{domain} became {role}: {reason}",
    "{domain} was {reason}",
}
"""What every server computes for itself and hashes. A change here breaks cells of mixed releases."""
VALUES = {"domain": "s1.g12", "image": "shop-2", "kind": "Pong", "reason": "why", "role": "passive", "text": "{x}\ny"}


def filled(template: str) -> str:
    return re.sub(r"\{(\w*)\}", lambda field: VALUES.get(field[1], str(len(field[1]))), template)


def test_hashed_reasons_keep_their_bytes() -> None:
    assert {value for name, value in vars(reasons).items() if name.isupper() and isinstance(value, str)} >= HASHED


def test_matched_prefixes_keep_their_bytes_and_start_their_reasons() -> None:
    assert reasons.PROVEN_FAULTY.partition(":")[0] == reasons.PROVEN_FAULTY_PREFIX == "convicted"
    assert reasons.BOOT_FAILED.partition(":")[0] == reasons.BOOT_FAILED_PREFIX == "it could not be booted"
    assert reasons.WRAPPER_ERROR.partition(":")[0] == reasons.WRAPPER_FAILED == "the wrapper gave up"


def test_every_reason_gets_its_own_translation_with_all_its_values() -> None:
    for recorded, display in reasons._DISPLAY.items():
        assert set(re.findall(r"\{\w*\}", recorded)) == set(re.findall(r"\{\w*\}", display))
        assert display_reason(filled(recorded)) == filled(display)


def test_a_reason_within_a_reason_is_translated() -> None:
    assert display_reason("roll-out halted: s0.g3 was convicted: its vote on 17 differs") == (
        "the roll-out was halted: s0.g3 was proven faulty: its vote on request 17 differs from the stable one"
    )


def test_the_text_of_a_guest_is_not_translated() -> None:
    assert display_reason("the wrapper gave up: promoted") == "its wrapper reported a fatal error: promoted"


@pytest.mark.parametrize("text", ["", "disk swap", "promoted by Ann", "the upgrade ended", "recovery {number}"])
def test_unknown_text_is_unchanged(text: str) -> None:
    assert display_reason(text) == text


def test_deeply_nested_text_does_not_exhaust_the_stack() -> None:
    assert display_reason("convicted: " * 5000).startswith("proven faulty: proven faulty: ")
