"""How long a blocking service's domains may take for their states."""

from replica_manager.core.cell.state_points import RECOVERY, StatePoint
from replica_manager.core.faults.state_rest import StateRest
from replica_manager.protocol.identifiers import DomainId

A0, P0, A1, P1 = (DomainId(f"s{server}.g{n}") for server in (0, 1) for n in (1, 2))
POINT, BEGAN_MS, LIMIT_MS = 50, 1_000, 60_000


def rest_of(*, is_blocking: bool = True) -> StateRest:
    rest = StateRest(LIMIT_MS)
    rest.is_blocking |= is_blocking
    rest.begin(StatePoint(POINT, RECOVERY, (A0, P0, A1, P1)), 2, BEGAN_MS)
    return rest


def test_who_gives_its_state_is_not_late_for_what_comes_behind_it() -> None:
    rest = rest_of()
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 10_000)
    assert not rest.is_resting(POINT - 1, [A1], BEGAN_MS + 10_000), "what comes before the point is executed first"


def test_a_service_that_goes_on_meanwhile_is_as_late_as_ever() -> None:
    assert not rest_of(is_blocking=False).is_resting(POINT, [A1], BEGAN_MS)


def test_before_the_first_point_nobody_rests() -> None:
    rest = StateRest(LIMIT_MS)
    rest.is_blocking = True
    assert not rest.is_resting(POINT, [A1], BEGAN_MS)


def test_who_has_given_its_state_is_waited_for_no_longer_than_usual() -> None:
    """Also when others still give theirs: the one that is through holds the number up."""
    rest = rest_of()
    rest.on_snapshot_complete(A0, POINT, BEGAN_MS + 100)
    assert not rest.is_resting(POINT, [A0, A1], BEGAN_MS + 200)
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 200)


def test_where_nobody_is_awaited_nobody_rests() -> None:
    """Only suspected ones have not voted: a rest would put off that others take their place."""
    assert not rest_of().is_resting(POINT, [], BEGAN_MS)


def test_nobody_needs_much_longer_than_as_many_as_have_to_agree() -> None:
    """One quick liar shortens nothing: the second state comes from a correct domain, or later than one."""
    rest = rest_of()
    rest.on_snapshot_complete(A0, POINT, BEGAN_MS + 1)
    rest.on_snapshot_complete(A0, POINT, BEGAN_MS + 2)
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 3_999)
    rest.on_snapshot_complete(P0, POINT, BEGAN_MS + 4_000)
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 8_000 - 1)
    assert not rest.is_resting(POINT, [A1], BEGAN_MS + 8_000)


def test_nobody_is_waited_for_longer_than_the_limit() -> None:
    assert not rest_of().is_resting(POINT, [A1], BEGAN_MS + LIMIT_MS)


def test_a_point_that_has_ended_excuses_nobody_and_an_older_one_ends_nothing() -> None:
    rest = rest_of()
    rest.end(POINT - 10)
    rest.on_snapshot_complete(A1, POINT - 10, BEGAN_MS)
    assert rest.is_resting(POINT, [A1], BEGAN_MS)
    rest.end(POINT)
    assert not rest.is_resting(POINT, [A1], BEGAN_MS)


def test_a_lag_counts_from_the_end_of_the_rest() -> None:
    """Else everybody would be waited for as long as a state takes, for a while."""
    rest = rest_of()
    assert rest.lag_of(700, BEGAN_MS) == 700
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 5_000)
    assert rest.lag_of(5_000, BEGAN_MS + 5_040) == 40
