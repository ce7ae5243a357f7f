"""Transitions for proactive recoveries, and for roll-out steps, which are recoveries of a single domain.

Source: SPARE §4.5; docs/internals/rules.md, L6: fault handling goes before a snapshot; L10: stable means enough votes
for and few against.
"""

from collections.abc import Iterable

from replica_manager.core.cell.copies import distinct_copies
from replica_manager.core.cell.effects import (
    DomainFilled,
    Effect,
    RecoveryBegan,
    RecoveryEnded,
    RecoveryRefused,
    RoleChanged,
    StateEnded,
    StateRefused,
    StateWanted,
)
from replica_manager.core.cell.entries import NextBooted, RecoveryAborted, RecoveryBegun, Switch
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT, Recovery, Renewal
from replica_manager.core.cell.rollouts import RollStep
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import RECOVERY, StatePoint
from replica_manager.core.cell.transitions.absence import revoke_all
from replica_manager.core.cell.transitions.images import is_last_on_its_image, with_second_image
from replica_manager.core.cell.transitions.rollout import judge, may_recover, maybe_end, note_step_ended, plan_of
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.reasons import LEFT_THE_CELL, NEXT_GENERATION, SERVER_ABSENT, SWITCHED, SWITCHED_TO_IMAGE
from replica_manager.protocol.roles import DomainRecord, Role
from replica_manager.protocol.version import ABSENT_FROM_RECOVERY_SINCE


def apply_begun(cell: CellState, sequence: int, entry: RecoveryBegun) -> tuple[Effect, ...]:
    """Start a recovery. It is refused during another one or a restart, and in a mode without passive replicas."""
    recoveries = cell.recoveries
    if recoveries.current is not None or cell.restarting is not None or not cell.mode.has_passive_replicas:
        return (RecoveryRefused(entry.token),)
    if entry.number != recoveries.begun_count + 1:
        return (RecoveryRefused(entry.token),) if entry.token else ()  # another proposal came first
    if entry.place:
        return _begin_step(cell, sequence, entry)
    if not may_recover(cell):
        return (RecoveryRefused(entry.token),)
    kind = RESILIENT if recoveries.owes_comparison else entry.kind
    begun = recoveries.begin(kind, entry.token, cell.live_servers, sequence)
    if cell.version >= ABSENT_FROM_RECOVERY_SINCE:
        absent = (server for server in range(cell.mode.server_count) if not cell.is_live(server))
        begun.given_up += [(server, SERVER_ABSENT.format(server=server)) for server in absent]
    return (RecoveryBegan(begun.number, begun.kind, begun.token), *revoke_all(cell, sequence))


def note_absent(cell: CellState, server: int) -> None:
    """Go on without a server that has left. It may return with its former disks, so the recovery is incomplete."""
    current = cell.recoveries.current
    renewal = None if current is None else current.of_server(server)
    if current is not None and renewal is not None and not current.place and cell.version >= ABSENT_FROM_RECOVERY_SINCE:
        current.skip_server(renewal, LEFT_THE_CELL)
    else:
        cell.recoveries.note_left(server)


def _begin_step(cell: CellState, sequence: int, entry: RecoveryBegun) -> tuple[Effect, ...]:
    """Start a roll-out step, if it is still the next one."""
    current, step = cell.roll_outs.current, RollStep(entry.server, Role(entry.place), entry.image)
    if current is None or plan_of(cell, current) != step:
        return ()
    begun = cell.recoveries.begin_step(step.server, step.place, step.image, sequence)
    return (RecoveryBegan(begun.number, begun.kind, begun.token, begun.image),)


def apply_booted(cell: CellState, sequence: int, entry: NextBooted) -> tuple[Effect, ...]:
    """Register a server's next generation as a starting domain."""
    current = cell.recoveries.current
    if current is None or current.number != entry.number or current.point:
        return ()
    renewal = current.of_server(int(server_of(DomainId(entry.domain))))
    if renewal is None or renewal.fresh or not cell.table.may_begin([entry.domain]):
        return ()
    renewal.fresh = entry.domain
    renewal.boots += 1
    reason = NEXT_GENERATION.format(number=current.number)
    return tuple(cell.table.begin([entry.domain], reason, sequence, entry.image, entry.state_format))


