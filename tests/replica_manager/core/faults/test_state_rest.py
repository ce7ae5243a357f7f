"""How long the domains of a blocking service may take for their snapshots."""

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


def test_a_domain_that_sends_its_snapshot_is_not_late_for_later_requests() -> None:
    rest = rest_of()
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 10_000)
    assert not rest.is_resting(POINT - 1, [A1], BEGAN_MS + 10_000), "what comes before the point is executed first"


def test_a_service_that_goes_on_meanwhile_is_as_late_as_ever() -> None:
    assert not rest_of(is_blocking=False).is_resting(POINT, [A1], BEGAN_MS)


def test_no_pause_applies_before_the_first_snapshot_position() -> None:
    rest = StateRest(LIMIT_MS)
    rest.is_blocking = True
    assert not rest.is_resting(POINT, [A1], BEGAN_MS)


def test_a_domain_that_has_sent_its_snapshot_gets_the_usual_timeout() -> None:
    """This holds while others are still sending, because the finished one delays the request."""
    rest = rest_of()
    rest.on_snapshot_complete(A0, POINT, BEGAN_MS + 100)
    assert not rest.is_resting(POINT, [A0, A1], BEGAN_MS + 200)
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 200)


def test_no_pause_applies_if_no_domain_is_awaited() -> None:
    """Only suspected domains have not voted, and a pause would delay their replacement."""
    assert not rest_of().is_resting(POINT, [], BEGAN_MS)


def test_the_pause_ends_soon_after_a_threshold_of_snapshots_is_complete() -> None:
    """One quick liar shortens nothing: the second state comes from a correct domain, or later than one."""
    rest = rest_of()
    rest.on_snapshot_complete(A0, POINT, BEGAN_MS + 1)
    rest.on_snapshot_complete(A0, POINT, BEGAN_MS + 2)
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 3_999)
    rest.on_snapshot_complete(P0, POINT, BEGAN_MS + 4_000)
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 8_000 - 1)
    assert not rest.is_resting(POINT, [A1], BEGAN_MS + 8_000)


def test_the_pause_never_exceeds_the_limit() -> None:
    assert not rest_of().is_resting(POINT, [A1], BEGAN_MS + LIMIT_MS)


def test_a_closed_position_excuses_no_domain_and_an_older_one_ends_no_pause() -> None:
    rest = rest_of()
    rest.end(POINT - 10)
    rest.on_snapshot_complete(A1, POINT - 10, BEGAN_MS)
    assert rest.is_resting(POINT, [A1], BEGAN_MS)
    rest.end(POINT)
    assert not rest.is_resting(POINT, [A1], BEGAN_MS)


def test_a_lag_counts_from_the_end_of_the_rest() -> None:
    """Otherwise everybody would be waited for as long as a state takes, for a while."""
    rest = rest_of()
    assert rest.lag_of(700, BEGAN_MS) == 700
    assert rest.is_resting(POINT, [A1], BEGAN_MS + 5_000)
    assert rest.lag_of(5_000, BEGAN_MS + 5_040) == 40
