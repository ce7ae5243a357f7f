"""Host recovery: the operator renews one host after the other, and the intruder moves after each round.

The intruder's server lies, and may fall silent just after a turn has ordered its epoch. Its machine goes on running
with the stolen keys when the host has been renewed.
"""

from agreement.pbft.membership import Membership, client_name_of
from replica_manager.admin.byzantine import membership_plan
from replica_manager.admin.host_recovery import Record, Renewal
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.recovery import turn
from tests.agreement.pbft.fake_signer import key_of
from tests.simulation.byzantine.cell import Cell
from tests.simulation.byzantine.intruder import Intruder
from tests.simulation.byzantine.mutator import Mutator
from tests.simulation.byzantine.operator import PATIENCE_US, Operator
from tests.simulation.byzantine.server import SimulatedServer
from tests.simulation.cell.rules import require


class Rounds(Intruder):
    """The choice of the server and the plan of the epoch are the product's."""

    def __init__(self, cell: Cell, operator: Operator) -> None:
        self._machines = {one.id: one for one in cell.correct}
        """The machine that is each server's host now."""
        self._record, self._remaining = Record({}), set[int]()
        self._subject: int | None = None
        """The server that is being locked out."""
        self._loaded_at: int | None = 0
        """The last ordered sequence number when the last renewed server had the state; None until it has."""
        super().__init__(cell, operator)

    def _act(self) -> None:
        cell, present, self._renews_all = self._cell, self._operator.wanted, True
        is_ordered = self._operator.client.core.membership == present
        holders = [one for one in cell.correct if one.is_up and one.membership == present and _has_state(one)]
        if self._subject is not None:
            if is_ordered and sum(one.id != self._subject for one in holders) > present.f:
                self._reinstall(present, self._subject)
        elif cell.world.now_ms >= cell.options.faults_ms:
            return
        elif is_ordered and len(holders) == len(cell.correct) and self._has_rested(holders):
            if not self._remaining:
                self._move(present)
            self._lock_out(present)
        cell.world.after(self._draw.randrange(PATIENCE_US), self._act)

    def _has_rested(self, holders: list[SimulatedServer]) -> bool:
        """A real turn outlasts a request. Faster ones erase all payloads of unsettled operations, which voids them."""
        if self._loaded_at is None:
            self._loaded_at = len(self._cell.order.operations)
        return all(one.core.status().executed_sequence >= self._loaded_at for one in holders)

    def _move(self, present: Membership) -> None:
        cell = self._cell
        require(self._host is None, "a round removes the intruder", self._host and self._host.address)
        self._remaining, has_moved = set(present.weights), bool(cell.suspects)
        self._break_in(present)
        if (host := self._host) is not None:
            host.is_honest, host.mutator = False, Mutator(cell, [host])
            cell.faulty_keys |= host.signer.keys.intersection(present.server_keys.values())
            if has_moved:
                cell.note("intrusion after a round")

    def _lock_out(self, present: Membership) -> None:
        cell, hosts = self._cell, {server: client_name_of(server) for server in present.weights}
        sound = [server for server, machine in self._machines.items() if machine.is_up]
        try:
            server = turn.choose(self._record, hosts, turn.Findings(present, sound, sound, ()), self._remaining)
        except DeployError:
            return

        def new_key(owner: str) -> bytes:
            key, machine = key_of(owner, present.epoch + 1), self._machines[int(owner[1:])]
            if machine.id != server:  # The workstation creates that key.
                machine.signer.keys.add(key)
                cell.faulty_keys |= {key} if machine is self._host else set()
            return key

        step = membership_plan.plan_lockout(present, server, sound, new_key, cell.log)
        self._subject, self._record.renewals[hosts[server]] = server, Renewal(0, 1 + cell.world.now_ms)
        self._operator.submit(step.membership, "wiped server")
        if self._host is not None and self._host.id != server and self._draw.random() < 0.3:
            cell.note("silence in a turn")
            self._host.retire()

    def _reinstall(self, present: Membership, server: int) -> None:
        cell, former = self._cell, self._machines[server]
        if former is self._host:
            self._loot.keys |= former.signer.keys & cell.faulty_keys
            self._host = None
        else:
            former.retire()
        self._machines[server] = machine = cell.add_machine(server, present.server_keys[server], is_founder=False)
        machine.trust = list(self._operator.client.core.epochs.handovers)
        machine.start()
        self._subject = self._loaded_at = None
        self._remaining.discard(server)


def _has_state(machine: SimulatedServer) -> bool:
    return machine.core.status().has_state
