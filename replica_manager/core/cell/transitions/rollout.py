"""Transitions for image roll-outs, and the rules by which other entries halt or end a roll-out.

Source: SPARE §4.5.4; docs/internals/rules.md, M5: one unproven image at a time.
"""

from replica_manager.core.cell.effects import (
    DomainSuspected,
    Effect,
    ImageProved,
    ImageSettled,
    RoleChanged,
    RollOutBegan,
    RollOutEnded,
    RollOutHalted,
    RollOutRefused,
    StateFormatRaised,
)
from replica_manager.core.cell.entries import HaltRollOut, ProveImage, RollOutBegun, SettleImage
from replica_manager.core.cell.recoveries import Recovery
from replica_manager.core.cell.rollouts import (
    ATTEMPTS_BACK_MAX,
    COMPLETE,
    Done,
    RollOut,
    RollPlan,
    Waiting,
    plan_roll_out,
)
from replica_manager.core.cell.state import CellState, is_reviving, release_point
from replica_manager.core.cell.transitions.restart import conclude_restart
from replica_manager.protocol.identifiers import DomainId, generation_of, server_of
from replica_manager.protocol.image_sets import DIVERSITY_SINCE, images_in
from replica_manager.protocol.reasons import (
    CELL_RESTARTING,
    DOMAIN_CHANGED_ROLE,
    DOMAIN_PROVEN_FAULTY,
    DOMAIN_SUSPECTED,
    IMAGE_ALREADY_RUNS,
    IMAGE_UNKNOWN,
    LEFT_THE_CELL,
    NO_FAULT_TOLERATED,
    NO_PASSIVE_REPLICAS,
    PROVEN_FAULTY_PREFIX,
    ROLL_OUT_HALTED,
    ROLL_OUT_IN_PROGRESS,
    SERVER_ABSENT,
    UNPROVEN,
)
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import ACTIVE_FALLBACK_SINCE


def plan_of(cell: CellState, roll_out: RollOut) -> RollPlan:
    """Return what a roll-out needs next. No recovery may be in progress."""
    records = tuple(cell.domains.values())
    return plan_roll_out(
        roll_out,
        records,
        cell.live_servers,
        cell.f_prime,
        awaits_coming=cell.version > 1,
        relies_on_active=cell.version >= ACTIVE_FALLBACK_SINCE,
    )


def apply_settled(cell: CellState, entry: SettleImage) -> tuple[Effect, ...]:
    """Record the image of a server's first domains. Its fresh domains boot that image from now on."""
    settled = cell.roll_outs.settled
    if not cell.is_live(entry.server) or entry.server in settled:
        return ()
    settled[entry.server] = entry.image
    first, *second = images_in(entry.image)
    for record in cell.domains_of(entry.server):
        if not record.image:
            image = second[0] if second and generation_of(record.domain) > 1 else first
            cell.table.note_image(record, image, entry.state_format)
    raised = _maybe_raise_format(cell) if set(settled) == set(cell.members) else ()
    return (ImageSettled(entry.server, entry.image), *raised)


def apply_roll_out(cell: CellState, sequence: int, entry: RollOutBegun) -> tuple[Effect, ...]:
    """Start a roll-out on the servers whose image changes, or refuse it."""
    roll_outs = cell.roll_outs
    wanted = dict(entry.images)
    objection = _objection(cell, wanted)
    targets = {
        server: image
        for server, image in wanted.items()
        if set(images_in(image)) != set(images_in(roll_outs.settled.get(server, "")))
    }
    if not objection and not targets:
        objection = IMAGE_ALREADY_RUNS
    if objection:
        return (RollOutRefused(entry.token, objection),)
    begun = roll_outs.begin(entry.token, targets, sequence)
    return (RollOutBegan(begun.number, begun.token, tuple(sorted(targets.items()))),)


def _objection(cell: CellState, wanted: dict[int, str]) -> str:
    current = cell.roll_outs.current
    if not cell.mode.has_passive_replicas and cell.version > 1:
        return NO_PASSIVE_REPLICAS
    if current is not None:
        return ROLL_OUT_IN_PROGRESS.format(number=current.number)
    if cell.restarting is not None:
        return CELL_RESTARTING
    away = [server for server in sorted(wanted) if not cell.is_live(server)]
    if away:
        return SERVER_ABSENT.format(server=away[0])
    unknown = [server for server in sorted(wanted) if server not in cell.roll_outs.settled]
    return IMAGE_UNKNOWN.format(server=unknown[0]) if unknown else image_set_objection(cell, wanted)


