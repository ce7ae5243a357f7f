"""The replicated state machine of a cell restart, in which every domain boots again from its own disk.

    State       Entry                     Next state  Transition
    ----------  ------------------------  ----------  ----------------
    running     `Ended`                   running     note_ended
    running     `RebootWanted`            pausing     apply_reboot
    pausing     `Paused`                  pausing     apply_reboot
    any         `RestartBegun`            restarting  _begin_restart
    restarting  `Restarted`               restarting  apply_restart
    restarting  no domain is outstanding  running     conclude_restart

The cell is *pausing* while `cell.revival.wanted_at` is set, and *restarting* while `cell.restarting` is set. After a
power failure, it goes from running to restarting directly. `membership.cell_restart` proposes these entries.

From protocol version 3, a domain that crashes is retired, but stays *revivable* until the cell has enough copies
without it (`cell.copies`). While any domain is revivable, `durable_all` does not advance, so no server truncates log
entries that its disk lacks. Every restart also boots the revivable domains. When too few domains are left, the servers
restart by themselves:

1. `RebootWanted` makes every live server stop answering clients.
2. Each server proposes `Paused` with the highest sequence number that it may have answered, because it will no longer
   know this after the restart.
3. Each server restarts from its log, and the cell continues as after a power failure.

Source: docs/internals/rules.md, L4 and D2; docs/internals/decisions.md, 0030.
"""

from collections.abc import Collection, Sequence

from replica_manager.core.cell.copies import (
    copies,
    copies_needed,
    distinct_copies,
    has_enough_copies,
    threshold_after_departure,
)
from replica_manager.core.cell.effects import CellRestarted, Effect, RestartWanted, StateEnded
from replica_manager.core.cell.entries import Ended, Paused, RebootWanted, RestartBegun, Restarted, Stopped
from replica_manager.core.cell.restarting import End, Restarting
from replica_manager.core.cell.state import CellState, is_reviving, release_point
from replica_manager.core.cell.transitions.absence import revoke_all
from replica_manager.protocol.identifiers import DomainId, generation_of
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.reasons import (
    AHEAD_OF_HELD_REQUEST,
    BACK_AFTER_RESTART,
    BOOTED_AGAIN,
    CELL_STOPPED,
    CURSOR_BEYOND_LOG,
    EXECUTED_SKIPPED,
    IMAGE_UNWANTED,
    RESTARTED_BEFORE_FILLED,
)
from replica_manager.protocol.roles import DomainRecord, Role

FIRST_VERSION_IN_DOUBT = 2
"""The first protocol version that rejects impossible cursors and outdated `RestartBegun` entries.

Releases of version 1 accept both, so a cell at that version must too, or its servers' states would diverge.
"""
FIRST_VERSION_WITHOUT_OUTDATED = 5
"""The first protocol version that also ends an outdated restart that the cell has accepted at version 1."""


def apply_restart(cell: CellState, sequence: int, entry: RestartBegun | Restarted) -> tuple[Effect, ...]:
    """Begin a restart, or record that a domain is back from its disk."""
    match entry:
        case RestartBegun(token=token):
            return _begin_restart(cell, sequence, token)
        case Restarted(domain=domain, cursor=cursor, token=token, life=run_id):
            current, record = cell.restarting, cell.table.present(domain)
            if current is None or current.token != token or record is None or not current.is_expected(record.domain):
                return ()
            effects: list[Effect] = []
            if reason := _objection(cell, sequence, record, cursor):
                effects.append(cell.table.change(record, Role.RETIRED, reason, sequence))
                effects += release_point(cell, record.domain)
                current.note_gone(record.domain)
            else:
                current.note_back(record.domain, cursor, run_id)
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
    effects = revoke_all(cell, sequence)
    for record in cell.domains_in(Role.STARTING):
        effects.append(cell.table.change(record, Role.RETIRED, RESTARTED_BEFORE_FILLED, sequence))
    if cell.state_point is not None:
        effects.append(StateEnded(cell.state_point.point))
        cell.state_point = None
    cell.recoveries.interrupt(CELL_STOPPED)
    cell.rounds.current = None
    if is_reviving(cell):
        effects += revive(cell, sequence)
    assert not cell.domains_in(Role.STARTING), "L4: only domains that hold the state take part in a restart"
    present = cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)
    cell.restarting = Restarting(token, (record.domain for record in present))
    return (*effects, RestartWanted(token))


