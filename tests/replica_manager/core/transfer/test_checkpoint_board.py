"""The digests of the last checkpoints, and invalid snapshots.

Source: docs/internals/rules.md, L11.
"""

from hashlib import sha256

import pytest

from exec_wrapper.protocol.wire import StatePart
from replica_manager.core.transfer.checkpoint_board import POINTS_KEPT, CheckpointBoard
from replica_manager.protocol import state_digest
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.state_digest import StateOrderError, StateReader, part_digest

A, B = DomainId("s0.g1"), DomainId("s1.g1")


def test_a_checkpoint_is_complete_when_all_have_sent_their_snapshots_once() -> None:
    board = CheckpointBoard()
    board.open(7, frozenset({A, B}))
    assert board.digests(7) == {}
    assert not board.report(A, 7, b"a")
    assert not board.report(A, 7, b"other"), "the first one counts"
    assert not board.report(DomainId("s2.g1"), 7, b"c"), "nobody asked it"
    assert not board.report(B, 8, b"b"), "of another point"
    assert board.report(B, 7, b"b")
    assert board.digests(7) == {A: b"a", B: b"b"}
    assert board.digests(8) is None


def test_a_checkpoint_does_not_wait_for_a_stopped_domain() -> None:
    board = CheckpointBoard()
    board.open(7, frozenset({A, B}))
    board.open(8, frozenset({A, B}))
    board.open(9, frozenset({A}))
    board.report(A, 7, b"a")
    assert board.excuse(B) == [7]
    assert board.excuse(B) == [], "told once"
    assert board.report(A, 8, b"a"), "nobody else is expected there any more"
    assert board.excuse(DomainId("s2.g1")) == []


def test_a_domain_that_stops_after_its_snapshot_completes_nothing() -> None:
    board = CheckpointBoard()
    board.open(7, frozenset({A, B}))
    board.report(A, 7, b"a")
    assert board.excuse(A) == []
    assert board.report(B, 7, b"b")


def test_only_the_newest_checkpoints_are_kept() -> None:
    """Sixteen."""
    board = CheckpointBoard()
    for point in range(POINTS_KEPT + 1):
        board.open(point, frozenset({A}))
    assert POINTS_KEPT == 16
    assert board.digests(0) is None
    assert board.digests(1) == {}


def test_parts_come_in_order_of_one_point_and_end_once() -> None:
    reader = StateReader(7)
    with pytest.raises(StateOrderError, match="part 1 of the snapshot at 7, expected part 0 of the one at 7"):
        reader.take(StatePart(7, 1, False, b"x"))
    with pytest.raises(StateOrderError, match="part 0 of the snapshot at 8"):
        reader.take(StatePart(8, 0, False, b"x"))
    reader.take(StatePart(7, 0, False, b"x"))
    assert not reader.is_complete
    reader.take(StatePart(7, 1, True, b"yz"))
    assert reader.is_complete
    assert reader.part_digests == [part_digest(7, 0, False, b"x"), part_digest(7, 1, True, b"yz")]
    with pytest.raises(StateOrderError, match="expected part 2"):
        reader.take(StatePart(7, 2, True, b""))


def test_a_content_digest_is_of_the_bytes_with_their_lengths_whatever_the_point() -> None:
    """So that states of different points can be compared, and parts cannot be shifted."""
    digests = []
    for point, parts in ((7, (b"ab", b"c")), (8, (b"ab", b"c")), (7, (b"a", b"bc"))):
        reader = StateReader(point)
        for index, data in enumerate(parts):
            reader.take(StatePart(point, index, index == 1, data))
        digests.append(reader.content_digest)
    assert digests[0] == digests[1] != digests[2]
    assert digests[0] == sha256(bytes(7) + b"\x02ab" + bytes(7) + b"\x01c").digest()


def test_a_state_has_at_most_so_many_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their digests must fit into one message between servers."""
    monkeypatch.setattr(state_digest, "PARTS_MAX", 2)
    reader = StateReader(7)
    reader.take(StatePart(7, 0, False, b""))
    reader.take(StatePart(7, 1, False, b""))
    with pytest.raises(StateOrderError, match="part 2"):
        reader.take(StatePart(7, 2, True, b""))
