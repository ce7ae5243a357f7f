"""Fetches the parts of an agreed snapshot and judges donors that differ. Shared by repair, recovery and export.

A donor that differs from the agreed snapshot is proven faulty only if at most `f'` donors differ. If more differ, there
are more than `f'` faults, and the `T` donors that agreed first may be the faulty ones. In that case no donor is blamed,
and an alarm is raised.

A differing donor is therefore judged only when one of these holds for the part in which it first differs:

1. Every donor that is still awaited has reported that part.
2. At most `f'` donors would differ even if all the awaited ones did.

See docs/internals/rules.md, L10: stable means enough votes for and few against.
"""

from replica_manager.core.cell.entries import Convicted, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput, PartWanted
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.core.voting.image_rule import ImageVote
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import FetchPart, Part
from replica_manager.protocol.reasons import STATE_DIFFERS

EXCEEDED = "more snapshots differ than the cell tolerates"
"""The reason for discarding all snapshots of a position."""


def is_exceeded(vote: StateVote, cell: CellState, output: CoreOutput) -> bool:
    """Return whether more than `f'` snapshots differ, or one image stands against another. Report that once.

    Donors on a server that has left are ignored, because its departure has already lowered `f'`.
    """
    if not vote.is_exceeded and (tie := vote.tie or _late_tie(vote, cell)):
        vote.is_exceeded = True
        data: dict[str, object] = {"sequence": vote.point.point, "subject": "snapshot", "votes": tie}
        output.events.append(NamedEvent("images_differ", data))
    if not vote.is_exceeded:
        against = vote.against(lambda domain: _is_on_live_server(domain, cell))
        others = [domain for domain in vote.givers if domain not in against]
        if len(against) > cell.f_prime and _fault_count(vote, cell, against, others) > cell.f_prime:
            vote.is_exceeded = True
            data = {"point": vote.point.point, "domains": against, "others": others}
            output.events.append(NamedEvent("state_vote_exceeded", data))
    return vote.is_exceeded


def _fault_count(vote: StateVote, cell: CellState, against: list[DomainId], others: list[DomainId]) -> int:
    """Return the fewest faults that explain the snapshots. Until a part is agreed, the larger side may be one image."""
    images = ImageVote(cell, {})
    votes = vote.votes_at(len(vote.agreed))
    if vote.dissenters() or len(set(votes.values())) != 2:
        return images.fault_count(against, [domain for domain in others if domain in votes] or others)
    leading = [domain for domain in others if domain in votes]
    return min(images.fault_count(against, leading), images.fault_count(leading, against))


def _images_at_difference(vote: StateVote, cell: CellState, dissenter: DomainId) -> tuple[ImageVote, bytes]:
    """Return the votes on the first part in which a donor differs, and the vote that has won."""
    index = vote.first_difference(dissenter)
    assert index is not None
    return ImageVote(cell, vote.votes_at(index), is_snapshot=True), vote.agreed_at(index)


def _late_tie(vote: StateVote, cell: CellState) -> str:
    """Describe the votes if a donor that was not awaited differs from what one other image has agreed on."""
    for domain in filter(cell.is_counted, vote.dissenters()):
        images, agreed = _images_at_difference(vote, cell, domain)
        if not images.may_blame(domain, agreed):
            return images.sides()
    return ""


def _is_on_live_server(domain: DomainId, cell: CellState) -> bool:
    return int(server_of(domain)) in cell.live_servers


def mark_proven_faulty(vote: StateVote, cell: CellState, output: CoreOutput) -> None:
    """Propose `Convicted` for every donor that differs from the agreed snapshot and can be judged by now."""
    assert not vote.is_exceeded, "with the fault bound exceeded, the agreeing donors may be the faulty ones"
    point = vote.point.point
    for domain in vote.dissenters():
        if cell.is_counted(domain) and not _is_open(vote, cell, domain):
            entry = Convicted(domain, point, STATE_DIFFERS.format(point=point), cell.sequence)
            output.proposals.append(encode_entry(entry))


def has_open_dissent(vote: StateVote, cell: CellState) -> bool:
    """Whether a donor differs from the agreed snapshot but cannot be judged yet."""
    return any(cell.is_counted(domain) and _is_open(vote, cell, domain) for domain in vote.dissenters())


def _is_open(vote: StateVote, cell: CellState, dissenter: DomainId) -> bool:
    """Whether more than `f'` donors may still turn out to differ. Suspected ones may never report and are left out."""
    index = vote.first_difference(dissenter)
    assert index is not None
    silent = [domain for domain in vote.silent_at(index) if may_still_send(domain, cell)]
    dissent = sum(1 for domain in vote.dissenters() if _is_on_live_server(domain, cell))
    return bool(silent) and dissent + len(silent) > cell.f_prime


def may_still_send(donor: DomainId, cell: CellState) -> bool:
    """Whether a donor with an incomplete snapshot is still awaited: it is neither retired nor suspected."""
    record = cell.table.present(donor)
    return record is not None and not record.suspicion


def ask_for_parts(filling: Filling, server: int, output: CoreOutput) -> None:
    """Request the parts that `filling` needs next, from the local spool or from the donor's server."""
    for index, donor in filling.wanted():
        if int(server_of(donor)) == server:
            output.parts_wanted.append(PartWanted(filling.point, donor, index, None))
        else:
            output.sends.append((int(server_of(donor)), FetchPart(filling.point, donor, index)))


def take_part(filling: Filling, part: Part, output: CoreOutput) -> bool:
    """Accept a requested part and return True if it matches the agreed digest; otherwise switch to another copy."""
    if filling.take(part.index, part.data):
        return True
    # The donor's part had the agreed digest when it was spooled, so the copy was damaged or truncated on disk.
    data = {"point": part.point, "domain": part.domain, "part": part.index}
    output.events.append(NamedEvent("state_part_damaged", data))
    filling.on_damaged(part.index)
    return False
