"""Transitions that open and close snapshot positions: checkpoints, scrubs, exports and repairs."""

from replica_manager.core.cell.copies import distinct_copies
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
from replica_manager.core.cell.state_points import (
    CHECKPOINT,
    EXPORT,
    REBUILD,
    RECOVERY,
    REPAIR,
    SCRUB,
    StatePoint,
    choose_donors,
)
from replica_manager.core.cell.transitions.images import with_second_image
from replica_manager.core.cell.transitions.recovery import apply_recovery_point, note_filled
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import DISK_DAMAGED, REPAIRED, TO_BE_FILLED
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import CLONES_SINCE, SCRUBS_SINCE


def apply_point(cell: CellState, sequence: int, server: int, entry: RecoveryPoint) -> tuple[Effect, ...]:
    """Open a snapshot position of the kind that `server` has proposed."""
    match entry.kind:
        case kind if kind == RECOVERY:
            return apply_recovery_point(cell, sequence, entry.token)
        case kind if kind == EXPORT:
            return (*_make_way(cell, sequence), *_apply_export(cell, sequence, server, entry))
        case kind if kind == REBUILD and cell.version >= CLONES_SINCE:
            return _apply_export(cell, sequence, server, entry)
        case kind if kind == SCRUB and cell.version >= SCRUBS_SINCE:
            return _apply_scrub(cell, sequence, server, entry)
        case _:
            return (*_make_way(cell, sequence), *_apply_checkpoint(cell, sequence, entry.token))


def _apply_scrub(cell: CellState, sequence: int, server: int, entry: RecoveryPoint) -> tuple[Effect, ...]:
    """Request a snapshot from the passive replicas, or after the first attempt from all, if the cell is calm."""
    donors = distinct_copies(cell, Role.PASSIVE) + (distinct_copies(cell, Role.ACTIVE) if entry.attempt else ())
    if cell.state_point is not None or cell.restarting is not None or cell.is_overtaken(entry.seen) or not donors:
        return ()
    names, state_format = tuple(sorted(record.domain for record in donors)), cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, SCRUB, names, entry.token, (), server, entry.attempt, state_format)
    return (StateWanted(cell.state_point),)


def _make_way(cell: CellState, sequence: int) -> tuple[Effect, ...]:
    """Cancel the snapshot of a scrub or a rebuild. It gives way to every other."""
    current = cell.state_point
    if current is None or not current.gives_way:
        return ()
    cell.state_point = None
    return (StateEnded(current.point), *([StateRefused(current.token, sequence)] if current.kind == REBUILD else ()))


def _apply_checkpoint(cell: CellState, sequence: int, token: int) -> tuple[Effect, ...]:
    """Request a snapshot from every domain, unless another snapshot position is open.

    A domain that has reported a damaged disk is left out, because reading the damaged part may stop it (D4).
    """
    if cell.state_point is not None:
        return (StateRefused(token, cell.state_point.point),)
    donors = distinct_copies(cell, Role.ACTIVE) + distinct_copies(cell, Role.PASSIVE)
    if cell.version >= SCRUBS_SINCE:
        donors = tuple(one for one in donors if not one.suspicion.startswith(DISK_DAMAGED.format(text="")))
        if not donors:
            return (StateCompared(sequence, token, (), is_of_all=False),)
    names = tuple(sorted(record.domain for record in donors))
    state_format = cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, CHECKPOINT, names, token, state_format=state_format)
    return (StateWanted(cell.state_point),)


def _apply_export(cell: CellState, sequence: int, server: int, entry: RecoveryPoint) -> tuple[Effect, ...]:
    """Request snapshots for an export or a rebuild on `server`.

    This replaces an open export of the same server. That is either an earlier attempt, or an export that the server has
    aborted and whose `PointClosed` may come after this entry.
    """
    former = cell.state_point
    if not cell.is_live(server):
        return ()
    if former is not None and (former.kind, former.host) != (entry.kind, server):
        return (StateRefused(entry.token, former.point),)
    effects = () if former is None else (StateEnded(former.point),)
    active, passive = distinct_copies(cell, Role.ACTIVE), distinct_copies(cell, Role.PASSIVE)
    donors = with_second_image(cell, choose_donors(active, passive, cell.threshold, server, entry.attempt))
    state_format = cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, entry.kind, donors, entry.token, (), server, entry.attempt, state_format)
    return (*effects, StateWanted(cell.state_point))


def apply_closed(cell: CellState, server: int, point: int, digests: list[tuple[str, bytes]]) -> tuple[Effect, ...]:
    """Close a checkpoint or scrub with its digests, or an export at the request of its own server."""
    current = cell.state_point
    if current is None or current.point != point or not current.is_preemptible:
        return ()
    if current.kind in (EXPORT, REBUILD):
        return end_export(cell, server)
    cell.state_point = None
    return (_compare(cell, current, {DomainId(name): digest for name, digest in digests}),)


def _compare(cell: CellState, point: StatePoint, digests: dict[DomainId, bytes]) -> StateCompared:
    """Return the result of a checkpoint or scrub.

    If only active replicas differ, also make the next recovery resilient. A lightweight one would decide against them,
    because it asks only passive replicas (D4).
    """
    is_scrub, missing = point.kind == SCRUB, tuple(donor for donor in point.donors if donor not in digests)
    is_of_all = not is_scrub or point.attempt > 0
    compared = StateCompared(point.point, point.token, tuple(digests.items()), is_scrub, is_of_all, missing)
    passive = {digests[record.domain] for record in distinct_copies(cell, Role.PASSIVE) if record.domain in digests}
    if cell.version >= SCRUBS_SINCE and len(passive) <= 1 and not compared.is_equal:
        cell.recoveries.owes_comparison = True
    return compared


def end_export(cell: CellState, server: int) -> tuple[Effect, ...]:
    """Close the open snapshot position if it belongs to an export or a rebuild on `server`."""
    current = cell.state_point
    if current is None or current.kind not in (EXPORT, REBUILD) or current.host != server:
        return ()
    cell.state_point = None
    return (StateEnded(current.point),)


def apply_repair(cell: CellState, sequence: int, entry: RepairPoint) -> tuple[Effect, ...]:
    """Request snapshots for the fresh domains of a server. This replaces an earlier attempt of the same server.

    A repair preempts a checkpoint or export. Otherwise a domain that never sends its snapshot could block every repair,
    including its own replacement.

    The repair is refused if the fresh domains cannot read the cell's state format, which was raised after they booted.
    Protocol version 1 does not check this.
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
    active, passive = distinct_copies(cell, Role.ACTIVE), distinct_copies(cell, Role.PASSIVE)
    donors = with_second_image(cell, choose_donors(active, passive, cell.threshold, host, entry.attempt))
    names = tuple(map(DomainId, entry.domains))
    state_format = cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, REPAIR, donors, 0, names, host, entry.attempt, state_format)
    return (*effects, StateWanted(cell.state_point))


def apply_ready(cell: CellState, sequence: int, entry: DomainReady) -> tuple[Effect, ...]:
    """Make a fresh domain passive once it has its state. A next generation or a joining domain gets its role later."""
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
