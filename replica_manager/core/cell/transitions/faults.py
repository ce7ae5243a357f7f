"""Transitions for faults, role changes, and the resolution of requests that cannot become stable.

Source: docs/internals/rules.md, L2: log positions decide which stall opens a round; L5: stale role changes are ignored;
L13: quarantine of requests that crash domains.
"""

from collections.abc import Container

from replica_manager.core.cell.copies import distinct_copies
from replica_manager.core.cell.effects import (
    ConsentWanted,
    Effect,
    RequestHeld,
    RequestKilled,
    RequestResolved,
    RoundOpened,
)
from replica_manager.core.cell.entries import (
    AutoResolve,
    Consent,
    Convicted,
    Demote,
    Ended,
    Offer,
    Promote,
    Resolve,
    Retire,
    SkipConsent,
    Stalled,
    Stopped,
    Suspected,
)
from replica_manager.core.cell.poison import Death
from replica_manager.core.cell.state import CellState, is_reviving, release_point
from replica_manager.core.cell.transitions.absence import revoke_for_skip
from replica_manager.core.cell.transitions.restart import conclude_restart, note_ended
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import (
    DEMOTED,
    EXECUTED_SKIPPED,
    NOT_OPEN,
    OFFERED,
    PROMOTED,
    PROVEN_FAULTY,
    VOTE_TIMED_OUT,
)
from replica_manager.protocol.roles import Role

FIRST_VERSION_OF_CONSENTS = 2
"""The first protocol version that has `SkipConsent`, and counts crashes with a common cause once."""


def apply_stopped(cell: CellState, sequence: int, entry: Stopped) -> tuple[Effect, ...]:
    """Retire a domain that its server reports as stopped, and count the crash against the request that it executed."""
    record = cell.table.present(entry.domain)
    if record is None:
        if not isinstance(entry, Ended):
            # no longer revivable: it misbehaved, or its disk was deleted
            cell.revival.ended.pop(DomainId(entry.domain), None)
        return ()
    if isinstance(entry, Retire) and record.role is not Role.STARTING and len(distinct_copies(cell)) <= cell.threshold:
        return ()
    if isinstance(entry, Ended):
        note_ended(cell, record, sequence)
    # The domain is not proven faulty, so the votes that it has already cast still count.
    effects: list[Effect] = [cell.table.change(record, Role.RETIRED, entry.reason, sequence)]
    effects += release_point(cell, record.domain)
    if cell.restarting is not None:
        cell.restarting.note_gone(record.domain)
        effects += conclude_restart(cell, sequence)
    if entry.at:
        death = Death(record.server, record.since, sequence) if cell.version >= FIRST_VERSION_OF_CONSENTS else None
        is_held = cell.poison.note_death(entry.at, cell.f_prime, death)
        through = entry.through if isinstance(entry, Ended) else entry.seen
        effects.append((RequestHeld if is_held else RequestKilled)(entry.at, through, record.server))
    return tuple(effects)


def apply_proven_faulty(cell: CellState, sequence: int, entry: Convicted) -> tuple[Effect, ...]:
    """Retire a domain that is proven faulty, and stop counting its votes."""
    record = cell.domains.get(DomainId(entry.domain))
    if record is None or not record.is_counted:
        return ()
    effects: list[Effect] = [cell.table.mark_proven_faulty(record, PROVEN_FAULTY.format(reason=entry.reason), sequence)]
    effects += release_point(cell, record.domain)
    if cell.restarting is not None:
        cell.restarting.note_gone(record.domain)
        effects += conclude_restart(cell, sequence)
    return tuple(effects)


def apply_suspected(cell: CellState, entry: Suspected) -> tuple[Effect, ...]:
    """Record the first suspicion of a domain that is not retired."""
    record = cell.table.present(entry.domain)
    if record is None or record.suspicion:
        return ()
    return (cell.table.suspect(record, entry.reason),)


def apply_stalled(cell: CellState, sequence: int, entry: Stalled) -> tuple[Effect, ...]:
    """Open a round for a stalled vote. After a timeout, also suspect the active domains that have not voted."""
    if entry.sequence <= cell.stable_all or entry.count < 1 or cell.rounds.is_obsolete(entry):
        return ()
    effects: list[Effect] = []
    for record in cell.domains_in(Role.ACTIVE):
        is_silent = entry.is_late and record.domain not in entry.contributed and record.since <= entry.seen
        if is_silent and not record.suspicion:
            effects.append(cell.table.suspect(record, VOTE_TIMED_OUT.format(sequence=entry.sequence)))
    opened = cell.rounds.open(entry.sequence, entry.count, sequence)
    effects.append(RoundOpened(opened.number, opened.count, entry.sequence, tuple(entry.contributed)))
    return tuple(effects)


def apply_offer(cell: CellState, sequence: int, offer: Offer) -> tuple[Effect, ...]:
    """Activate an offered passive replica, if the current round still needs one."""
    record = cell.table.present(offer.domain)
    if record is None or record.role is not Role.PASSIVE:
        return ()
    if not cell.rounds.maybe_accept(offer.round_number, sequence):
        return ()
    return (cell.table.change(record, Role.ACTIVE, OFFERED.format(number=offer.round_number), sequence),)


def apply_promote(cell: CellState, sequence: int, entry: Promote) -> tuple[Effect, ...]:
    """Activate a passive replica, unless roles have changed since the proposal."""
    record = cell.table.present(entry.domain)
    if record is None or record.role is not Role.PASSIVE or cell.is_overtaken(entry.seen):
        return ()
    return (cell.table.change(record, Role.ACTIVE, PROMOTED, sequence),)


