"""Which hosts count as overloaded, and whose lateness that excuses."""

import pytest

from replica_manager.core.execution.starvation import SLOWDOWN_MIN
from replica_manager.core.faults.overload import VALID_MS, Overload
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Overloaded

OWN, PEER = DomainId("s0.g1"), DomainId("s1.g1")
NOW_MS, HIGH = 50_000, 4.26


def measure(overload: Overload, slowdown: float, now_ms: int = NOW_MS, cpu_s: float | None = None) -> CoreOutput:
    output = CoreOutput()
    overload.on_measured(slowdown, {} if cpu_s is None else {OWN: cpu_s}, now_ms, output)
    return output


@pytest.fixture
def overload() -> Overload:
    return Overload(0)


def test_no_host_is_overloaded_before_the_first_measurement(overload: Overload) -> None:
    assert overload.slowdown == 1
    assert not overload.excuses([OWN, PEER], 0)
    assert overload.factor(OWN, 0) == 1


def test_an_overload_ends_at_a_lower_load_than_it_begins_and_each_change_is_reported_once(overload: Overload) -> None:
    """A load that wavers around one bound would otherwise flood the event log."""
    end = SLOWDOWN_MIN * 2 / 3
    for load, slowdown, kinds in [
        (SLOWDOWN_MIN - 0.01, 1, []),
        (SLOWDOWN_MIN, SLOWDOWN_MIN, ["host_overloaded"]),
        (HIGH, HIGH, []),
        (end, end, []),
        (end - 0.01, 1, ["host_load_normal"]),
        (end, 1, []),
    ]:
        events = measure(overload, load).events
        assert (overload.slowdown, [event.kind for event in events]) == (slowdown, kinds)


def test_the_event_shows_the_load_with_one_decimal(overload: Overload) -> None:
    assert measure(overload, HIGH).events == [NamedEvent("host_overloaded", {"load_per_cpu": 4.3})]


@pytest.mark.parametrize(("load", "is_told"), [(HIGH, True), (1, False)])
def test_peers_are_told_of_an_overload(load: float, is_told: bool) -> None:
    assert measure(Overload(0), load).broadcasts == ([Overloaded()] if is_told else [])


def test_an_overload_of_this_host_excuses_only_its_own_domains(overload: Overload) -> None:
    measure(overload, 1)
    assert not overload.excuses([OWN], NOW_MS)
    measure(overload, HIGH)
    assert overload.excuses([PEER, OWN], NOW_MS)
    assert not overload.excuses([PEER], NOW_MS)


def test_the_report_of_a_peer_expires(overload: Overload) -> None:
    overload.on_report(1, NOW_MS)
    assert overload.excuses([PEER], NOW_MS + VALID_MS - 1)
    assert not overload.excuses([PEER], NOW_MS + VALID_MS)


def test_timeouts_are_extended_only_while_a_domain_has_recently_used_cpu_time(overload: Overload) -> None:
    """A domain that hangs is not slowed down by the load."""
    measure(overload, HIGH, cpu_s=0)
    assert overload.factor(OWN, 0) == 1
    measure(overload, HIGH, cpu_s=0.5)
    measure(overload, HIGH, NOW_MS + 1_000, cpu_s=0.5)
    assert overload.factor(OWN, NOW_MS + VALID_MS - 1) == HIGH
    assert overload.factor(OWN, NOW_MS + VALID_MS) == 1


def test_a_domain_that_has_used_cpu_time_before_its_first_measurement_counts_as_working(overload: Overload) -> None:
    measure(overload, HIGH)
    assert overload.factor(OWN, 0) == 1
    measure(overload, HIGH, cpu_s=0.5)
    assert overload.factor(OWN, NOW_MS) == HIGH
