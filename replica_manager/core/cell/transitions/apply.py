"""Applies one entry of the agreed log to the cell state. Nothing else changes that state.

Deviates: `apply` changes the state in place and returns effects instead of a new state. Copying a table of tens of
thousands of clients for every request would cost more than everything else together.

Source: SPARE §4.2.4.
"""

import struct
from hashlib import sha256
from typing import assert_never

import msgspec

from agreement.changes import Change, Entry, ServerJoined, ServerLeft, WitnessReplaced
from exec_wrapper.protocol import groups
from exec_wrapper.protocol.wire import OPERATOR_PREFIX, new_tuple
from replica_manager.core.cell.effects import (
    ClientIssued,
    Effect,
    MembershipChanged,
    ProgressMade,
    RaiseIgnored,
    RequestAccepted,
    RequestRefused,
    RequestRepeated,
    RequestResolved,
    RoleChanged,
    ServiceTimeReleased,
    VersionRaisedTo,
)
from replica_manager.core.cell.entries import (
    DIGEST_INTERVAL,
    CellEntry,
    ClockAccepted,
    Cloned,
    Consent,
    Convicted,
    Demote,
    Dissented,
    DomainReady,
    Fragment,
    HaltRollOut,
    NextBooted,
    Offer,
    OpenClient,
    Paused,
    PointClosed,
    Progress,
    Promote,
    ProveImage,
    RebootWanted,
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    Request,
    Resolve,
    RestartBegun,
    Restarted,
    Resuming,
    RollOutBegun,
    Settle,
    SettleImage,
    SkipConsent,
    Stalled,
    Stopped,
    Suspected,
    Switch,
    VersionForced,
    VersionRaised,
    Void,
    decode_entry,
)
from replica_manager.core.cell.entries.images import RejectImage, ReplyDisputed
from replica_manager.core.cell.restarting import FIRST_VERSION_OF_REVIVAL
from replica_manager.core.cell.state import CellState, MemberRecord, is_reviving, release_point
from replica_manager.core.cell.transitions.absence import apply_resuming, begin_absence, revoke_for_accusation
from replica_manager.core.cell.transitions.clones import apply_cloned
from replica_manager.core.cell.transitions.faults import (
    abort_skips,
    apply_demote,
    apply_offer,
    apply_promote,
    apply_proven_faulty,
    apply_resolve,
    apply_stalled,
    apply_stopped,
    apply_suspected,
    maybe_open_round,
)
from replica_manager.core.cell.transitions.images import apply_reject, would_split_images
from replica_manager.core.cell.transitions.recovery import (
    apply_aborted,
    apply_begun,
    apply_booted,
    apply_switch,
    follow,
    note_absent,
)
from replica_manager.core.cell.transitions.restart import (
    apply_reboot,
    apply_restart,
    conclude_restart,
    drop_outdated_restart,
    release_ended,
)
from replica_manager.core.cell.transitions.rollout import (
    apply_halt,
    apply_proof,
    apply_roll_out,
    apply_settled,
    note_left,
)
from replica_manager.core.cell.transitions.state_points import (
    apply_closed,
    apply_point,
    apply_ready,
    apply_repair,
    end_export,
)
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.reasons import VOIDED_AUTOMATICALLY
from replica_manager.protocol.requests import Outcome

_SEQUENCE = struct.Struct(">Q")
_OPERATOR_BYTE = OPERATOR_PREFIX[:1]
"""Keeps most requests from calling a function that is not compiled."""


