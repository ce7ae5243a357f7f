"""Transitions for a restart of the whole cell from its disks.

Source: docs/protocol.md, L4: restarting a cell.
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
"""The first protocol version that rejects impossible cursors and outdated `RestartBegun` entries.

Releases of version 1 accept both, so a cell at that version must too, or its servers' states would diverge.
"""


def apply_restart(cell: CellState, sequence: int, entry: RestartBegun | Restarted) -> tuple[Effect, ...]:
    """Begin a restart, or record that a domain is back from its disk."""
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
    """Return why a domain that is back with this cursor cannot be used; empty if it can."""
    if cursor > sequence and cell.version >= FIRST_VERSION_IN_DOUBT:
        # Whatever the domain has executed was ordered before its report, and so before this entry. If a higher cursor
        # were believed, future requests would count as settled and would never be voted on.
        return CURSOR_BEYOND_LOG.format(cursor=cursor)
    skipped = cell.revival.ended.get(record.domain, End(0)).skipped
    return EXECUTED_SKIPPED.format(sequence=skipped) if 0 < skipped < cursor else ""


def _begin_restart(cell: CellState, sequence: int, token: int) -> tuple[Effect, ...]:
    """Begin a restart: retire all starting domains, and cancel the round, skips and snapshots in progress."""
    if token <= cell.restart_token:
        return ()
    if cell.version >= FIRST_VERSION_IN_DOUBT and token <= cell.restarted_at:
        return ()  # proposed during a restart that has since completed, so no server would answer it
    cell.restart_token = token
    cell.poison.abort_skipping()  # the consents depended on votes that the restart has lost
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
    """Return the domains to make active: those that were, plus passive ones up to `T`, unsuspected ones first."""
    if cell.version == 1:
        return back
    active = [record for record in back if record.role is Role.ACTIVE]
    passive = sorted((record for record in back if record.role is not Role.ACTIVE), key=lambda one: bool(one.suspicion))
    if not is_reviving(cell):
        return [*active, *passive[: max(0, cell.threshold - len(active))]]
    while passive and len(active) < cell.threshold:
        # Spread them over the servers, since all domains may have been booted again as passive ones.
        chosen = min(passive, key=lambda one: (bool(one.suspicion), sum(one.server == o.server for o in active)))
        passive.remove(chosen)
        active.append(chosen)
    return active


def _retire_ahead(cell: CellState, sequence: int, current: Restarting) -> list[Effect]:
    """Retire the at most `f'` domains that claim to have executed a request that crashed more than `f'` domains.

    They may all be faulty, so their claim does not justify sending the request to the others. As long as they are
    present, however, it cannot be skipped either.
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
    return [cell.table.change(cell.domains[domain], Role.RETIRED, AHEAD_OF_HELD_REQUEST, sequence) for domain in ahead]


def conclude_restart(cell: CellState, sequence: int) -> list[Effect]:
    """Complete the restart once every domain is back or retired. Each domain continues from its own cursor.

    Passive replicas stay passive where possible, so that a request that crashes domains reaches no more of them than
    usual.
    """
    current = cell.restarting
    if current is None or not current.is_complete:
        return []
    cell.restarting = None
    effects = _retire_ahead(cell, sequence, current)
    for record in _active_after_restart(cell, [cell.domains[domain] for domain, _ in current.cursors]):
        effects.append(cell.table.change(record, Role.ACTIVE, BACK_AFTER_RESTART, sequence))
    # Two ranges are never voted on again. The values of requests that were stable on every server are lost, so a peer
    # could never fetch them. Requests that are on every disk may already be truncated from a server's log.
    agreed = max(cell.stable_all, cell.durable_all)
    if cell.version > 1:
        settled = max(agreed, current.executed_through())
    else:
        settled = max(agreed, current.settled_through(cell.threshold, cell.f_prime))
    for domain, cursor in current.cursors:
        if cursor <= settled:
            cell.table.note_executing(cell.domains[domain])
    # The servers no longer know which requests were stable. They continue from `settled`, and `restarted_at` makes the
    # cell ignore progress reports that were proposed before the restart and are delivered only now.
    cell.restarted_at = sequence
    for member in cell.members.values():
        member.stable = settled
    cell.stable_all = settled
    if cell.revival.ended:
        # The reports since the crashes did not cover the disks that were booted again.
        for member in cell.members.values():
            member.durable = cell.durable_all
        release_ended(cell)
    return [*effects, CellRestarted(current.cursors, current.lives, settled, agreed)]
