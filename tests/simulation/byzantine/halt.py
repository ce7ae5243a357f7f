"""Ends a run: the cell loses its quorum under load, and the operator backs it up (rule H1)."""

from collections.abc import Callable

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Commit, Fetched, Request
from replica_manager.byzantine import halting
from replica_manager.byzantine.messages import StateWanted, Update
from replica_manager.protocol.control_results import Standing
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import FakeSigner
from tests.simulation.byzantine.cell import Cell
from tests.simulation.byzantine.checkers import is_quorum
from tests.simulation.byzantine.options import CLIENTS
from tests.simulation.byzantine.server import TICK_US, SimulatedServer
from tests.simulation.cell.rules import require

WAIT_US = 8_000_000
NUMBER = 2**61


class Halt:
    """`domains` checks the content of each snapshot. This class checks its position, and what is claimed about it."""

    def __init__(self, cell: Cell, members: list[SimulatedServer]) -> None:
        self._cell, self._world, self._draw = cell, cell.world, cell.world.random
        self._membership = cell.order.memberships[-1]
        self._survivors, self._lost = self._draw.sample(members, len(members)), list[SimulatedServer]()
        while is_quorum(self._membership, [one.key for one in self._survivors]):
            self._lost.append(self._survivors.pop())

    def run(self) -> None:
        """Halt the cell and back it up, unless too few servers would be left."""
        if len(self._survivors) >= self._membership.weak_count:
            self._cell.log(f"the cell halts without {[one.address for one in self._lost]}")
            self._halt()
            self._back_up()

    def _halt(self) -> None:
        """Some survivors vote for the last writes, but do not learn that they are decided."""
        cell, draw = self._cell, self._draw
        deaf = [one.address for one in self._survivors if draw.random() < 0.6]
        cell.passes = lambda _, to, message: to not in deaf or not isinstance(message, Commit | Fetched | Update)
        for number in range(draw.randrange(3)):
            cell.clients[CLIENTS[0]].submit(cell.payload_of(b"append a halt%d," % number))
            self._world.run_until(self._world.now_us + draw.randrange(200_000), lambda: False)
        for server in self._lost:
            server.retire()
        for server in self._survivors if draw.random() < 0.5 else ():
            server.stop()
            server.start()
        cell.passes = None

    def _standings(self) -> dict[int, Standing]:
        return {one.id: one.core.standing() for one in self._survivors}

    def _back_up(self) -> None:
        cell, membership, needed = self._cell, self._membership, self._membership.weak_count
        if not self._wait(lambda: halting.has_converged(self._standings(), needed)):
            self._check_that_nothing_can_be_fetched()
        if (slot := halting.common_slot(self._standings(), needed)) is None:
            cell.note("halted cell without a common state")
            return
        request = Request(OPERATOR, 1, NUMBER, 0, (), StateWanted().command)
        request = Signatures(FakeSigner(membership.operator)).signed_request(membership, request)
        donors = [one for one in self._survivors if not one.core.take_unordered(request, slot)]
        has_offers = self._wait(lambda: all((one.core.offer_for(OPERATOR) or [0])[0] == NUMBER for one in donors))
        require(has_offers and len(donors) >= needed, "liveness", "a server of the halted cell takes no snapshot")
        manifest, *others = {one.core.offer_for(OPERATOR)[1] for one in donors}
        is_right = not others and manifest.sequence == cell.order.results_through(slot)
        require(is_right, "a halted cell's backup is the state at its slot", f"{manifest}, {others}")
        self._check_claim(slot, manifest.sequence)

    def _check_that_nothing_can_be_fetched(self) -> None:
        for server in self._survivors:
            is_held = any(one.context.history.decided(server.context.delivered_slot + 1) for one in self._survivors)
            require(not is_held, "the servers of a halted cell fetch from each other", server.address)

    def _check_claim(self, slot: int, sequence: int) -> None:
        """Any of the lost servers may come back and lie, even more than `f`."""
        cell, membership = self._cell, self._membership
        later = {one.payload for one in cell.order.operations[sequence:]}
        calls = cell.clients[CLIENTS[0]].calls
        is_lacking = any(call.outcome is Outcome.ANSWERED and call.payload in later for call in calls)
        cell.note("halted backup that lacks a write" if is_lacking else "halted backup")
        lie = Standing(membership.epoch, slot, slot, slot, False)
        for count in range(len(self._lost) + 1) if is_lacking else ():
            standings = self._standings() | {one.id: lie for one in self._lost[:count]}
            claimed = halting.liars_needed(membership, halting.vouchers(membership, standings, slot))
            require(claimed <= count, "a backup lacks a write only if as many servers lie as it says", standings)

    def _wait(self, is_done: Callable[[], bool]) -> bool:
        for _ in range(WAIT_US // TICK_US):
            if is_done():
                return True
            self._world.run_until(self._world.now_us + TICK_US, lambda: False)
        return False