def apply(cell: CellState, sequence: int, agreed: Entry | Change) -> tuple[Effect, ...]:
    """Apply the entry at `sequence`, which must be the next one, and return its effects.

    Raises:
        EntryError: the payload is not a valid entry (a broken invariant).
    """
    assert sequence == cell.sequence + 1, f"A1: entry {sequence} after {cell.sequence}: the agreed log has a gap"
    cell.sequence = sequence
    cell.assembled = None
    match agreed:
        case Entry():
            effects = _apply_entry(cell, sequence, agreed, decode_entry(agreed.payload))
        case ServerLeft(server=server, fenced=fenced):
            effects = _apply_left(cell, sequence, server, is_fenced=fenced)
        case ServerJoined(server=server, incarnation=incarnation, payload=payload):
            effects = _apply_joined(cell, sequence, server, incarnation, payload)
        case WitnessReplaced():
            effects = ()
        case _:
            assert_never(agreed)
    if cell.restarted_at == sequence and cell.mode.is_best_effort:
        # A restart loses all votes. A request that was answered as a read must not be executed again as a write.
        cell.settlement.closed_through = sequence
    if sequence % DIGEST_INTERVAL == 0:
        cell.chain = cell.digest()
    return effects


def _apply_entry(cell: CellState, sequence: int, agreed: Entry, entry: CellEntry) -> tuple[Effect, ...]:
    """Dispatch on the kind of entry. The cases that do not return may change roles, and end in `_follow_up`."""
    match entry:
        case Request():
            return (_apply_request(cell, sequence, entry),)
        case Fragment():
            return _apply_fragment(cell, sequence, agreed, entry)
        case OpenClient(random=random, token=token):
            client = ClientId(_SEQUENCE.pack(sequence) + random)
            cell.clients.open(client, sequence)
            return (ClientIssued(client, token),)
        case Progress():
            return _apply_progress(cell, sequence, agreed.server, entry)
        case RecoveryPoint():
            return apply_point(cell, sequence, agreed.server, entry)
        case PointClosed(point=point, digests=digests):
            return apply_closed(cell, agreed.server, point, digests)
        case RebootWanted() | Paused():
            return apply_reboot(cell, sequence, agreed.server, entry)
        case VersionRaised() | VersionForced():
            return apply_raised(cell, entry)
        case ClockAccepted():
            return _apply_clock_accepted(cell, entry)
        case Settle() | Void():
            return cell.settlement.apply_decision(sequence, entry)
        case Resolve() | Consent() | SkipConsent():
            if cell.mode.is_best_effort and isinstance(entry, Resolve) and entry.action == "skip":
                return (RequestResolved(entry.sequence, entry.action, entry.token, VOIDED_AUTOMATICALLY),)
            effects = apply_resolve(cell, sequence, agreed.server, entry)
            if not any(isinstance(effect, RoleChanged) for effect in effects):
                return effects
        case ReplyDisputed():
            return () if cell.is_overtaken(entry.seen) else (entry,)
        case RejectImage():
            effects = apply_reject(cell, sequence, entry)
        case Dissented():
            effects = _apply_dissented(cell, sequence, entry)
        case Stopped():
            effects = apply_stopped(cell, sequence, entry)
        case Offer():
            effects = apply_offer(cell, sequence, entry)
        case Stalled():
            effects = apply_stalled(cell, sequence, entry)
        case Convicted():
            effects = apply_proven_faulty(cell, sequence, entry)
        case Suspected():
            effects = apply_suspected(cell, entry)
        case Promote():
            effects = apply_promote(cell, sequence, entry)
        case Demote():
            effects = apply_demote(cell, sequence, entry)
        case RepairPoint():
            effects = apply_repair(cell, sequence, entry)
        case Resuming():
            effects = apply_resuming(cell, sequence, entry)
        case Cloned():
            effects = apply_cloned(cell, sequence, entry)
        case DomainReady():
            effects = apply_ready(cell, sequence, entry)
            release_ended(cell)
        case RestartBegun():
            cell.partials.drop_all()
            effects = apply_restart(cell, sequence, entry)
        case Restarted():
            effects = apply_restart(cell, sequence, entry)
        case RecoveryBegun():
            effects = apply_begun(cell, sequence, entry)
        case NextBooted():
            effects = apply_booted(cell, sequence, entry)
        case Switch():
            effects = apply_switch(cell, sequence, entry)
        case RecoveryAborted():
            effects = apply_aborted(cell, entry)
        case SettleImage():
            effects = apply_settled(cell, entry)
        case RollOutBegun():
            effects = apply_roll_out(cell, sequence, entry)
        case ProveImage():
            effects = apply_proof(cell, entry)
        case HaltRollOut():
            effects = apply_halt(cell, sequence, entry)
        case _:
            assert_never(entry)
    if isinstance(entry, (Convicted, Suspected, Dissented, Stopped)):
        effects = (*effects, *revoke_for_accusation(cell, sequence, entry.domain))
    return _follow_up(cell, sequence, effects)


