"""The chain of memberships. A client that trusts the first one can follow it without trusting any server.

The certificate of a handover is only as good as the keys of an epoch that may have ended long ago, and an intruder can
have stolen these one after the other. A handover therefore also needs the operator's signature, whose key no server
holds.

An *epoch* is the period of one membership. A *handover* ends it: it holds the state with which the next epoch begins,
including the new membership, and the signatures of a quorum of the old one.

Rules: `docs/internals/rules.md`, P11 and K1.
"""

from msgspec.structs import replace

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import Membership
from agreement.pbft.messages import Handover, Kind, Reconfigure, SignedHandover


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
        """Return whether the handover claims to end the newest epoch, and has the operator's order.

        Any other handover is useless, but does not prove that its sender is faulty.
        """
        return isinstance(handover, SignedHandover) and handover.state.membership.epoch == self.membership.epoch + 1

    def accept(self, handover: Handover) -> bool:
        """Advance to the next epoch if the handover, which anyone may have sent, proves it. Return whether it does."""
        return self.is_next(handover) and self.restore(handover)

    def restore(self, handover: Handover) -> bool:
        """Like `accept`, for a handover from a trusted source. A stored one may lack the operator's signature."""
        state, certificate, current = handover.state, handover.certificate, self.membership
        is_matching = (certificate.view, certificate.slot, certificate.digest) == (0, state.epoch_slot, state.digest)
        if not is_matching or current.objection_to(state.membership):
            return False
        if isinstance(handover, SignedHandover) and not self._is_ordered(handover):
            return False
        if not self._signatures.is_certified(current, Kind.CHECKPOINT, certificate):
            return False
        self.handovers.append(handover)
        self.membership = state.membership
        return True

    def _is_ordered(self, handover: SignedHandover) -> bool:
        """Return whether the operator has signed the `Reconfigure` command for the handover's membership."""
        request = replace(handover.order, command=Reconfigure(handover.state.membership))
        return handover.order.command is None and not self._signatures.objection_to(self.membership, request)
