"""What entries of a restarting cell do to the cell state.

Source: design "Cell restart".
"""

from collections.abc import Sequence

from replica_manager.core.cell.effects import CellRestarted, Effect, RestartWanted, StateEnded
from replica_manager.core.cell.ended_domains import End
from replica_manager.core.cell.entries import RestartBegun, Restarted
from replica_manager.core.cell.restarting import Restarting
from replica_manager.core.cell.revival import release_ended, revive
from replica_manager.core.cell.state import CellState, is_reviving, release_point
from replica_manager.protocol.reasons import (
    AHEAD_OF_HELD_REQUEST,
    BACK_AFTER_RESTART,
    CELL_STOPPED,
    CURSOR_BEYOND_LOG,
    EXECUTED_SKIPPED,
    RESTARTED_BEFORE_FILLED,
)
from replica_manager.protocol.roles import DomainRecord, Role

FIRST_VERSION_IN_DOUBT = 2
"""Of the protocol: programs of version 1 believe whatever number a domain says, and begin a restart whenever they are
told to; they must come to the same state."""


def apply_restart(cell: CellState, sequence: int, entry: RestartBegun | Restarted) -> tuple[Effect, ...]:
    """All servers have started again; domains come back from their disks."""
    match entry:
        case RestartBegun(token=token):
            return _begin_restart(cell, sequence, token)
        case Restarted(domain=domain, cursor=cursor, token=token, life=life):
            current, record = cell.restarting, cell.table.present(domain)
            if current is None or current.token != token or record is None or not current.is_expected(record.domain):
                return ()
            effects: list[Effect] = []
            if reason := _objection(cell, sequence, record, cursor):
                effects.append(cell.table.change(record, Role.RETIRED, reason, sequence))
                effects += release_point(cell, record.domain)
                current.note_gone(record.domain)
            else:
                current.note_back(record.domain, cursor, life)
            return (*effects, *conclude_restart(cell, sequence))


def _objection(cell: CellState, sequence: int, record: DomainRecord, cursor: int) -> str:
    """Return why a domain that is back with this cursor cannot be used; empty: it can."""
    if cursor > sequence and cell.version >= FIRST_VERSION_IN_DOUBT:
        # What it says that it has done was ordered before it said so, and that before this entry.  Nobody would
        # vote on what is yet to come if such a word counted.
        return CURSOR_BEYOND_LOG.format(cursor=cursor)
    skipped = cell.revival.ended.get(record.domain, End(0)).skipped
    return EXECUTED_SKIPPED.format(sequence=skipped) if 0 < skipped < cursor else ""


def _begin_restart(cell: CellState, sequence: int, token: int) -> tuple[Effect, ...]:
    """Fresh domains are given up, filled or not; searches and states that were under way have ended."""
    if token <= cell.restart_token:
        return ()
    if cell.version >= FIRST_VERSION_IN_DOUBT and token <= cell.restarted_at:
        return ()  # ordered while a restart went on that is complete by now: nobody would answer
    cell.restart_token = token
    cell.poison.abort_skipping()  # votes that are lost decide nothing about it any more
    effects: list[Effect] = []
    for record in cell.domains_in(Role.STARTING):
        effects.append(cell.table.change(record, Role.RETIRED, RESTARTED_BEFORE_FILLED, sequence))
    if cell.state_point is not None:
        effects.append(StateEnded(cell.state_point.point))
        cell.state_point = None
    cell.recoveries.interrupt(CELL_STOPPED)
    cell.rounds.current = None
    if is_reviving(cell):
        effects += revive(cell, sequence)
    present = cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)
    cell.restarting = Restarting(token, (record.domain for record in present))
    return (*effects, RestartWanted(token))


def _active_after_restart(cell: CellState, back: Sequence[DomainRecord]) -> Sequence[DomainRecord]:
    """Return who was active, and as many sleepers as are missing to answer: those without suspicion first."""
    if cell.version == 1:
        return back
    active = [record for record in back if record.role is Role.ACTIVE]
    sleepers = sorted(
        (record for record in back if record.role is not Role.ACTIVE), key=lambda one: bool(one.suspicion)
    )
    if not is_reviving(cell):
        return [*active, *sleepers[: max(0, cell.threshold - len(active))]]
    while sleepers and len(active) < cell.threshold:
        # One per server where possible: all of them may have been booted again as passive ones.
        chosen = min(sleepers, key=lambda one: (bool(one.suspicion), sum(one.server == o.server for o in active)))
        sleepers.remove(chosen)
        active.append(chosen)
    return active


def _retire_ahead(cell: CellState, sequence: int, current: Restarting) -> list[Effect]:
    """Retire the few domains that claim to have executed a request which ended more than `f'` domains.

    Their word is not enough to feed the request to the others, and as long as they are there it cannot be skipped.
    """
    cursors = sorted((cursor for _, cursor in current.cursors), reverse=True)
    if not is_reviving(cell) or cell.mode.is_best_effort or len(cursors) <= cell.f_prime:
        return []
    vouched = cursors[cell.f_prime]
    ahead = [domain for domain, cursor in current.cursors if cursor > vouched]
    first = max(vouched, cell.revival.doubtful_through + 1, cell.stable_all + 1)
    if len(cursors) - len(ahead) < cell.threshold or cell.poison.count_deaths(first, cursors[0] - 1) <= cell.f_prime:
        return []
    for domain in ahead:
        current.note_gone(domain)
    reason = AHEAD_OF_HELD_REQUEST
    return [cell.table.change(cell.domains[domain], Role.RETIRED, reason, sequence) for domain in ahead]


def conclude_restart(cell: CellState, sequence: int) -> list[Effect]:
    """When all are back or given up, everybody goes on from its own cursor.

    Who slept sleeps on, so that a request that kills meets no more domains than ever.
    """
    current = cell.restarting
    if current is None or not current.is_complete:
        return []
    cell.restarting = None
    effects = _retire_ahead(cell, sequence, current)
    for record in _active_after_restart(cell, [cell.domains[domain] for domain, _ in current.cursors]):
        effects.append(cell.table.change(record, Role.ACTIVE, BACK_AFTER_RESTART, sequence))
    # What was stable on every server is in nobody's memory but the client's any more: peers would never be given its
    # value.  What is on every disk may be below where a server's log begins.  Neither is voted on again.
    agreed = max(cell.stable_all, cell.durable_all)
    if cell.version > 1:
        settled = max(agreed, current.executed_through())
    else:
        settled = max(agreed, current.settled_through(cell.threshold, cell.f_prime))
    for domain, cursor in current.cursors:
        if cursor <= settled:
            cell.table.note_executing(cell.domains[domain])
    # What servers had stable before is not in their memory any more: they begin again with what is settled, and a
    # report from before, chosen only now, must not say otherwise.
    cell.restarted_at = sequence
    for member in cell.members.values():
        member.stable = settled
    cell.stable_all = settled
    if cell.revival.ended:
        # Reports since their ends say nothing of the disks that were booted again.
        for member in cell.members.values():
            member.durable = cell.durable_all
        release_ended(cell)
    return [*effects, CellRestarted(current.cursors, current.lives, settled, agreed)]