def _follow_up(cell: CellState, sequence: int, effects: tuple[Effect, ...]) -> tuple[Effect, ...]:
    """Add the consequences of an entry at the same position, so that no other entry sees the intermediate state."""
    if effects:
        effects = (*effects, *cell.table.retire_surplus(sequence, cell.roll_outs.in_use))
        effects = (*effects, *maybe_open_round(cell, sequence))
    effects = (*effects, *follow(cell, sequence, effects))
    if effects:
        cell.roles_changed_at = sequence
    return effects


def _apply_request(cell: CellState, sequence: int, request: Request) -> Effect:
    client = ClientId(request.client)
    may_split = request.payload[:1] == _OPERATOR_BYTE and would_split_images(cell, request.payload)
    if may_split and cell.clients.last_request(client)[0] < request.number:
        return RequestRefused(client, request.number, Outcome.MALFORMED)  # N3
    verdict = cell.clients.judge(client, request.number, request.payload, sequence)
    if verdict.is_new:
        if cell.clock_start_us and not cell.last_timestamp_us:
            cell.clock_offset_us = cell.clock_start_us - request.timestamp_us
        timestamp_us = max(request.timestamp_us + cell.clock_offset_us, cell.last_timestamp_us + 1)
        if cell.mode.is_best_effort and groups.is_envelope(request.payload):  # Its members get the times before it.
            timestamp_us = max(timestamp_us, cell.last_timestamp_us + groups.MEMBERS_MAX * groups.STEP_US)
        cell.last_timestamp_us = timestamp_us
        seed = sha256(request.random + _SEQUENCE.pack(sequence)).digest()
        return new_tuple(RequestAccepted, (client, request.number, timestamp_us, seed, request.payload))
    if verdict.repeats_sequence:
        return RequestRepeated(client, request.number, verdict.repeats_sequence)
    outcome = Outcome.UNKNOWN_CLIENT if verdict.is_unknown else Outcome.SUPERSEDED
    return RequestRefused(client, request.number, outcome)


def _apply_clock_accepted(cell: CellState, entry: ClockAccepted) -> tuple[Effect, ...]:
    """Set the service's time back to the clock. With `clock_start_us` it is not real time, and continues as it is."""
    ahead_us = cell.newest_clock_us - entry.timestamp_us
    if ahead_us <= 0:
        return ()
    if cell.clock_start_us:
        cell.clock_offset_us += ahead_us
        return (ServiceTimeReleased(0),)
    cell.last_timestamp_us -= ahead_us
    return (ServiceTimeReleased(ahead_us),)


def _apply_fragment(cell: CellState, sequence: int, agreed: Entry, fragment: Fragment) -> tuple[Effect, ...]:
    payload = cell.partials.add(agreed.server, fragment)
    if payload is None:
        return ()
    entry = decode_entry(payload)
    if isinstance(entry, Request):
        entry = msgspec.structs.replace(entry, timestamp_us=fragment.timestamp_us)
    cell.assembled = msgspec.structs.replace(agreed, payload=payload)
    return _apply_entry(cell, sequence, cell.assembled, entry)


def _apply_progress(cell: CellState, sequence: int, server: int, entry: Progress) -> tuple[Effect, ...]:
    member = cell.members.get(server)
    if member is None or not member.is_live or entry.seen < cell.restarted_at:
        return ()
    member.stable = max(member.stable, entry.stable)
    member.durable = max(member.durable, entry.durable)
    release_ended(cell)
    cell.recompute_progress()
    cell.rounds.drop_through(cell.stable_all)
    cell.poison.drop_through(cell.stable_all)
    cell.table.forget_retired(cell.stable_all, cell.revival.ended)
    made = ProgressMade(server, cell.stable_all, cell.durable_all, entry.digest_position, entry.digest)
    # The round that was just dropped may have been the one that was looking for replacements of stopped domains.
    return (made, *maybe_open_round(cell, sequence))


