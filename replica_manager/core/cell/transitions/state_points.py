"""What entries about states of domains do to the cell state: checkpoints, exports, repairs, domains that are filled.

Source: design "Repair", "Proactive recovery".
"""

from replica_manager.core.cell.effects import (
    DomainFilled,
    Effect,
    RepairRefused,
    StateCompared,
    StateEnded,
    StateRefused,
    StateWanted,
)
from replica_manager.core.cell.entries import DomainReady, RecoveryPoint, RepairPoint
from replica_manager.core.cell.state import CellState, release_point
from replica_manager.core.cell.state_points import CHECKPOINT, EXPORT, RECOVERY, REPAIR, StatePoint, choose_donors
from replica_manager.core.cell.transitions.recovery import apply_recovery_point, note_filled
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import REPAIRED, TO_BE_FILLED
from replica_manager.protocol.roles import Role


def apply_point(cell: CellState, sequence: int, server: int, entry: RecoveryPoint) -> tuple[Effect, ...]:
    """Domains give their state as of this position, as `server` ordered."""
    match entry.kind:
        case kind if kind == RECOVERY:
            return apply_recovery_point(cell, sequence, entry.token)
        case kind if kind == EXPORT:
            return _apply_export(cell, sequence, server, entry)
        case _:
            return _apply_checkpoint(cell, sequence, entry.token)


def _apply_checkpoint(cell: CellState, sequence: int, token: int) -> tuple[Effect, ...]:
    """Every domain gives its state as of this position, unless another point is open."""
    if cell.state_point is not None:
        return (StateRefused(token, cell.state_point.point),)
    donors = cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)
    names = tuple(sorted(record.domain for record in donors))
    state_format = cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, CHECKPOINT, names, token, state_format=state_format)
    return (StateWanted(cell.state_point),)


def _apply_export(cell: CellState, sequence: int, server: int, entry: RecoveryPoint) -> tuple[Effect, ...]:
    """Give the server that ordered this a state to write.

    A further attempt takes the place of the one before; so does another export of that server, which has given the
    former one up: its end may come after this entry.
    """
    former = cell.state_point
    if not cell.is_live(server):
        return ()
    if former is not None and (former.kind, former.host) != (EXPORT, server):
        return (StateRefused(entry.token, former.point),)
    effects = () if former is None else (StateEnded(former.point),)
    active, passive = cell.domains_in(Role.ACTIVE), cell.domains_in(Role.PASSIVE)
    donors = choose_donors(active, passive, cell.threshold, server, entry.attempt)
    state_format = cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, EXPORT, donors, entry.token, (), server, entry.attempt, state_format)
    return (*effects, StateWanted(cell.state_point))


def apply_closed(cell: CellState, server: int, point: int, digests: list[tuple[str, bytes]]) -> tuple[Effect, ...]:
    """Every domain has given its state at a checkpoint, or is gone; or an export has ended, as its server says."""
    current = cell.state_point
    if current is None or current.point != point or not current.is_preemptible:
        return ()
    if current.kind == EXPORT:
        return end_export(cell, server)
    cell.state_point = None
    return (StateCompared(point, current.token, tuple((name, digest) for name, digest in digests)),)


def end_export(cell: CellState, server: int) -> tuple[Effect, ...]:
    """A server writes no file any more."""
    current = cell.state_point
    if current is None or (current.kind, current.host) != (EXPORT, server):
        return ()
    cell.state_point = None
    return (StateEnded(current.point),)


def apply_repair(cell: CellState, sequence: int, entry: RepairPoint) -> tuple[Effect, ...]:
    """Begin to fill fresh domains; a further attempt of the same server takes the place of the one before.

    A checkpoint or an export gives way: one domain that does not give its state would else keep every repair out, also
    its own.  Void for a domain that does not read the states of this cell: when it booted they had another format
    (programs of version 1 of the protocol do not look at that).
    """
    if not cell.table.may_begin(entry.domains) or cell.table.is_overtaken(entry.domains, entry.seen):
        return (RepairRefused(tuple(entry.domains)),)
    if cell.version > 1 and 0 < entry.state_format < cell.roll_outs.state_format:
        return (RepairRefused(tuple(entry.domains)),)
    host = int(server_of(DomainId(entry.domains[0])))
    former = cell.state_point
    if former is not None and not former.is_preemptible and former.host != host:
        return (RepairRefused(tuple(entry.domains)),)
    effects: list[Effect] = [] if former is None else [StateEnded(former.point)]
    if former is not None and former.is_preemptible:
        effects.append(StateRefused(former.token, sequence))
    effects += cell.table.begin(entry.domains, TO_BE_FILLED, sequence, entry.image, entry.state_format)
    active, passive = cell.domains_in(Role.ACTIVE), cell.domains_in(Role.PASSIVE)
    donors = choose_donors(active, passive, cell.threshold, host, entry.attempt)
    names = tuple(map(DomainId, entry.domains))
    state_format = cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, REPAIR, donors, 0, names, host, entry.attempt, state_format)
    return (*effects, StateWanted(cell.state_point))


def apply_ready(cell: CellState, sequence: int, entry: DomainReady) -> tuple[Effect, ...]:
    """A fresh domain holds the agreed state."""
    record = cell.table.present(entry.domain)
    if record is None or record.role is not Role.STARTING:
        return ()
    filled = note_filled(cell, record)
    if filled is not None:
        return (*filled, *release_point(cell, record.domain))
    if not cell.is_live(record.server):
        return (DomainFilled(record.domain), *release_point(cell, record.domain))
    ready = cell.table.change(record, Role.PASSIVE, REPAIRED, sequence)
    return (ready, *release_point(cell, record.domain))