def _loading(cell: CellState, current: Recovery) -> tuple[DomainId, ...]:
    """Return the next generations that need the snapshot. A clone does not."""
    return tuple(domain for domain in current.fresh if domain not in cell.table.origins)


def awaits_snapshot(cell: CellState) -> bool:
    """Whether all next generations have booted, and the position of the snapshot that some need is not ordered yet."""
    current = cell.recoveries.current
    return current is not None and not current.point and current.is_booted and bool(_loading(cell, current))


def apply_recovery_point(cell: CellState, sequence: int, number: int) -> tuple[Effect, ...]:
    """Open the snapshot position once all next generations have booted. This preempts a checkpoint or export."""
    current, former = cell.recoveries.current, cell.state_point
    if current is None or current.number != number or not awaits_snapshot(cell):
        return ()
    if former is not None and not former.is_preemptible:
        return ()
    effects: list[Effect] = []
    if former is not None:
        effects += [StateEnded(former.point), StateRefused(former.token, sequence)]
    current.point = sequence
    current.kind = _kind(cell, current.kind)
    donors = distinct_copies(cell, Role.PASSIVE)
    if current.kind == RESILIENT:
        donors += distinct_copies(cell, Role.ACTIVE)
    names = with_second_image(cell, [record.domain for record in donors])
    state_format = cell.roll_outs.state_format
    cell.state_point = StatePoint(sequence, RECOVERY, names, number, _loading(cell, current), state_format=state_format)
    return (*effects, StateWanted(cell.state_point))


def _kind(cell: CellState, wanted: str) -> str:
    """Return the kind of recovery that is safe.

    Snapshots of passive replicas alone suffice only if every live server has one, there are at least `T`, and none was
    ever active or is suspected.
    """
    passive = distinct_copies(cell, Role.PASSIVE)
    are_clean = all(record.is_clean_passive and not record.was_active for record in passive)
    has_each = {record.server for record in passive} >= set(cell.live_servers)
    suffice = are_clean and has_each and len(passive) >= cell.threshold
    return LIGHTWEIGHT if wanted == LIGHTWEIGHT and suffice else RESILIENT


def note_filled(cell: CellState, record: DomainRecord) -> tuple[Effect, ...] | None:
    """Record that a next generation has its state and awaits its `Switch`. Return None for any other domain."""
    renewal = _renewal_of(cell, record.domain)
    if renewal is None:
        return None
    renewal.is_filled = True
    return (DomainFilled(record.domain),)


def in_order_of_renewal(own: Iterable[DomainRecord]) -> list[DomainRecord]:
    """Return the active domains in `own` in the order of replacement: suspected ones first, then the oldest."""
    return sorted((one for one in own if one.role is Role.ACTIVE), key=lambda one: (not one.suspicion, one.since))


def apply_switch(cell: CellState, sequence: int, entry: Switch) -> tuple[Effect, ...]:
    """Make a server's passive replica active and its next generation passive. One server switches at a time.

    The previously active domain keeps running until its successor has caught up to this position, and its server then
    retires it. Faulty and suspected domains are replaced first: if the server has no unsuspected passive replica, the
    next generation only fills that gap, and the active domain stays.
    """
    current = cell.recoveries.current
    renewal = _renewal_of(cell, entry.domain)
    record = cell.table.present(entry.domain)
    if current is None or renewal is None or record is None or cell.is_overtaken(entry.seen):
        return ()
    if not renewal.is_filled or renewal.switched_at or any(one.is_leaving for one in current.renewals):
        return ()
    own = cell.domains_of(renewal.server)
    passive = [one for one in own if one.is_clean_passive]
    active = in_order_of_renewal(own)
    if current.place is not None:
        return _take_place(cell, sequence, current.place, renewal, record, active)
    renewal.switched_at = sequence
    reason = SWITCHED.format(number=current.number)
    effects: list[Effect] = [cell.table.change(record, Role.PASSIVE, reason, sequence)]
    if active and is_last_on_its_image(cell, active[0]):
        # The roles have changed since the next generation booted. It replaces a domain on its own image instead (S13).
        active = [*active[1:], active[0]] if len(active) > 1 else []
    if passive and active:
        effects.append(cell.table.change(passive[0], Role.ACTIVE, reason, sequence))
        renewal.old, renewal.successor = active[0].domain, passive[0].domain
    elif len(active) > 1:
        # Fault handling has already activated the passive replica.
        renewal.old, renewal.successor = active[0].domain, active[-1].domain
    else:
        current.finish(renewal)
    assert len(current.leaving) <= 1, "M6: one server switches at a time"
    return tuple(effects)


