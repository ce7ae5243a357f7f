"""Transitions for clones: fresh domains that start on a copy of a clean disk.

That disk is the clone's *origin*. Clones of one origin are *twins*, and share its faults.

Source: docs/internals/rules/clean-disks.md, D7: twins count as one.
"""

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import Effect, RepairRefused
from replica_manager.core.cell.entries import Cloned, NextBooted
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.recovery import apply_booted
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import CLONED
from replica_manager.protocol.roles import DomainRecord
from replica_manager.protocol.version import CLONES_SINCE


def has_clones(cell: CellState) -> bool:
    """Whether the servers of this cell may use clean disks. The baseline modes have no updates for them."""
    return cell.version >= CLONES_SINCE and cell.mode.has_passive_replicas


def apply_cloned(cell: CellState, sequence: int, entry: Cloned) -> tuple[Effect, ...]:
    """Add a clone as a starting domain: for a repair, or as the next generation in a lightweight recovery."""
    name, current = DomainId(entry.domain), cell.recoveries.current
    is_stale = cell.restarting is not None or entry.seen < cell.restarted_at or not cell.is_live(server_of(name))
    is_new = name not in cell.domains and cell.table.may_begin([name])
    effects: tuple[Effect, ...] = ()
    if is_stale or not is_new or 0 < entry.state_format < cell.roll_outs.state_format:
        pass
    elif not entry.number:
        effects = tuple(cell.table.begin([name], CLONED, sequence, entry.image, entry.state_format))
    elif current is not None and current.kind == LIGHTWEIGHT:
        effects = apply_booted(cell, sequence, NextBooted(name, entry.number, entry.image, entry.state_format))
    if not effects:
        return (RepairRefused((name,)),)
    cell.table.origins[name] = entry.origin
    return effects


def lasting_twins(cell: CellState, server: int) -> list[DomainRecord]:
    """Return the unsuspected domains of a server, if they are all twins, so that it needs another one.

    A fresh domain avoids the origin of the domain that is expected to stay. A fault may make the other one stay.
    """
    if not cell.table.origins:
        return []
    current = cell.recoveries.current
    if current is not None and current.of_server(server) is not None:
        return []
    sound = [record for record in copies(cell) if record.server == server and not record.suspicion]
    sources = {cell.table.source_of(record.domain) for record in sound}
    return sound if len(sound) > len(sources) == 1 else []