def image_set_objection(cell: CellState, wanted: dict[int, str]) -> str:
    """Return why the servers cannot change to these image sets in one roll-out; empty if they can."""
    for server, text in sorted(wanted.items()):
        images = images_in(text)
        if len(images) not in (1, 2):
            return f"server {server} needs one image or two"
        if len(images) > 1 and cell.version < DIVERSITY_SINCE:
            return f"two images on one server need protocol version {DIVERSITY_SINCE}"
        if len(set(images) - set(images_in(cell.roll_outs.settled.get(server, "")))) > 1:
            return f"server {server} can prove only one new image at a time"
    return ""


def apply_proof(cell: CellState, entry: ProveImage) -> tuple[Effect, ...]:
    """Settle the new image for a server, after its domain has cast enough stable votes."""
    current = cell.roll_outs.current
    if current is None or current.number != entry.number or not entry.domain or current.proving != entry.domain:
        return ()
    server = int(server_of(DomainId(entry.domain)))
    current.proving = ""
    current.proved.append(server)
    cell.roll_outs.settled[server] = current.targets[server]
    return (ImageProved(current.number, server, DomainId(entry.domain), current.new_images(server)[0], entry.votes),)


def apply_halt(cell: CellState, sequence: int, entry: HaltRollOut) -> tuple[Effect, ...]:
    """Halt the current roll-out at an operator's command."""
    current = cell.roll_outs.current
    if current is None or current.number != entry.number or current.halted:
        return ()
    return _halt(cell, sequence, entry.reason)


def judge(cell: CellState, sequence: int, effects: tuple[Effect, ...]) -> tuple[Effect, ...]:
    """Halt the roll-out if `effects` cast doubt on the new image, or the cell can no longer tolerate its failure.

    The domain that is proving the image must not be suspected or lose its role. No domain on the new image may be
    proven faulty.
    """
    current = cell.roll_outs.current
    if current is None or current.halted:
        return ()
    if cell.f_prime < 1 and _is_unproven(cell, current):
        alone = _retire_unproven(cell, sequence, current.proving)
        return (*alone, *_halt(cell, sequence, NO_FAULT_TOLERATED))
    for effect in effects:
        reason = _reason_to_halt(cell, current, effect)
        if reason:
            return _halt(cell, sequence, reason)
    return ()


def _is_unproven(cell: CellState, current: RollOut) -> bool:
    """Whether a domain on an unproven image is active, or is about to become active."""
    step = cell.recoveries.current
    is_coming = (
        step is not None and step.place and any(current.needs_proof(renewal.server) for renewal in step.renewals)
    )
    return bool(current.proving or is_coming)


def _retire_unproven(cell: CellState, sequence: int, domain: str) -> tuple[Effect, ...]:
    """Retire a domain on an unproven image and stop counting its votes, if `T` other domains remain.

    When one vote suffices, the unproven image would decide alone. If too few others remain, the domain stays: a second
    vote is then required, so it cannot decide alone.
    """
    record = cell.table.present(domain)
    # Exclude the domains that it is replacing, whose retirement may already be proposed. Version 1 counts them.
    active = cell.lasting if cell.version > 1 else cell.domains_in(Role.ACTIVE)
    others = [*active, *(passive for passive in cell.domains_in(Role.PASSIVE) if passive.is_clean_passive)]
    if record is None or cell.table.count_distinct(one for one in others if one.domain != domain) < cell.threshold:
        return ()
    effects = (cell.table.mark_proven_faulty(record, UNPROVEN, sequence), *release_point(cell, record.domain))
    if cell.restarting is None or cell.version == 1:
        return effects
    cell.restarting.note_gone(record.domain)
    return (*effects, *conclude_restart(cell, sequence))


def _reason_to_halt(cell: CellState, current: RollOut, effect: Effect) -> str:
    match effect:
        case DomainSuspected(domain=domain, reason=reason) if domain == current.proving:
            return DOMAIN_SUSPECTED.format(domain=domain, reason=reason)
        case RoleChanged(domain=domain, role=role, reason=reason) if domain == current.proving:
            if role is Role.ACTIVE:
                return ""
            return DOMAIN_CHANGED_ROLE.format(domain=domain, role=role.value, reason=reason)
        case RoleChanged(domain=domain, role=Role.RETIRED, reason=reason) if reason.startswith(PROVEN_FAULTY_PREFIX):
            record = cell.domains[domain]
            is_on_new_image = record.image in current.new_images(record.server)
            return DOMAIN_PROVEN_FAULTY.format(domain=domain, reason=reason) if is_on_new_image else ""
        case _:
            return ""


