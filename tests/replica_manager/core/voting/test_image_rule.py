"""Votes by image. Source: docs/internals/rules.md, S11."""

import pytest

from replica_manager.core.cell.entries import RollOutBegun, SettleImage
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.images import awaits_images, rejection_objection, with_second_image
from replica_manager.core.cell.transitions.rollout import apply_roll_out, apply_settled, image_set_objection
from replica_manager.core.voting.image_rule import ImageVote, lacks_second_image, outvoted
from replica_manager.core.voting.vote_count import Diverged, Exceeded, Pending, Stable, VoteOutcome
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.image_sets import DIVERSITY_SINCE, next_image_set

DOMAINS = ACTIVE_0, PASSIVE_0, ACTIVE_1, PASSIVE_1 = [DomainId(one) for one in ("s0.g1", "s0.g2", "s1.g1", "s1.g2")]
TIE = Exceeded((b"x", b"y"), is_tie=True)


def cell_of(layout: str) -> CellState:
    cell = CellState(1, 10)
    cell.version = DIVERSITY_SINCE
    for server, images in enumerate(layout.split()):
        apply_settled(cell, SettleImage(server, images, 1))
    return cell


def votes_of(text: str) -> dict[DomainId, bytes]:
    return {domain: vote.encode() for domain, vote in zip(DOMAINS, text, strict=True) if vote != "."}


def count(cell: CellState, text: str) -> VoteOutcome:
    votes = votes_of(text)
    return ImageVote(cell, votes).count({ACTIVE_0, ACTIVE_1} - votes.keys(), len({PASSIVE_0, PASSIVE_1} - votes.keys()))


@pytest.mark.parametrize(
    ("layout", "votes", "outcome"),
    [
        ("a-1 a-1", "xxy.", Stable(b"x", (ACTIVE_1,))),
        ("a-1 a-1", "xxyy", Exceeded((b"x", b"y"))),
        ("a-1 b-1", "x.x.", Stable(b"x", ())),
        ("a-1 b-1", "xx..", Pending()),
        ("a-1 b-1", "xxy.", Diverged(2)),
        ("a-1 b-1", "xxyx", Stable(b"x", (ACTIVE_1,))),
        ("a-1 b-1", "xxyy", TIE),
        ("a-1 b-1", "xyxy", Exceeded((b"x", b"y"))),
        ("a-1 a-2", "xxyy", TIE),
        ("a-1,a-2 b-1", "xxyy", TIE),
        ("a-1 a-1,b-1", "xxxy", TIE),
        ("a-1,b-1 a-1,b-1", "x.x.", Diverged(2)),
        ("a-1 b-1,c-1", "xxyy", Stable(b"y", (ACTIVE_0, PASSIVE_0))),
    ],
)
def test_one_image_alone_decides_nothing(layout: str, votes: str, outcome: VoteOutcome) -> None:
    assert count(cell_of(layout), votes) == outcome


def test_a_single_suspected_domain_is_neither_awaited_nor_blamed() -> None:
    cell = cell_of("a-1 b-1,a-1")
    cell.table.suspect(cell.domains[ACTIVE_1], "late")
    assert count(cell, "xx..") == Stable(b"x", ())
    assert not ImageVote(cell, votes_of("xxy.")).may_blame(ACTIVE_1, b"x")


def test_a_departure_does_not_end_a_tie() -> None:
    cell = cell_of("a-1 b-1")
    list(cell.table.leave(1, 5))
    assert ImageVote(cell, votes_of("xxyy")).count((), 0) == TIE
    assert rejection_objection(cell, "b") == ""
    assert rejection_objection(cell, "a").startswith("only 0 of the 2")


def test_a_new_image_loses_only_while_one_domain_runs_it_and_never_wins_alone() -> None:
    cell = cell_of("a-1 a-1")
    apply_roll_out(cell, 5, RollOutBegun(1, [(0, "a-2"), (1, "a-2")]))
    stages = (("yxxx", Stable(b"x", (ACTIVE_0,))), ("yyxx", TIE), ("yyyx", TIE))
    for domain, (votes, outcome) in zip(DOMAINS, stages, strict=False):
        cell.table.note_image(cell.domains[domain], "a-2", 1)
        assert count(cell, votes) == outcome


def test_reads_snapshots_and_checkpoints_need_two_images() -> None:
    cell = cell_of("a-1,b-1 a-1,b-1")
    assert lacks_second_image(cell, (ACTIVE_0, ACTIVE_1))
    assert not lacks_second_image(cell, (ACTIVE_0, PASSIVE_1))
    assert with_second_image(cell, (PASSIVE_0, PASSIVE_1)) == (ACTIVE_0, PASSIVE_0, PASSIVE_1)
    assert [outvoted(cell, votes_of(one)) for one in ("xxxx", "xyxx", "xyx.")] == [(), (PASSIVE_0,), None]


def test_a_new_cell_waits_until_it_knows_all_images() -> None:
    assert awaits_images(cell_of("a-1"))
    assert not awaits_images(cell_of("a-1 b-1"))


def test_a_server_gets_one_new_image_at_a_time() -> None:
    cell = cell_of("a-1,b-1 a-1")
    assert "one new image" in image_set_objection(cell, {0: "a-2,b-2"})
    assert next_image_set("a-1,b-1", "a-2,b-2") == "a-2,b-1"
    assert image_set_objection(cell, {0: "a-2,b-1"}) == ""
    cell.version -= 1
    assert "protocol version" in image_set_objection(cell, {1: "a-1,b-1"})


def test_an_unknown_image_is_not_a_second_one() -> None:
    assert outvoted(cell_of("a-1,b-1"), votes_of("xyxx")) is None
