"""A server that a test controls. It holds only its own key, and can read all traffic."""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from agreement.pbft.certificates import statement
from agreement.pbft.messages import (
    Batch,
    Certificate,
    Checkpoint,
    Commit,
    Kind,
    NewView,
    Prepare,
    PrePrepare,
    Request,
    Status,
    ViewChange,
    Vote,
)
from tests.agreement.pbft.lockstep import Cell, vote_in


class FaultyServer:
    """Replaces a server of the cell. It is silent, except for what the test sends."""

    def __init__(self, cell: Cell, own: int) -> None:
        self.cell, self.own, self._signer = cell, own, cell.nodes.pop(own).signer
        self.is_following = False
        """Whether it repeats every vote and every wish for a view that it receives, to make up a quorum."""
        self.shown: tuple[Certificate, ...] = ()
        """The prepared certificates in the `ViewChange` that it sends while following."""
        self._repeated: set[object] = set()
        cell.listeners[own] = self._receive

    def sign(self, kind: Kind, view: int, slot: int, digest: bytes) -> bytes:
        membership = self.cell.membership
        return self._signer.sign(membership.server_keys[self.own], statement(membership, kind, view, slot, digest))

    def send(self, message: Any, to: Iterable[int] | None = None) -> None:
        """Send a message, by default to all, and settle."""
        self.cell.send(self.own, self.cell.nodes if to is None else to, message)
        self.cell.settle()

    def batch(self, *requests: Request | bytes, **fields: Any) -> Batch:
        signed = tuple(self.cell.request(one, client="bob") if isinstance(one, bytes) else one for one in requests)
        return replace(Batch(self.cell.wall_us, b"", (), signed), **fields)

    def vote(self, kind: type[Vote], digest: bytes, view: int = 0, slot: int = 1) -> Vote:
        return kind(self.cell.membership.epoch, view, slot, digest, self.sign(kind.kind, view, slot, digest))

    def proposal(self, batch: Batch, view: int = 0, slot: int = 1) -> PrePrepare:
        vote = self.vote(Prepare, batch.digest, view, slot)
        return PrePrepare(vote.epoch, view, slot, batch, vote.signature)

    def certificate(self, kind: type[Vote], digest: bytes, view: int = 0, slot: int = 1) -> Certificate:
        """Combine its own vote with all equal ones that were sent. They may be too few."""
        own = self.vote(kind, digest, view, slot)
        votes = {
            packet.sender: vote
            for packet in self.cell.sent
            if (vote := vote_in(packet.message)) and replace(vote, signature=own.signature) == own
        } | {self.own: own}
        return Certificate(view, slot, digest, tuple((server, vote.signature) for server, vote in votes.items()))

    def status(self, **fields: Any) -> Status:
        return replace(Status(self.cell.membership.epoch, 0, True, 0, 0, 0, 0), **fields)

    def view_change(self, view: int, *prepared: Certificate, checkpoint: Certificate | None = None) -> ViewChange:
        change = ViewChange(self.cell.membership.epoch, view, self.own, checkpoint, prepared, b"")
        return replace(change, signature=self.sign(Kind.VIEW_CHANGE, view, 0, change.digest))

    def new_view(self, view: int, changes: Iterable[ViewChange]) -> NewView:
        message = NewView(self.cell.membership.epoch, view, tuple(changes), b"")
        return replace(message, signature=self.sign(Kind.NEW_VIEW, view, 0, message.digest))

    def _receive(self, _sender: int, message: Any) -> None:
        if not self.is_following:
            return
        answers: list[Any] = []
        if vote := vote_in(message):
            kinds = (Checkpoint,) if isinstance(vote, Checkpoint) else (Prepare, Commit)
            answers = [self.vote(kind, vote.digest, vote.view, vote.slot) for kind in kinds]
        elif isinstance(message, Status) and (view := message.wanted_view):
            answers = [self.status(wanted_view=view), self.view_change(view, *self.shown)]
        for answer in answers:
            if answer not in self._repeated:
                self._repeated.add(answer)
                self.cell.send(self.own, self.cell.nodes, answer)
