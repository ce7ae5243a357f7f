"""Role changes in the domain table.

Source: docs/internals/rules.md, M12, L9.
"""

from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.effects import RoleChanged
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

ACTIVE, PASSIVE, FRESH = (DomainId(f"s0.g{generation}") for generation in (1, 2, 3))


def table_with_fresh(role: Role = Role.PASSIVE) -> DomainTable:
    """Server 0 has an active, a passive and a fresh domain."""
    table = DomainTable([0, 1])
    list(table.begin([FRESH], "to be filled", 5))
    table.change(table.records[FRESH], role, "repaired", 6)
    return table


def retired(table: DomainTable) -> list[DomainId]:
    effects = list(table.retire_surplus(9))
    assert all(isinstance(effect, RoleChanged) and effect.role is Role.RETIRED for effect in effects)
    return [effect.domain for effect in effects]


def test_a_cell_begins_with_an_active_and_a_passive_domain_on_each_server() -> None:
    """And nothing is surplus."""
    table = DomainTable([0, 1])
    assert [record.domain for record in table.in_role(Role.ACTIVE)] == ["s0.g1", "s1.g1"]
    assert [record.domain for record in table.in_role(Role.PASSIVE)] == ["s0.g2", "s1.g2"]
    assert retired(table) == []
    assert table.next_generation == {0: 3, 1: 3}


def test_a_suspected_passive_replica_is_retired_only_when_a_clean_one_exists() -> None:
    """M12: the replacement is filled first."""
    table = table_with_fresh(Role.STARTING)
    table.suspect(table.records[PASSIVE], "late")
    assert retired(table) == []
    table.change(table.records[FRESH], Role.PASSIVE, "repaired", 6)
    assert retired(table) == [PASSIVE]
    assert "late" in table.records[PASSIVE].reason


def test_a_suspected_passive_replica_stays_while_its_server_has_no_active_domain() -> None:
    """Suspicion is no proof: if the other server crashed just now these two would have to vote (seed 701089)."""
    table = DomainTable([0, 1])
    table.suspect(table.records[ACTIVE], "late")
    table.change(table.records[ACTIVE], Role.PASSIVE, "demoted", 7)
    assert retired(table) == []
    table.change(table.records[PASSIVE], Role.ACTIVE, "promoted", 8)
    assert retired(table) == []
    list(table.begin([FRESH], "to be filled", 9))
    table.change(table.records[FRESH], Role.PASSIVE, "repaired", 10)
    assert retired(table) == [ACTIVE]


def test_of_two_clean_passive_replicas_the_one_that_was_never_active_stays() -> None:
    """Its state consists only of updates that were voted on."""
    table = table_with_fresh()
    table.records[PASSIVE] = table.records[PASSIVE]._replace(was_active=True)
    assert retired(table) == [PASSIVE]


def test_of_two_that_were_never_active_the_newer_one_stays() -> None:
    """From a clean image."""
    assert retired(table_with_fresh()) == [PASSIVE]


def test_a_server_without_active_domain_keeps_both_passive_replicas() -> None:
    """One of them is about to be active."""
    table = table_with_fresh()
    table.change(table.records[ACTIVE], Role.RETIRED, "killed", 7)
    assert retired(table) == []


def test_another_servers_passive_replicas_are_no_replacement() -> None:
    """Redundancy is per server."""
    table = DomainTable([0, 1])
    table.suspect(table.records[PASSIVE], "late")
    assert retired(table) == []


def test_a_domain_name_is_used_only_once() -> None:
    """L9: votes of a domain of that name may still be on their way."""
    table = table_with_fresh(Role.STARTING)
    assert table.next_generation[0] == 4
    assert table.may_begin([FRESH]), "a further attempt with the same fresh domain"
    assert table.may_begin(["s0.g4"])
    table.change(table.records[FRESH], Role.RETIRED, "failed", 7)
    assert not table.may_begin([FRESH])
    assert not table.may_begin([ACTIVE])


def test_a_repair_names_distinct_domains_of_one_server() -> None:
    table = DomainTable([0, 1])
    assert not table.may_begin([])
    assert not table.may_begin(["s0.g3", "s1.g3"])
    assert not table.may_begin(["s0.g3", "s0.g3"])


