"""How many copies of the service's state must exist before another copy may be deleted.

An active or passive domain of a live server counts as a copy. It received its role only after its first sync, and its
server never truncates the agreed log above what the domain has synced since. Its disk and that log therefore yield the
current state.

The cell needs `T` correct copies to answer clients and to provide the state for a fresh domain. Up to `f'` copies may
be faulty without having been detected, so `T + f'` are required. A domain that is proven faulty and not yet replaced
has used up one of the `f'` faults, and lowers that number by one. A domain that a scrub has found damaged does not
count, because the copy that is to be deleted may be better.

Source: docs/internals/decisions.md, 0030.
"""

from replica_manager.core.cell.state import CellState
from replica_manager.protocol.identifiers import generation_of
from replica_manager.protocol.reasons import DAMAGED_PREFIX, PROVEN_FAULTY_PREFIX
from replica_manager.protocol.roles import DomainRecord, Role
from replica_manager.protocol.version import SCRUBS_SINCE


def copies(cell: CellState) -> tuple[DomainRecord, ...]:
    """Return the domains that hold the state."""
    return cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)


def distinct_copies(cell: CellState, role: Role | None = None) -> tuple[DomainRecord, ...]:
    """Return the copies, or those in `role`, with only one of the clones of each clean disk (D7).

    That is an unsuspected one if possible, and then the newest.
    """
    found = copies(cell)
    if cell.table.origins:
        ranked = sorted(found, key=lambda record: (not record.suspicion, generation_of(record.domain)))
        chosen = {cell.table.source_of(record.domain): record for record in ranked}.values()
        found = tuple(record for record in found if record in chosen)
    return found if role is None else tuple(record for record in found if record.role is role)


def is_damaged(record: DomainRecord) -> bool:
    """Whether a scrub or checkpoint has found damage in a domain."""
    return record.suspicion.startswith(DAMAGED_PREFIX)


def sound_count(cell: CellState) -> int:
    """Return how many domains hold the state and are not known to be damaged."""
    return sum(not is_damaged(record) for record in distinct_copies(cell))


def copies_needed(cell: CellState) -> int:
    """Return how many domains must hold the state before any other copy is deleted."""
    proven = sum(_proven_faulty(cell, server) for server in cell.live_servers)
    return cell.threshold + max(0, cell.f_prime - proven)


def has_enough_copies(cell: CellState) -> bool:
    """Whether the cell can do without any further copy. False during a restart, when disks may still fail to boot."""
    count = sound_count(cell) if cell.version >= SCRUBS_SINCE else len(copies(cell))
    return cell.restarting is None and count >= copies_needed(cell)


def has_enough_without(cell: CellState, server: int) -> bool:
    """Whether the other servers have enough domains to answer after `server` has left."""
    return sum(record.server != server for record in distinct_copies(cell)) >= threshold_after_departure(cell)


def threshold_after_departure(cell: CellState) -> int:
    """Return the value of `T` after one more server has left without being fenced."""
    return cell.mode.threshold(max(0, cell.f_prime - 1), has_unfenced_departure=True)


def _proven_faulty(cell: CellState, server: int) -> int:
    """Count a server's vacant places whose last occupants, its most recently retired domains, were proven faulty."""
    vacant = len(cell.mode.first_roles) - sum(record.server == server for record in copies(cell))
    retired = [record for record in cell.domains_of(server) if record.role is Role.RETIRED]
    newest = sorted(retired, key=lambda record: -record.since)[: max(0, vacant)]
    return sum(record.reason.startswith(PROVEN_FAULTY_PREFIX) for record in newest)
