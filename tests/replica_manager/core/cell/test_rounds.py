"""Which `Stalled` opens a round, which `Offer` is accepted.

Source: docs/internals/rules.md, L2, L12.
"""

from replica_manager.core.cell.entries import Stalled
from replica_manager.core.cell.rounds import Rounds


def stalled(sequence: int, seen: int) -> Stalled:
    return Stalled(sequence, seen, [], 1, True)


def test_a_second_stall_that_has_not_seen_the_round_is_ignored() -> None:
    """Every server proposes one, and one round is enough."""
    rounds = Rounds()
    rounds.open(5, 1, position=10)
    assert rounds.is_obsolete(stalled(5, seen=9))
    assert not rounds.is_obsolete(stalled(5, seen=10)), "who had seen it wants another one"


def test_an_offer_for_an_earlier_request_also_covers_later_ones_but_not_the_reverse() -> None:
    """The domain that was activated votes on every number from its cursor on."""
    rounds = Rounds()
    opened = rounds.open(5, 2, position=10)
    assert rounds.maybe_accept(opened.number, position=12)
    assert rounds.is_obsolete(stalled(6, seen=11))
    assert rounds.is_obsolete(stalled(5, seen=11))
    assert not rounds.is_obsolete(stalled(4, seen=11))
    assert not rounds.is_obsolete(stalled(6, seen=12))


def test_an_offer_in_a_general_round_covers_every_request() -> None:
    """A round that was opened because too few are active."""
    rounds = Rounds()
    opened = rounds.open(0, 1, position=10)
    rounds.maybe_accept(opened.number, position=12)
    assert rounds.is_obsolete(stalled(1, seen=11))


def test_a_round_for_another_request_does_not_make_a_stall_obsolete() -> None:
    """L2: only an accepted offer of it would help."""
    rounds = Rounds()
    rounds.open(4, 1, position=10)
    assert not rounds.is_obsolete(stalled(5, seen=9))


def test_only_the_requested_number_of_offers_for_the_current_round_is_accepted() -> None:
    """All managers accept the same ones."""
    rounds = Rounds()
    first = rounds.open(5, 2, position=10)
    assert [rounds.maybe_accept(first.number, position) for position in (11, 12, 13)] == [True, True, False]
    second = rounds.open(5, 1, position=14)
    assert not rounds.maybe_accept(first.number, position=15)
    assert rounds.maybe_accept(second.number, position=16)
    assert second.is_complete


def test_rounds_for_requests_that_are_stable_everywhere_are_dropped() -> None:
    """L12: otherwise the state would grow without limit."""
    rounds = Rounds()
    for sequence in (5, 6, 7):
        opened = rounds.open(sequence, 1, position=10 + sequence)
        rounds.maybe_accept(opened.number, position=20 + sequence)
    rounds.drop_through(6)
    assert rounds.current is not None
    rounds.drop_through(7)
    assert rounds.current is None
    assert rounds.rows() == [None, 3, [], []]


def test_sequence_number_one_is_an_ordinary_request() -> None:
    """Only 0 stands for all requests."""
    rounds = Rounds()
    opened = rounds.open(1, 1, position=3)
    rounds.maybe_accept(opened.number, position=4)
    rounds.drop_through(0)
    assert rounds.current is not None
    rounds.drop_through(1)
    assert rounds.rows() == [None, 1, [], []]


def test_without_a_round_no_offer_is_accepted() -> None:
    assert not Rounds().maybe_accept(1, position=3)


def test_rounds_survive_a_snapshot() -> None:
    rounds = Rounds()
    rounds.maybe_accept(rounds.open(5, 2, position=10).number, position=12)
    again = Rounds.of_rows(rounds.rows())
    assert (again.current, again.opened_count) == (rounds.current, 1)
    assert again.rows() == rounds.rows()


def test_progress_does_not_close_a_general_round() -> None:
    """Too few are still active."""
    rounds = Rounds()
    rounds.open(0, 1, position=10)
    rounds.drop_through(100)
    assert rounds.current is not None


def test_a_round_for_all_requests_is_never_forgotten_for_being_stable() -> None:
    """Its accepted offer may end any stall that was reported before."""
    rounds = Rounds()
    rounds.maybe_accept(rounds.open(0, 1, 4).number, 6)
    rounds.drop_through(2)
    assert rounds.is_obsolete(Stalled(3, 5, [], 1, True))
