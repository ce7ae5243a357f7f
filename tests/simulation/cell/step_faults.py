"""The faults that strike at each step of a recovery or a roll-out."""

from collections.abc import Callable, Iterable
from itertools import product

import pytest

from replica_manager.protocol.identifiers import DomainId, generation_of
from replica_manager.protocol.roles import DomainRecord, Role
from tests.simulation.cell.misbehaviour import NeverHello
from tests.simulation.cell.run import Run
from tests.simulation.cell.server import SimulatedServer
from tests.tiers import long, release

LOOK_US = 1_000
SPOILED_BOOTS = 2
FIRST = 2
"""Generations that a cell begins with."""


def kill(run: Run, server: SimulatedServer, is_meant: Callable[[DomainRecord], bool]) -> bool:
    """End a server's newest domain of a kind, as its hypervisor would tell."""
    own = [record.domain for record in server.core.cell.domains_of(server.number) if is_meant(record)]
    domain = own[-1] if own else None
    if domain is None or domain not in server.domains:
        return False
    run.faults.budget.note_bad(domain)
    server.kill_domain(domain)
    return True


def kill_next_generation(run: Run, server: SimulatedServer) -> bool:
    """End the domain that was booted for the recovery, once the cell knows it."""
    return kill(run, server, lambda one: generation_of(one.domain) > FIRST)


def crash(run: Run, server: SimulatedServer) -> bool:
    """The whole server ends, and comes back."""
    run.faults.of_servers.crash_of(server)
    return True


def restart(run: Run, server: SimulatedServer) -> bool:
    """The manager's process ends, and starts again."""
    run.faults.of_servers.restart_of(server)
    return True


def spoil_boots(run: Run, server: SimulatedServer) -> bool:
    """The next fresh domains there say nothing; one that is there already ends, or none would boot any more."""
    left = [SPOILED_BOOTS]

    def spoil(domain: DomainId) -> None:
        if left[0]:
            left[0] -= 1
            run.history.event(server.number, "boot spoiled")
            server.misbehave(domain, NeverHello(run.world.random))

    server.hosted.on_boot = spoil
    return kill_next_generation(run, server) or server.core.parts.repair.fresh is None


FAULTS: dict[str, Callable[[Run, SimulatedServer], bool]] = {
    "active domain ends": lambda run, server: kill(run, server, lambda one: one.role is Role.ACTIVE),
    "passive domain ends": lambda run, server: kill(run, server, lambda one: one.role is Role.PASSIVE),
    "next generation ends": kill_next_generation,
    "next generations do not boot": spoil_boots,
    "server crashes": crash,
    "manager restarts": restart,
}


def cases(steps: Iterable[str], *settings: Iterable) -> list:
    """Return every combination of a step, a fault and the settings.

    `make test` has one fault at each step. `make test-long` adds every other fault at each step, while the settings
    take turns. `make test-release` has the rest.
    """
    variants, found = list(product(*settings)), []
    for (row, step), (column, fault) in product(enumerate(steps), enumerate(FAULTS)):
        tier = pytest.param if column == row % len(FAULTS) else long
        chosen = variants[(row + 2 * column) % len(variants)]
        found += [(tier if variant == chosen else release)(step, fault, *variant) for variant in variants]
    return found