def _take_place(
    cell: CellState,
    sequence: int,
    place: Role,
    renewal: Renewal,
    fresh: DomainRecord,
    active: list[DomainRecord],
) -> tuple[Effect, ...]:
    """For a roll-out step: give the next generation the role `place`, without changing any other domain's role.

    If the domain that it was to replace is already gone, there may be one active domain too many, and the role planner
    demotes one.
    """
    current, roll_out = cell.recoveries.current, cell.roll_outs.current
    assert current is not None, "a roll-out step is always a recovery"
    renewal.switched_at = sequence
    effects = (
        cell.table.change(fresh, place, SWITCHED_TO_IMAGE.format(number=current.number, image=fresh.image), sequence),
    )
    # An active domain on the server's other image stays, and the role planner makes it passive.
    wanted = [] if roll_out is None else images_in(roll_out.wanted(renewal.server))
    staying = wanted if len(wanted) > 1 else [current.image]
    former = [record for record in active if record.image not in staying] if place is Role.ACTIVE else []
    if former:
        renewal.old, renewal.successor = former[0].domain, fresh.domain
    else:
        current.finish(renewal)  # `retire_surplus` retires the previous passive replica
    if place is Role.ACTIVE and roll_out is not None and roll_out.needs_proof(renewal.server):
        roll_out.proving = fresh.domain
    return effects


def apply_aborted(cell: CellState, entry: RecoveryAborted) -> tuple[Effect, ...]:
    """Continue the recovery without the servers that delay it. That may end the recovery."""
    current, point = cell.recoveries.current, cell.state_point
    if current is None or current.number != entry.number or all(renewal.is_filled for renewal in current.renewals):
        return ()
    cell.recoveries.abort(entry.reason)
    if point is None or point.kind != RECOVERY:
        return ()
    cell.state_point = None
    return (StateEnded(point.point),)


def follow(cell: CellState, sequence: int, effects: tuple[Effect, ...]) -> tuple[Effect, ...]:
    """Return the consequences of `effects` for the current recovery and roll-out, either of which may end."""
    _note_gone(cell, effects)
    halted = judge(cell, sequence, effects)
    _note_gone(cell, halted)
    ended = cell.recoveries.maybe_end()
    endings: tuple[Effect, ...] = ()
    if ended is not None:
        endings = (_ending(ended), *(note_step_ended(cell, sequence, ended) if ended.place else ()))
    return (*halted, *endings, *maybe_end(cell, sequence))


def _note_gone(cell: CellState, effects: tuple[Effect, ...]) -> None:
    for effect in effects:
        if isinstance(effect, RoleChanged) and effect.role is Role.RETIRED:
            cell.recoveries.note_gone(effect.domain)


def _ending(ended: Recovery) -> RecoveryEnded:
    place = "" if ended.place is None else ended.place.value
    renewed, left_out = tuple(ended.renewed), tuple(ended.given_up)
    return RecoveryEnded(ended.number, ended.kind, ended.token, renewed, left_out, ended.image, place)


def _renewal_of(cell: CellState, domain: str) -> Renewal | None:
    current = cell.recoveries.current
    return None if current is None else current.of_fresh(domain)
