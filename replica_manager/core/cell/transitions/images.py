"""What several images change in the transitions: diverse donors, the rejection of an image, and checked requests.

Source: docs/internals/rules.md, S11 to S13, and N3.
"""

from collections.abc import Sequence

from exec_wrapper.protocol.checked_requests import KEY_QUESTION, is_checked
from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import Effect
from replica_manager.core.cell.entries.images import IMAGE_REJECTED, RejectImage
from replica_manager.core.cell.state import CellState, release_point
from replica_manager.core.cell.transitions.absence import revoke_for_accusation
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.image_sets import DIVERSITY_SINCE, images_in, name_of, origins_of
from replica_manager.protocol.reasons import SERVER_LEFT
from replica_manager.protocol.roles import DomainRecord, Role
from replica_manager.protocol.version import CHECKED_REQUESTS_SINCE


def has_image_rule(cell: CellState) -> bool:
    """Whether rule S11 applies. Older protocol versions and the baseline modes have no way to end a tie."""
    return cell.version >= DIVERSITY_SINCE and cell.mode.has_passive_replicas


def is_heard(record: DomainRecord) -> bool:
    """Whether a domain's vote can contradict another image. The departure of its server must not end a tie."""
    return record.is_counted or record.reason == SERVER_LEFT.format(server=record.server)


def awaits_images(cell: CellState) -> bool:
    """Whether a new cell has yet to learn which images its domains run. It does not wait for a server that has left."""
    return not cell.last_timestamp_us and cell.f_prime == cell.f and len(cell.roll_outs.settled) < len(cell.members)


def only_image(cell: CellState) -> str | None:
    """Return the image that every domain runs or may boot, if the cell can take checked requests; otherwise None.

    It is empty if no server has reported an image, as in a cell of child processes that run a command.
    """
    settled = cell.roll_outs.settled
    if cell.version < CHECKED_REQUESTS_SINCE or cell.roll_outs.current or 0 < len(settled) < len(cell.members):
        return None
    images = {record.image for record in cell.domains.values() if record.image and record.role is not Role.RETIRED}
    images.update(settled.values())
    image = images.pop() if images else ""
    return None if images or len(images_in(image)) > 1 else image


def would_split_images(cell: CellState, payload: bytes) -> bool:
    """Whether a request is one that older images do not know, and the cell may have images of several releases."""
    is_new_kind = is_checked(payload) or payload == KEY_QUESTION
    return is_new_kind and cell.version >= CHECKED_REQUESTS_SINCE and only_image(cell) is None


def with_second_image(cell: CellState, donors: Sequence[DomainId]) -> tuple[DomainId, ...]:
    """Return `donors`, and an unsuspected domain on another image if they all run the same one."""
    known = [record for record in copies(cell) if record.image] if has_image_rule(cell) else []
    origins = origins_of(known)
    covered = {origins.get(donor) for donor in donors}
    others = [record.domain for record in known if origins[record.domain] not in covered and not record.suspicion]
    return tuple(sorted([*donors, *others[:1]] if len(covered) == 1 else donors))


def is_last_on_its_image(cell: CellState, record: DomainRecord) -> bool:
    """Whether a server with two images has no unsuspected domain on one of them but this one."""
    images = images_in(cell.roll_outs.settled.get(record.server, ""))
    if len(images) < 2 or record.image not in images:
        return False
    sound = [one for one in copies(cell) if one.server == record.server and not one.suspicion]
    return [one.domain for one in sound if one.image == record.image] == [record.domain]


def domains_to_reject(cell: CellState, image: str) -> list[DomainRecord]:
    """Return the domains on an image whose votes still matter."""
    heard = (record for _, record in sorted(cell.domains.items()) if is_heard(record))
    return [one for one in heard if one.role is not Role.STARTING and image in (one.image, name_of(one.image))]


def rejection_objection(cell: CellState, image: str) -> str:
    """Return why `RejectImage` would have no effect; empty if it would have one."""
    if not has_image_rule(cell):
        return f'that needs mode = "spare" and protocol version {DIVERSITY_SINCE}'
    if cell.restarting is not None:
        return "the cell is restarting"
    rejected = domains_to_reject(cell, image)
    if not rejected:
        return "no domain runs it"
    left = cell.table.count_distinct(record for record in copies(cell) if record not in rejected)
    return (
        "" if left >= cell.threshold else f"only {left} of the {cell.threshold} domains needed for a vote would remain"
    )


def apply_reject(cell: CellState, sequence: int, entry: RejectImage) -> tuple[Effect, ...]:
    """Retire an image's domains without blaming them. Their replacements boot it again, so the cell stays diverse."""
    if rejection_objection(cell, entry.image):
        return ()
    effects: list[Effect] = []
    for record in domains_to_reject(cell, entry.image):
        effects.append(cell.table.mark_proven_faulty(record, IMAGE_REJECTED, sequence))
        effects += release_point(cell, record.domain)
        effects += revoke_for_accusation(cell, sequence, record.domain)
    return tuple(effects)