def apply_demote(cell: CellState, sequence: int, entry: Demote) -> tuple[Effect, ...]:
    """Make an active domain passive, unless the proposal is stale or fewer than `T` would stay active."""
    record = cell.table.present(entry.domain)
    if record is None or record.role is not Role.ACTIVE or not cell.can_demote(entry.seen):
        return ()
    return (cell.table.change(record, Role.PASSIVE, DEMOTED, sequence),)


def apply_resolve(
    cell: CellState, sequence: int, server: int, entry: Resolve | Consent | SkipConsent
) -> tuple[Effect, ...]:
    """Apply a command to skip or retry a request, or a server's answer to a proposed skip."""
    match entry:
        case Resolve():
            return _begin_resolution(cell, entry)
        case Consent() if cell.version >= FIRST_VERSION_OF_CONSENTS:
            return ()  # it answers a skip that was cancelled when the version was raised
        case Consent() | SkipConsent():
            return _apply_consent(cell, sequence, server, entry)


def _apply_consent(cell: CellState, sequence: int, server: int, entry: Consent | SkipConsent) -> tuple[Effect, ...]:
    if not cell.is_live(server):
        return ()
    token, executed = (entry.token, entry.executed) if isinstance(entry, SkipConsent) else (None, [])
    refused = cell.poison.consent(
        server,
        entry.sequence,
        is_open=entry.is_open,
        has_fresh_domain=entry.has_fresh_domain,
        token=token,
        executed=executed,
    )
    if refused is not None:
        return (RequestResolved(entry.sequence, "skip", *refused),)
    return conclude_skips(cell, sequence)


def _begin_resolution(cell: CellState, entry: Resolve) -> tuple[Effect, ...]:
    number, action, token = entry.sequence, entry.action, entry.token
    has_tokens = cell.version >= FIRST_VERSION_OF_CONSENTS
    # A request that one domain had executed before a restart counts as stable, but may still be held for the others. It
    # must remain possible to retry it.
    closed = min(cell.stable_all, cell.durable_all) if has_tokens and action == "retry" else cell.stable_all
    if not closed < number < cell.sequence:
        return (RequestResolved(number, action, token, NOT_OPEN),)
    is_automatic = isinstance(entry, AutoResolve)
    if is_automatic and _is_superfluous(cell, entry):
        return ()
    effects: list[Effect] = []
    if has_tokens and (ended := cell.poison.end_skipping(number)) is not None:
        effects.append(RequestResolved(number, "skip", *ended))
    if action == "retry":
        cell.poison.retry(number)
        return (*effects, RequestResolved(number, action, token, ""))
    cell.poison.begin_skipping(number, token)
    return (*effects, ConsentWanted(number, token if has_tokens else 0, is_automatic))


def _is_superfluous(cell: CellState, entry: Resolve) -> bool:
    """Whether to ignore an automatic resolution: another came first, a restart is in progress, or a skip is unsafe."""
    if cell.poison.is_being_skipped(entry.sequence) or entry.sequence in cell.poison.skipped:
        return True
    is_doubtful = entry.action == "skip" and entry.sequence <= cell.revival.doubtful_through
    return is_doubtful or cell.restarting is not None


def abort_skips(cell: CellState) -> tuple[Effect, ...]:
    """Cancel all pending skips. A server that has left may already have answered the request that the others would
    skip.
    """
    ended = cell.poison.abort_skipping()
    return tuple(RequestResolved(number, "skip", token, objection) for number, token, objection in ended)


def conclude_skips(cell: CellState, sequence: int) -> tuple[Effect, ...]:
    """Skip each request to which every live server has consented, and retire the domains that received it."""
    executed = cell.poison.executed
    effects: list[Effect] = []

    def can_go_on(executed: Container[str]) -> bool:
        present = cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)
        left = cell.table.count_distinct(record for record in present if record.domain not in executed)
        return cell.version < FIRST_VERSION_OF_CONSENTS or left >= cell.threshold

    for number, token, objection in cell.poison.decide_skips(cell.live_servers, can_go_on):
        domains = () if objection else tuple(map(DomainId, executed[number]))
        if not objection and is_reviving(cell):
            cell.revival.note_skip(number)
            effects += revoke_for_skip(cell, sequence, number)
        for record in filter(None, map(cell.domains.get, domains)):
            # The domain did nothing wrong, but its state and its later votes may reflect the skipped request.
            effects += cell.table.set_aside(record, EXECUTED_SKIPPED.format(sequence=number), sequence)
            effects += release_point(cell, record.domain)
        assert not any(map(cell.is_counted, domains)), "L13: a domain that received a skipped request has no vote"
        effects.append(RequestResolved(number, "skip", token, objection, domains))
    return tuple(effects)


def maybe_open_round(cell: CellState, sequence: int) -> tuple[Effect, ...]:
    """Open a round if fewer than `T` domains are active, unless the current round already asks for enough."""
    active = len(cell.domains_in(Role.ACTIVE))
    missing = cell.threshold - active
    if cell.restarting is not None or missing <= 0 or not cell.domains_in(Role.PASSIVE):
        return ()
    current = cell.rounds.current
    if current is not None and current.opened_at == sequence:
        return ()
    if current is not None and current.count - current.accepted >= missing:
        return ()
    opened = cell.rounds.open(0, missing, sequence)
    cell.roles_changed_at = sequence
    return (RoundOpened(opened.number, missing),)
