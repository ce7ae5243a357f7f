"""The chain of memberships. A client that trusts the first one can follow it without trusting any server."""

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import Membership
from agreement.pbft.messages import Handover, Kind


class Epochs:
    """The first membership, and the verified handovers since."""

    def __init__(self, first: Membership, signatures: Signatures) -> None:
        self.first = first
        self.membership = first
        """The newest membership that is known."""
        self.handovers: list[Handover] = []
        """The handover at index `e` ends epoch `e`."""
        self._signatures = signatures

    @property
    def first_slot(self) -> int:
        """The first slot of the newest epoch."""
        return self.handovers[-1].state.slot + 1 if self.handovers else 1

    def is_next(self, handover: Handover) -> bool:
        """Return whether the handover claims to end the newest epoch. Any other is useless, but proves no fault."""
        return handover.state.membership.epoch == self.membership.epoch + 1

    def accept(self, handover: Handover) -> bool:
        """Advance to the next epoch if the current membership has certified the handover. Return whether it has."""
        state, certificate = handover.state, handover.certificate
        is_matching = (certificate.view, certificate.slot, certificate.digest) == (0, state.epoch_slot, state.digest)
        if not self.is_next(handover) or not is_matching:
            return False
        if not self._signatures.is_certified(self.membership, Kind.CHECKPOINT, certificate):
            return False
        self.handovers.append(handover)
        self.membership = state.membership
        return True