def _halt(cell: CellState, sequence: int, reason: str) -> tuple[Effect, ...]:
    current = cell.roll_outs.current
    assert current is not None, "no roll-out is in progress"
    cell.roll_outs.settle_back()
    current.turn_back(reason)
    return (RollOutHalted(current.number, reason), *_abort_step(cell, sequence, reason))


def _abort_step(cell: CellState, sequence: int, reason: str) -> tuple[Effect, ...]:
    """Abort the current step and retire its fresh domain, unless that domain has already taken over."""
    recovery = cell.recoveries.current
    effects: list[Effect] = []
    if recovery is None or recovery.place is None:
        return ()
    for renewal in [renewal for renewal in recovery.renewals if not renewal.is_leaving]:
        recovery.skip_server(renewal, reason)
        record = cell.table.present(renewal.fresh)
        if record is not None:
            effects.append(cell.table.change(record, Role.RETIRED, ROLL_OUT_HALTED.format(reason=reason), sequence))
            effects += release_point(cell, record.domain)
    return tuple(effects)


def note_step_ended(cell: CellState, sequence: int, ended: Recovery) -> tuple[Effect, ...]:
    """Handle a failed step: halt the roll-out, or count the failure if it is already rolling back."""
    current = cell.roll_outs.current
    if current is None or not ended.given_up:
        return ()
    server, reason = ended.given_up[0]
    if not current.halted:
        return _halt(cell, sequence, reason)
    if server in current.servers and ended.image in images_in(current.former[server]):
        current.failures[server] = current.failures.get(server, 0) + 1
        if current.failures[server] >= ATTEMPTS_BACK_MAX:
            current.leave_out(server, reason)
    return ()


def note_left(cell: CellState, server: int) -> None:
    """Leave a departed server out of the roll-out. It rejoins with its settled image: in a rollback, the former one."""
    current = cell.roll_outs.current
    if current is None or current.halted:
        return
    current.leave_out(server, LEFT_THE_CELL)
    if current.proving and int(server_of(DomainId(current.proving))) == server:
        current.proving = ""


def may_recover(cell: CellState) -> bool:
    """Whether an ordinary recovery may start. During a roll-out, only while that is waiting and no domain is proving.

    A recovery changes roles, and would move the new image to another role. It is allowed while the roll-out waits,
    because the repair that the roll-out is waiting for may be deferred to the next recovery.
    """
    current = cell.roll_outs.current
    return current is None or (not current.proving and isinstance(plan_of(cell, current), Waiting))


def maybe_end(cell: CellState, sequence: int) -> tuple[Effect, ...]:
    """End the roll-out if nothing remains to be done."""
    current = cell.roll_outs.current
    if current is None or cell.recoveries.current is not None or cell.restarting is not None:
        return ()
    if not isinstance(plan_of(cell, current), Done):
        return ()
    ended = cell.roll_outs.end(sequence)
    cell.recoveries.owes_comparison = True
    effect = RollOutEnded(ended.number, ended.token, ended.outcome, ended.halted, tuple(sorted(ended.left_out.items())))
    return (effect, *(_maybe_raise_format(cell) if ended.outcome == COMPLETE else ()))


def _maybe_raise_format(cell: CellState) -> tuple[Effect, ...]:
    """Raise the state format to the highest one that all domains support. Not while a server is out of the cell."""
    present = cell.domains_in(Role.ACTIVE) + cell.domains_in(Role.PASSIVE)
    if is_reviving(cell):
        # A crashed domain may be booted again, and the format of a server without domains is unknown.
        if {record.server for record in present} != set(cell.members):
            return ()
        present += tuple(cell.domains[domain] for domain in cell.revival.ended)
    newest = min((record.state_format for record in present), default=0)
    if newest <= cell.roll_outs.state_format or not all(member.is_live for member in cell.members.values()):
        return ()
    former, cell.roll_outs.state_format = cell.roll_outs.state_format, newest
    return (StateFormatRaised(newest, former),)
