"""Liars that also misstate positions and roles."""

from typing import Any

from msgspec.structs import replace

from agreement.pbft.membership import Role
from agreement.pbft.messages import AgreementState, Handover, Kind
from replica_manager.byzantine.client_messages import Confirmed, Ordered, ReadResults
from tests.simulation.byzantine.faults import Faults
from tests.simulation.byzantine.mutator import Mutator
from tests.simulation.byzantine.options import CLIENTS
from tests.simulation.byzantine.server import SimulatedServer

FAR = 10**6
"""A position that no run reaches."""


class PairedMutator(Mutator):
    """Its servers also deny every promotion, in `cells`, and forge updates, in `follower`."""

    def misplace(self, reply: Any) -> Any:
        """Return a message with a false position, if it has one."""
        if isinstance(reply, Confirmed):
            return replace(reply, copied=replace(reply.copied, position=FAR))
        if isinstance(reply, Ordered):
            return replace(reply, sequence=(1, FAR)[reply.request[1] % 2])
        if isinstance(reply, ReadResults):
            return replace(reply, sequence=(0, 0, reply.sequence, FAR)[reply.random[1] % 4])
        return reply

    def on_tick(self, server: SimulatedServer) -> None:
        """Also tell the proxies of a detachment or a promotion that nobody has ordered."""
        super().on_tick(server)
        if server.key in self._signer.keys and self._draw.random() < 0.1:
            pairing = replace(self._membership.pairing, role=Role.SERVING, awaits=None)
            slot = server.context.delivered_slot + 1
            state = AgreementState(self._membership.successor(pairing=pairing), epoch_slot=slot, slot=slot)
            handover = Handover(self._forged(Kind.CHECKPOINT, 0, slot, state.digest), state)
            self._cell.post(server, (), [(client, handover) for client in CLIENTS])


class PairedFaults(Faults):
    """The faults of one of the two cells."""

    mutator_type = PairedMutator
