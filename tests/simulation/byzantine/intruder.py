"""An intruder that moves from server to server, and keeps every key that it has stolen.

It is on one server at a time, and moves on once the operator has reinstalled that server and every correct server is
in the new epoch. After each theft, it tries its keys on those who know only an earlier epoch.
"""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import Membership, client_name_of
from agreement.pbft.messages import Handover, SignedHandover
from replica_manager.admin.byzantine import membership_plan, verdict
from replica_manager.client.voting_core import VotingCore, VotingSettings
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of, key_of
from tests.simulation.byzantine.operator import PATIENCE_US, Operator, is_live
from tests.simulation.byzantine.server import SimulatedServer
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell


class Intruder:
    """The intruder, and the operator's repairs."""

    def __init__(self, cell: Cell, operator: Operator) -> None:
        self._cell, self._draw, self._operator = cell, cell.world.random, operator
        self._loot = FakeSigner()
        self._host: SimulatedServer | None = None
        self._renews_all = self._draw.random() < 0.6
        """Otherwise only the reinstalled server gets a new key, as with release 0.2.0, so that stolen keys add up."""
        self._act()

    def _act(self) -> None:
        cell, present = self._cell, self._operator.wanted
        if cell.world.now_ms >= cell.options.faults_ms:
            return
        is_settled = self._operator.client.core.membership == present and all(
            one.is_up and one.membership == present and one.core.status().has_state for one in cell.correct
        )
        if is_settled and self._host is None:
            self._break_in(present)
        elif is_settled and self._host is not None:
            self._repair(present, self._host)
        cell.world.after(self._draw.randrange(2 * PATIENCE_US), self._act)

    def _break_in(self, present: Membership) -> None:
        cell = self._cell
        host = self._draw.choice([one for one in cell.correct if one.id not in cell.suspects] or cell.correct)
        if not present.f or not is_live(cell, present, without=host.id):
            return
        cell.log(f"the intruder takes {host.address}")
        self._host, host.is_correct = host, False
        cell.suspects.add(host.id)
        chain = self._operator.client.core.epochs.handovers
        # A server erases its retired keys.
        self._loot.keys |= host.signer.keys.difference(*(one.state.membership.retired for one in chain))
        for epoch, membership in enumerate([cell.first, *(one.state.membership for one in chain)]):
            self._try_keys(membership, chain[epoch:], host.id)

    def _repair(self, present: Membership, host: SimulatedServer) -> None:
        """Reinstall the host, and refresh its key as the command line does."""
        cell, name = self._cell, client_name_of(host.id)
        holders = [one.id for one in cell.correct]
        host.retire()
        cell.add_machine(host.id, key_of(name, present.epoch + 1), is_founder=False).start()

        def new_key(owner: str) -> bytes:
            machine = next(one for one in cell.correct if client_name_of(one.id) == owner)
            machine.signer.keys.add(key := key_of(owner, present.epoch + 1))
            return key

        wanted = membership_plan.Wanted.of(present)
        if self._renews_all:
            (step,) = membership_plan.plan_change(present, wanted, [name], (), holders, new_key, cell.log)
        else:
            (step,) = membership_plan.plan_steps(present, wanted, [name], holders, new_key)
        self._host = None
        self._operator.submit(step.membership, "wiped server")
        cell.note("repaired intrusion")

    def _try_keys(self, known: Membership, genuine: list[Handover], host: int) -> None:
        """Attack a new proxy, a joining server and an operator's command, all of which know only this membership."""
        stolen = [server for server, key in known.server_keys.items() if key in self._loot.keys]
        if self._renews_all:  # With `f + 1` keys, it could withhold every handover, and answer a proxy by itself.
            require(len(stolen) <= known.f, "stolen keys do not add up", f"those of {stolen} in epoch {known.epoch}")
        if known.is_quorum(stolen):
            self._cell.note("stolen quorum")
        own = tuple(replace(one, key=key_of("intruder", one.id)) for one in known.servers)
        forged = handover_of(known, known.successor(servers=own), self._loot)
        orders = [one.order for one in genuine[:1] if isinstance(one, SignedHandover)]
        for handover in (forged, *(SignedHandover(forged.certificate, forged.state, order) for order in orders)):
            signatures = Signatures(FakeSigner())
            proxy = VotingCore("alice", Epochs(known, signatures), signatures, VotingSettings(), lambda: 0)
            proxy.receive(host, handover, 0)
            require(proxy.membership == known, "no handover is forged", f"a proxy leaves epoch {known.epoch}")
            is_certified = Epochs(known, signatures).restore(handover)
            shown = {host: [handover] if is_certified else []}
            believed = verdict.believed(shown, verdict.needed_count(known.f, known))
            require(not believed, "no handover is forged", f"the operator leaves epoch {known.epoch}")
