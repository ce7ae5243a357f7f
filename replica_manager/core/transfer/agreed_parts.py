"""Reading the parts of a state that is voted on, and what becomes of who gave others: the same for every use.

Who differs is convicted when all whose state may still come have given the part in question, or so many that the
others cannot make it more than `f'` who differ.  More than `f'` prove more than `f` faults: the faster ones may be the
liars, so nobody is convicted, and a person is told.

Source: design "Lightweight", step 3; "Repair" (`L10` of its list of traps).
"""

from replica_manager.core.cell.entries import Convicted, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.output import CoreOutput, NamedEvent, PartWanted
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import FetchPart, Part

EXCEEDED = "more states differ than the bound allows"
"""Why nothing is done with the states at a point."""


def is_exceeded(vote: StateVote, cell: CellState, output: CoreOutput) -> bool:
    """Return whether more than `f'` states differ, and tell it once.

    What the domains of a server gave that has left is not looked at: `f'` is less since.
    """
    if not vote.is_exceeded:
        against = vote.against(lambda domain: _is_heard(domain, cell))
        if len(against) > cell.f_prime:
            vote.is_exceeded = True
            others = [domain for domain in vote.givers if domain not in against]
            data = {"point": vote.point.point, "domains": against, "others": others}
            output.events.append(NamedEvent("state_vote_exceeded", data))
    return vote.is_exceeded


def _is_heard(domain: DomainId, cell: CellState) -> bool:
    return int(server_of(domain)) in cell.live_servers


def mark_proven_faulty(vote: StateVote, cell: CellState, output: CoreOutput) -> None:
    """Have everybody retired who gave something else than what is agreed, and of whom that can be said by now."""
    assert not vote.is_exceeded, "those who are agreed may be the liars"
    point = vote.point.point
    for domain in vote.dissenters():
        if cell.is_counted(domain) and not _is_open(vote, cell, domain):
            entry = Convicted(domain, point, f"its state at {point} differs", cell.sequence)
            output.proposals.append(encode_entry(entry))


def has_open_dissent(vote: StateVote, cell: CellState) -> bool:
    """Whether there is somebody who differs, and of whom cannot be said yet that it is the one who is wrong."""
    return any(cell.is_counted(domain) and _is_open(vote, cell, domain) for domain in vote.dissenters())


def _is_open(vote: StateVote, cell: CellState, dissenter: DomainId) -> bool:
    """Whether more than `f'` may still turn out to differ; a suspected donor, which may never answer, is left out."""
    index = vote.first_difference(dissenter)
    assert index is not None
    silent = [domain for domain in vote.silent_at(index) if may_still_send(domain, cell)]
    dissent = sum(1 for domain in vote.dissenters() if _is_heard(domain, cell))
    return bool(silent) and dissent + len(silent) > cell.f_prime


def may_still_send(donor: DomainId, cell: CellState) -> bool:
    """Whether a donor that has not given its state is waited for."""
    record = cell.table.present(donor)
    return record is not None and not record.suspicion


def ask_for_parts(filling: Filling, server: int, output: CoreOutput) -> None:
    """Ask for what `filling` wants now: the disk of this server, or the one whose domain gave it."""
    for index, giver in filling.wanted():
        if int(server_of(giver)) == server:
            output.parts_wanted.append(PartWanted(filling.point, giver, index, None))
        else:
            output.sends.append((int(server_of(giver)), FetchPart(filling.point, giver, index)))


def take_part(filling: Filling, part: Part, output: CoreOutput) -> bool:
    """Take a part that was asked for; return whether it is the voted one, else the next copy is asked."""
    if filling.take(part.index, part.data):
        return True
    # Not what its domain gave: the disk that kept it is to blame, or its size is not what it was.
    data = {"point": part.point, "domain": part.domain, "part": part.index}
    output.events.append(NamedEvent("state_part_damaged", data))
    filling.change_sender()
    return False