def _apply_left(cell: CellState, sequence: int, server: int, *, is_fenced: bool) -> tuple[Effect, ...]:
    member = cell.members[server]
    member.is_live = False
    cell.partials.drop(server)
    member.is_fenced = is_fenced
    if is_reviving(cell):
        cell.revival.doubtful_through = sequence
    begin_absence(cell, sequence, server)
    effects: list[Effect] = list(cell.table.leave(server, sequence))
    for record in cell.domains_of(server):
        effects += release_point(cell, record.domain)
    effects += end_export(cell, server)
    cell.recompute_thresholds()
    cell.recompute_progress()
    if cell.restarting is not None:
        for record in cell.domains_of(server):
            cell.restarting.note_gone(record.domain)
        effects += conclude_restart(cell, sequence)
    assert not any(one.is_counted for one in cell.domains_of(server)), "L9: no vote of a departed server counts"
    cell.roles_changed_at = sequence
    effects.append(MembershipChanged(cell.live_servers, cell.f_prime, cell.threshold, server))
    note_absent(cell, server)
    note_left(cell, server)
    effects += follow(cell, sequence, tuple(effects))
    return (*effects, *abort_skips(cell), *maybe_open_round(cell, sequence))


def _apply_joined(cell: CellState, sequence: int, server: int, incarnation: int, payload: bytes) -> tuple[Effect, ...]:
    names = msgspec.msgpack.decode(payload, type=tuple[str, ...])
    cell.members[server] = MemberRecord(True, incarnation, stable=cell.stable_all, durable=cell.durable_all)
    cell.absences.pop(server, None)
    effects: list[Effect] = list(cell.table.join(server, names, cell.mode.first_roles, sequence))
    for name in names:
        effects += release_point(cell, DomainId(name))
    cell.recompute_thresholds()
    cell.roles_changed_at = sequence
    effects.append(MembershipChanged(cell.live_servers, cell.f_prime, cell.threshold, None))
    return (*effects, *abort_skips(cell), *maybe_open_round(cell, sequence))


def _apply_dissented(cell: CellState, sequence: int, entry: Dissented) -> tuple[Effect, ...]:
    """Suspect a dissenter, unless the proposal is stale.

    A domain that is proving a new image is proposed without regard to the rate limit. If the proof was ordered first,
    the limit applies again, so the proposer has to decide once more.
    """
    rollout = cell.roll_outs.current
    is_proving = rollout is not None and rollout.proving == entry.domain
    if not is_proving and cell.is_overtaken(entry.seen):
        return ()
    return cell.settlement.apply_dissent(sequence, entry, cell.table)


def apply_raised(cell: CellState, entry: VersionRaised | VersionForced) -> tuple[Effect, ...]:
    """Raise the protocol version. `VersionRaised` is ignored while a server is out of the cell.

    Its proposer saw that all servers support the version. But a server that has left since then may come back with an
    older release, and could not rejoin once the version is raised.

    Source: docs/internals/rules.md, V2 and V4; docs/internals/decisions.md, 0026.
    """
    if entry.version <= cell.version:
        return ()
    if isinstance(entry, VersionRaised) and len(cell.live_servers) < cell.mode.server_count:
        return (RaiseIgnored(entry.seen),)
    if cell.version < FIRST_VERSION_OF_REVIVAL <= entry.version:
        cell.revival.doubtful_through = cell.sequence  # older versions do not track it
    cell.version = entry.version
    drop_outdated_restart(cell)
    # Consent to a skip has another form at the new version, so pending skips are cancelled.
    return (VersionRaisedTo(entry.version), *abort_skips(cell))
