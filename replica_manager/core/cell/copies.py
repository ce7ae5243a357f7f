"""How many copies of the service's state must exist before another copy may be deleted.

An active or passive domain of a live server counts as a copy. It received its role only after its first sync, and its
server never truncates the agreed log above what the domain has synced since. Its disk and that log therefore yield the
current state.

The cell needs `T` correct copies to answer clients and to provide the state for a fresh domain. Up to `f'` copies may
be faulty without having been detected, so `T + f'` are required. A domain that is proven faulty and not yet replaced
has used up one of the `f'` faults, and lowers that number by one.

Source: docs/decisions.md, 0030.
"""

from replica_manager.core.cell.state import CellState
from replica_manager.protocol.reasons import PROVEN_FAULTY_PREFIX
from replica_manager.protocol.roles import DomainRecord, Role


def copies(cell: CellState) -> tuple[DomainRecord, ...]:
    """Return the domains that hold the state."""
    return cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)


def copies_needed(cell: CellState) -> int:
    """Return how many domains must hold the state before any other copy is deleted."""
    proven = sum(_proven_faulty(cell, server) for server in cell.live_servers)
    return cell.threshold + max(0, cell.f_prime - proven)


def has_enough_copies(cell: CellState) -> bool:
    """Whether the cell can do without any further copy. False during a restart, when disks may still fail to boot."""
    return cell.restarting is None and len(copies(cell)) >= copies_needed(cell)


def has_enough_without(cell: CellState, server: int) -> bool:
    """Whether the other servers have enough domains to answer after `server` has left."""
    return sum(record.server != server for record in copies(cell)) >= threshold_after_departure(cell)


def threshold_after_departure(cell: CellState) -> int:
    """Return the value of `T` after one more server has left without being fenced."""
    return cell.mode.threshold(max(0, cell.f_prime - 1), has_unfenced_departure=True)


def _proven_faulty(cell: CellState, server: int) -> int:
    """Count a server's vacant places whose last occupants, its most recently retired domains, were proven faulty."""
    vacant = len(cell.mode.first_roles) - sum(record.server == server for record in copies(cell))
    retired = [record for record in cell.domains_of(server) if record.role is Role.RETIRED]
    newest = sorted(retired, key=lambda record: -record.since)[: max(0, vacant)]
    return sum(record.reason.startswith(PROVEN_FAULTY_PREFIX) for record in newest)