def drop_outdated_restart(cell: CellState) -> None:
    """End a restart that no server answers. It would prevent all recoveries and scrubs."""
    current = cell.restarting
    is_outdated = current is not None and current.token <= cell.restarted_at and not current.cursors
    if is_outdated and cell.version >= FIRST_VERSION_WITHOUT_OUTDATED:
        cell.restarting = None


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
        chosen = min(
            passive, key=lambda one: (bool(one.suspicion), sum(one.server == other.server for other in active))
        )
        passive.remove(chosen)
        active.append(chosen)
    return active


def _retire_ahead(cell: CellState, sequence: int, current: Restarting) -> list[Effect]:
    """Retire the at most `f'` domains that claim to have executed a request that crashed more than `f'` domains.

    They may all be faulty, so their claim does not justify sending the request to the others. As long as they are
    present, however, it cannot be skipped either.
    """
    cursors = cell.table.claims(current.cursors)
    if not is_reviving(cell) or cell.mode.is_best_effort or len(cursors) <= cell.f_prime:
        return []
    vouched = cursors[cell.f_prime]
    ahead = [domain for domain, cursor in current.cursors if cursor > vouched]
    first = max(vouched, cell.revival.doubtful_through + 1, cell.stable_all + 1)
    left = {cell.table.source_of(domain) for domain, cursor in current.cursors if cursor <= vouched}
    if len(left) < cell.threshold or cell.poison.count_deaths(first, cursors[0] - 1) <= cell.f_prime:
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
    assert settled >= max(cell.stable_all, cell.durable_all), "L4: no stable or durable request is voted on again"
    cell.stable_all = settled
    if cell.revival.ended:
        # The reports since the crashes did not cover the disks that were booted again.
        for member in cell.members.values():
            member.durable = cell.durable_all
        release_ended(cell)
    return [*effects, CellRestarted(current.cursors, current.run_ids, settled, agreed)]


# -- crashed domains ---------------------------------------------------------------------------------------------------


def end_entry(cell: CellState, domain: DomainId, reason: str, at: int = 0, through: int = 0) -> Stopped:
    """Return the entry that reports a domain's crash while it was executing the requests from `at` to `through`."""
    if is_reviving(cell):
        return Ended(domain, reason, cell.sequence, at, through)
    return Stopped(domain, reason, cell.sequence, at)


def note_ended(cell: CellState, record: DomainRecord, position: int) -> None:
    """Record a crashed domain as revivable, unless it was still starting."""
    if record.role is not Role.STARTING:
        cell.revival.ended[record.domain] = cell.revival.ended.get(record.domain, End(0))._replace(position=position)


def revivable(cell: CellState) -> list[DomainRecord]:
    """Return the domains that a restart would boot again: the most recently retired ones, for each vacant place."""
    ended = [cell.domains[domain] for domain in cell.revival.ended if _is_revivable(cell, domain)]
    trusted = _newest(cell, [record for record in ended if _has_trusted_image(cell, record)])
    # An image that was rolled back or is not yet validated is used only if the others are too few, and never when one
    # vote suffices, because it would then decide alone.
    is_enough = cell.table.count_distinct((*copies(cell), *trusted)) >= copies_needed(cell) or cell.threshold == 1
    return trusted if is_enough else _newest(cell, ended)


def stays_without_domains(cell: CellState, server: int) -> bool:
    """Whether a live server that has no domain should boot replacements instead of leaving the cell.

    Leaving would discard the server's revivable domains and its acceptor. It helps only if the other servers cannot
    reach `T` without it.
    """
    if not is_reviving(cell) or not cell.is_live(server) or any(record.server == server for record in copies(cell)):
        return False
    if departure_helps(cell):
        return False
    ended = revivable(cell)
    has_votes = cell.table.count_distinct((*copies(cell), *ended)) >= cell.threshold
    return has_votes or any(record.server == server for record in ended)


