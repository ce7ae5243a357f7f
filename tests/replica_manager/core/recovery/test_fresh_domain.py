"""Which of a server's domains remain when its fresh domain has a role."""

import pytest

from replica_manager.core.cell.recoveries import RESILIENT
from replica_manager.core.cell.state import CellState
from replica_manager.core.recovery.fresh_domain import domains_that_stay
from replica_manager.protocol.identifiers import DomainId, domain_id
from replica_manager.protocol.roles import DomainRecord, Role


def cell_with(domains: str) -> CellState:
    """Give the first server these domains, oldest first. A role may end in `?` (suspected) or `+` (new image)."""
    cell = CellState(1, 100)
    for record in cell.domains_of(0):
        del cell.table.records[record.domain]
    for generation, word in enumerate(domains.split(), 1):
        name, suspicion, image = domain_id(0, generation), "late" * ("?" in word), "new" if "+" in word else "old"
        cell.table.records[name] = DomainRecord(
            name, Role(word.rstrip("?+")), True, "", generation, suspicion, image=image
        )
    return cell


def named(*generations: int) -> set[DomainId]:
    return {domain_id(0, generation) for generation in generations}


@pytest.mark.parametrize("recovery", ["none", "elsewhere", "switched"])
@pytest.mark.parametrize(
    ("domains", "staying"),
    [
        ("active retired", named(1)),
        ("active passive?", named(1)),
        ("active? passive", named(2)),
        ("active active active", named(1)),
        ("active? active active", named(2)),
    ],
)
def test_in_a_repair_the_unsuspected_domains_stay_but_only_the_oldest_active_one(
    recovery: str, domains: str, staying: set[DomainId]
) -> None:
    cell = cell_with(domains)
    if recovery != "none":
        (renewal,) = cell.recoveries.begin(RESILIENT, 0, (1 if recovery == "elsewhere" else 0,), 1).renewals
        renewal.switched_at = 5 if recovery == "switched" else 0
    assert domains_that_stay(cell, 0) == staying


@pytest.mark.parametrize(
    ("domains", "staying"),
    [
        ("active passive", named(2)),
        ("active retired", named(1)),
        ("active active active", named(3)),
        ("active active?", named(1)),
    ],
)
def test_in_a_recovery_the_passive_replica_stays_or_else_the_best_active_domain(
    domains: str, staying: set[DomainId]
) -> None:
    cell = cell_with(domains)
    cell.recoveries.begin(RESILIENT, 0, (0, 1), 1)
    assert domains_that_stay(cell, 0) == staying


@pytest.mark.parametrize(("place", "staying"), [(Role.PASSIVE, named(1, 2)), (Role.ACTIVE, named(2, 3))])
def test_a_roll_out_step_replaces_the_passive_replica_or_the_active_domain_on_the_old_image(
    place: Role, staying: set[DomainId]
) -> None:
    cell = cell_with("active active+ passive")
    cell.recoveries.begin_step(0, place, "new", 1)
    assert domains_that_stay(cell, 0) == staying
