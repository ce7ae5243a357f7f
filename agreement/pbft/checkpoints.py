"""Checkpoints: they move the window, and prove that a quorum has the service state.

A server signs a checkpoint only if it could rebuild the service state there from its own disk. Every stable checkpoint
is therefore backed by at least `f + 1` correct copies when `n` is `3f + 1`, which is what a state transfer needs.

Rules: `docs/internals/rules.md`, P8.
"""

from collections import deque
from collections.abc import Callable

from agreement.pbft import records
from agreement.pbft.context import Context
from agreement.pbft.messages import Certificate, Checkpoint, Kind, Stable
from agreement.pbft.slots import Slots


class Checkpoints:
    """Signs and collects checkpoint votes."""

    def __init__(self, context: Context, slots: Slots, on_stable: Callable[[], None]) -> None:
        """`on_stable` is called after the window has moved."""
        self._context, self._slots, self._on_stable = context, slots, on_stable
        self._own: deque[Checkpoint] = deque(maxlen=3)
        """This server's latest votes, which may lie beyond its own window. Older ones are stable somewhere."""

    def on_executed(self, slot: int, outcome: bytes) -> None:
        """Vote for the newly executed checkpoints up to `slot`, once the log is durable.

        Only the vote for `slot` itself carries `outcome`. A lower `slot` than before means that the state was lost.
        """
        context = self._context
        earlier, context.executed_slot = context.executed_slot, slot
        if slot < earlier:
            self._own.clear()
        if slot <= earlier or not context.is_voter:
            return
        window = 2 * context.membership.rules.checkpoint_slots
        for number in range(max(earlier, slot - window, context.epochs.first_slot - 1) + 1, slot + 1):
            if (state := context.history.states.get(number)) is not None:
                self._vote(number, state.digest, outcome if number == slot else b"")

    def _vote(self, slot: int, digest: bytes, outcome: bytes) -> None:
        # A checkpoint that is stable already still gets the vote, because the other servers compare the outcomes.
        context = self._context
        vote = Checkpoint(context.epoch, 0, slot, digest, context.sign(Kind.CHECKPOINT, 0, slot, digest), outcome)
        context.outbox.when_durable(lambda: self._announce(vote))

    def _announce(self, vote: Checkpoint) -> None:
        assert vote.slot <= self._context.history.logged_slot, "P8: a checkpoint vote waits for the log"
        self._own.append(vote)
        self._context.outbox.send(self._context.peers, vote)
        self.on_checkpoint(self._context.own, vote)

    def on_checkpoint(self, sender: int, vote: Checkpoint) -> None:
        """Count a vote."""
        slot = self._slots.get(vote.slot) if (vote.epoch, vote.view) == (self._context.epoch, 0) else None
        if slot is not None and self._slots.add(slot.checkpoints, sender, vote):
            certificate = self._slots.certificate(slot.checkpoints, 0, vote.slot, vote.digest)
            if certificate is not None:
                self.make_stable(certificate)

    def on_certificate(self, sender: int, message: Stable) -> None:
        """Adopt another server's stable checkpoint, however far ahead it is."""
        context, certificate = self._context, message.certificate
        if certificate.slot <= context.stable_slot:
            return
        if context.is_certified(Kind.CHECKPOINT, certificate):
            self.make_stable(certificate)
        else:
            context.blame(sender, f"its certificate of checkpoint {certificate.slot} is invalid")

    def make_stable(self, certificate: Certificate) -> None:
        """Raise the stable checkpoint to a verified one, and drop the votes below it in the same write."""
        context = self._context
        if certificate.slot <= context.stable_slot:
            return
        context.stable, context.stable_slot = certificate, certificate.slot
        context.save_position()
        for table in (records.ACCEPTANCE, records.PREPARED):
            context.outbox.write(records.delete(table, last=certificate.slot))
        self._slots.drop_through(certificate.slot)
        self._on_stable()

    def repeat_for(self, server: int, stable_slot: int) -> None:
        """Send a peer the certificate and the votes that it may lack."""
        context = self._context
        if context.stable is not None and stable_slot < context.stable_slot:
            context.outbox.send([server], Stable(context.epoch, context.stable))
        for vote in self._own:
            if vote.slot > max(stable_slot, context.stable_slot):
                context.outbox.send([server], vote)
                self.on_checkpoint(context.own, vote)  # it may have been beyond the window until now