def have_last_copies(cell: CellState, servers: Collection[int]) -> bool:
    """Whether the cell could never answer again if `servers` left unfenced, however many others left too (D3)."""
    sources = {cell.table.source_of(record.domain) for record in (*copies(cell), *revivable(cell))}
    owners = [server for server, _ in sources]
    remaining = sum(owner not in servers for owner in owners)
    return remaining < len(owners) and remaining < cell.mode.threshold(0, has_unfenced_departure=True)


def departure_helps(cell: CellState) -> bool:
    """Whether the remaining domains are too few to answer now, but enough once a server without domains has left."""
    present = distinct_copies(cell)
    has_empty = not set(cell.live_servers) <= {record.server for record in present}
    return has_empty and threshold_after_departure(cell) <= len(present) < cell.threshold


def _newest(cell: CellState, ended: list[DomainRecord]) -> list[DomainRecord]:
    """Return each live server's most recently retired domains in `ended`, one for each domain that it lacks."""
    chosen: list[DomainRecord] = []
    for server in cell.live_servers if ended else ():
        vacant = len(cell.mode.first_roles) - sum(record.server == server for record in copies(cell))
        own = [record for record in ended if record.server == server]
        chosen += sorted(own, key=lambda record: (-record.since, generation_of(record.domain)))[: max(0, vacant)]
    return chosen


def _is_revivable(cell: CellState, domain: DomainId) -> bool:
    record = cell.domains[domain]
    return record.role is Role.RETIRED and record.is_counted and record.since == cell.revival.ended[domain].position


def _has_trusted_image(cell: CellState, record: DomainRecord) -> bool:
    """Whether a domain ran its server's settled image, or the one from before the current roll-out."""
    current = cell.roll_outs.current
    former = "" if current is None else current.former.get(record.server, "")
    return record.image in ("", *images_in(cell.roll_outs.settled.get(record.server, record.image), former))


def release_ended(cell: CellState) -> None:
    """Forget the crashed domains that are no longer needed, or can never come back."""
    revival = cell.revival
    if revival.ended and cell.restarting is None and not revival.wanted_at:
        needed = () if has_enough_copies(cell) else revival.ended.items()
        revival.ended = {domain: end for domain, end in needed if _is_revivable(cell, domain)}


def apply_reboot(cell: CellState, sequence: int, server: int, entry: RebootWanted | Paused) -> tuple[Effect, ...]:
    """Record the servers' agreement to restart. There are no effects, because each server acts on the resulting
    state.
    """
    revival = cell.revival
    if isinstance(entry, Paused):
        if entry.wanted_at == revival.wanted_at:
            revival.paused[server] = entry.answered_through
    elif not revival.wanted_at and cell.restarting is None and not cell.is_overtaken(entry.seen) and revivable(cell):
        revival.wanted_at, revival.attempt = sequence, entry.attempt
    return ()


def revive(cell: CellState, sequence: int) -> list[Effect]:
    """At the start of a restart, make the revivable domains passive again, so that the restart waits for them too."""
    revival = cell.revival
    if cell.restarting is None:  # else the interrupted restart did this, and no client was answered since
        answered = [revival.paused.get(server, sequence) for server in cell.live_servers]
        revival.doubtful_through = max(revival.doubtful_through, *answered)
        revival.attempt = revival.attempt if revival.wanted_at else 0
    revival.wanted_at, revival.paused = 0, {}
    effects: list[Effect] = []
    for record in revivable(cell):
        effects.append(cell.table.change(record, Role.PASSIVE, BOOTED_AGAIN, sequence))
        if not record.suspicion and not _has_trusted_image(cell, record):
            effects.append(cell.table.suspect(cell.domains[record.domain], IMAGE_UNWANTED))
    return effects
