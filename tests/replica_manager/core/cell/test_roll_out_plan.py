"""What a roll-out needs next, given the domains of the cell.

Source: docs/internals/rules.md, M5.
"""

import pytest

from replica_manager.core.cell.rollouts import Done, Proving, RollOut, RollPlan, RollStep, Waiting, plan_roll_out
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import WAITS_FOR_FILLING, WAITS_FOR_JOINING, WAITS_FOR_PASSIVE, WAITS_FOR_SERVER
from replica_manager.protocol.roles import DomainRecord, Role


def domains(*servers: str) -> list[DomainRecord]:
    """Return the domains of each server from a description such as `active:new passive:old`."""
    return [
        DomainRecord(DomainId(f"s{server}.g{generation}"), Role(role), True, "", image=image)
        for server, description in enumerate(servers)
        for generation, (role, image) in enumerate((one.split(":") for one in description.split()), 1)
    ]


def roll_out(proved: tuple[int, ...] = (), proving: str = "") -> RollOut:
    return RollOut(1, 5, 3, {0: "new", 1: "new"}, {0: "old", 1: "old"}, list(proved), proving)


OLD, HALF, NEW = "active:old passive:old", "active:new passive:old", "active:new passive:new"


@pytest.mark.parametrize(
    ("state", "servers", "plan"),
    [
        (roll_out(), (OLD, OLD), RollStep(0, Role.ACTIVE, "new")),
        (roll_out(proving="s0.g1"), (HALF, OLD), Proving(0, "s0.g1")),
        (roll_out((0,)), (HALF, OLD), RollStep(0, Role.PASSIVE, "new")),
        (roll_out((0,)), (OLD, OLD), RollStep(0, Role.ACTIVE, "new")),
        (roll_out((0,)), (NEW, OLD), RollStep(1, Role.ACTIVE, "new")),
        (roll_out((0, 1)), (NEW + " retired:old", NEW), Done()),
        (roll_out(), ("active:old active:old",) * 2, RollStep(0, Role.ACTIVE, "new")),
        (roll_out((0,)), ("active:new active:old", OLD), RollStep(0, Role.ACTIVE, "new")),
        (roll_out(), (OLD, "active:old"), Waiting(WAITS_FOR_PASSIVE.format(server=1))),
        (roll_out(), ("active:old", "active:old"), Waiting(WAITS_FOR_PASSIVE.format(server=0))),
    ],
)
def test_each_server_in_turn_proves_the_image_before_its_passive_replica_is_replaced(
    state: RollOut, servers: tuple[str, ...], plan: RollPlan
) -> None:
    planned = plan_roll_out(state, domains(*servers), (0, 1), 1)
    assert (type(planned), planned) == (type(plan), plan)


@pytest.mark.parametrize(("proved", "plan"), [((), Waiting(WAITS_FOR_SERVER)), ((1,), RollStep(1, Role.ACTIVE, "new"))])
def test_an_unproven_image_is_not_started_while_no_fault_is_tolerated(proved: tuple[int, ...], plan: RollPlan) -> None:
    assert plan_roll_out(roll_out(proved), domains("", OLD), (1,), 0) == plan


@pytest.mark.parametrize(
    ("servers", "live", "plan"),
    [
        ((NEW, NEW + " starting:old"), (0, 1), Waiting(WAITS_FOR_FILLING.format(domain="s1.g3"))),
        ((NEW, NEW + " starting:new"), (0, 1), Done()),
        (("starting:old", NEW), (1,), Waiting(WAITS_FOR_JOINING.format(domain="s0.g1"))),
        (("starting:old", "starting:new"), (), Waiting(WAITS_FOR_JOINING.format(domain="s0.g1"))),
        (("starting:new", NEW), (1,), Done()),
    ],
)
def test_from_version_2_a_roll_out_waits_for_a_starting_domain_on_the_wrong_image(
    servers: tuple[str, ...], live: tuple[int, ...], plan: RollPlan
) -> None:
    assert plan_roll_out(roll_out((0, 1)), domains(*servers), live, 1) == plan
    assert plan_roll_out(roll_out((0, 1)), domains(*servers), live, 1, awaits_coming=False) == Done()