def test_votes_of_a_faulty_domain_stop_counting_and_those_of_a_stopped_one_do_not() -> None:
    """A crash is no proof of a wrong vote."""
    table = DomainTable([0, 1])
    table.change(table.records[ACTIVE], Role.RETIRED, "killed", 3)
    assert table.records[ACTIVE].is_counted
    table.mark_proven_faulty(table.records[ACTIVE], "differs", 4)
    assert not table.records[ACTIVE].is_counted


def test_a_server_joins_with_the_images_that_its_domains_have_reported() -> None:
    """In a mode without repair, the cell first learns of the domains here."""
    table = DomainTable([0, 1])
    list(table.begin([FRESH], "to be filled", 5, "image-1", 2))
    silent, unknown = DomainId("s0.g4"), DomainId("s0.g5")
    list(table.begin([silent], "to be filled", 5))
    list(table.join(0, [FRESH, silent, unknown], (Role.ACTIVE, Role.PASSIVE, Role.PASSIVE), 6))
    booted = [(table.records[name].image, table.records[name].state_format) for name in (FRESH, silent, unknown)]
    assert booted == [("image-1", 2), ("", 0), ("", 0)]


def test_long_retired_domains_are_forgotten_but_for_the_six_newest_of_each_server() -> None:
    """A cell whose domains are replaced every hour for years would carry them all; members keep the same ones."""
    table = DomainTable([0, 1])
    for generation in range(3, 50):
        name = DomainId(f"s0.g{generation}")
        list(table.begin([name], "", generation))
        table.change(table.records[name], Role.RETIRED, "replaced", generation)
    table.forget_retired(stable_all=10)
    assert DomainId("s0.g9") not in table.records
    assert DomainId("s0.g10") in table.records, "not below stable_all"
    table.forget_retired(stable_all=1_000)
    kept = [record.domain for record in table.of_server(0) if record.role is Role.RETIRED]
    assert kept == [f"s0.g{generation}" for generation in range(44, 50)]
    assert table.next_generation[0] == 50


def test_the_table_survives_a_snapshot() -> None:
    """S6."""
    table = table_with_fresh()
    table.suspect(table.records[PASSIVE], "late")
    assert DomainTable.of_rows([list(map(list, table.rows()[0])), table.rows()[1]]).rows() == table.rows()  # type: ignore[call-overload]


def test_the_reason_for_a_retirement_stays_when_the_server_leaves() -> None:
    """A server whose only domain is proven faulty leaves at once, and the operator still needs the reason."""
    table = DomainTable([0, 1])
    table.mark_proven_faulty(table.records[DomainId("s0.g1")], "convicted: its vote on 3 differs", 4)
    assert [changed.domain for changed in table.leave(0, 5)] == ["s0.g2"]
    reasons = [record.reason for record in table.of_server(0)]
    assert reasons == ["convicted: its vote on 3 differs", "server 0 left"]


def test_selections_follow_every_change() -> None:
    """They are cached, so every change of a record must drop them."""
    table = DomainTable((0, 1))
    assert [record.domain for record in table.in_role(Role.PASSIVE)] == ["s0.g2", "s1.g2"]
    assert [record.domain for record in table.of_server(1)] == ["s1.g1", "s1.g2"]
    table.change(table.records[DomainId("s1.g2")], Role.ACTIVE, "promoted", 3)
    assert [record.domain for record in table.in_role(Role.PASSIVE)] == ["s0.g2"]
    assert [record.role for record in table.of_server(1)] == [Role.ACTIVE, Role.ACTIVE]
    list(table.begin(["s1.g3"], "to be filled", 4))
    assert [record.domain for record in table.of_server(1)] == ["s1.g1", "s1.g2", "s1.g3"]
    del table.records[DomainId("s1.g1")]
    assert [record.domain for record in table.of_server(1)] == ["s1.g2", "s1.g3"]
    assert [record.domain for record in table.in_role(Role.ACTIVE)] == ["s0.g1", "s1.g2"]
    assert DomainTable.of_rows(table.rows()).of_server(1) == table.of_server(1)
