"""Which domains send their snapshots for a repair.

Source: docs/internals/rules.md, M12.
"""

import pytest

from replica_manager.core.cell.state_points import REPAIR, StatePoint, choose_donors
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import DomainRecord, Role


def record(name: str, role: Role, suspicion: str = "") -> DomainRecord:
    return DomainRecord(DomainId(name), role, True, "", 0, suspicion)


def actives(*names: str) -> list[DomainRecord]:
    return [record(name, Role.ACTIVE) for name in names]


def passives(*names: str) -> list[DomainRecord]:
    return [record(name, Role.PASSIVE) for name in names]


def test_only_passive_replicas_donate_if_they_are_enough() -> None:
    """M12: no client has to wait."""
    donors = choose_donors(actives("s0.g1", "s1.g1", "s2.g1"), passives("s0.g2", "s1.g2", "s2.g2"), 3, 0, attempt=0)
    assert donors == ("s0.g2", "s1.g2", "s2.g2")


def test_all_clean_passive_replicas_donate_even_if_fewer_would_do() -> None:
    """More states are compared, and no client waits for that; a suspected one may not answer."""
    replicas = [*passives("s0.g2", "s1.g2", "s2.g2"), record("s3.g2", Role.PASSIVE, "late")]
    assert choose_donors(actives("s0.g1"), replicas, 1, 0, attempt=0) == ("s0.g2", "s1.g2", "s2.g2")


@pytest.mark.parametrize(("host", "chosen"), [(0, "s0.g1"), (1, "s1.g1")])
def test_active_domains_make_up_the_shortfall_starting_with_the_local_one(host: int, chosen: str) -> None:
    """Its parts need not travel."""
    donors = choose_donors(actives("s0.g1", "s1.g1"), passives("s1.g2"), 2, host, attempt=0)
    assert set(donors) == {"s1.g2", chosen}


def test_a_suspected_active_one_is_asked_last() -> None:
    """It may not answer."""
    suspected = record("s0.g1", Role.ACTIVE, "late")
    donors = choose_donors([suspected, *actives("s1.g1")], passives("s1.g2"), 2, 0, attempt=0)
    assert donors == ("s1.g1", "s1.g2")


def test_a_second_attempt_asks_all_domains() -> None:
    donors = choose_donors(actives("s0.g1", "s1.g1"), passives("s0.g2", "s1.g2"), 2, 0, attempt=1)
    assert donors == ("s0.g1", "s0.g2", "s1.g1", "s1.g2")


def test_a_snapshot_position_stays_open_until_its_last_fresh_domain_is_done() -> None:
    """A server that rejoins loads two."""
    first, second = DomainId("s0.g3"), DomainId("s0.g4")
    point = StatePoint(9, REPAIR, (DomainId("s1.g2"),), 0, (first, second), 0, 2)
    rest = point.without(first)
    assert rest is not None
    assert rest.domains == (second,)
    assert (rest.point, rest.donors, rest.host, rest.attempt) == (9, ("s1.g2",), 0, 2)
    assert rest.without(second) is None


def test_a_checkpoint_has_no_host_and_is_a_first_attempt() -> None:
    """Servers of different releases hash these values."""
    assert StatePoint(7, "checkpoint", (), 5).row() == [7, "checkpoint", (), 5, (), -1, 0, 1]
