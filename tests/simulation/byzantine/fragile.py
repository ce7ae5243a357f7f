"""Operations that stop only some correct domains, for a while, and the rule that no answer is taken back."""

from typing import TYPE_CHECKING

from replica_manager.byzantine.client_messages import ReadResults, Reply
from replica_manager.byzantine.output import Output
from replica_manager.protocol.requests import Outcome
from tests.simulation.byzantine.order import LETHAL
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell
    from tests.simulation.byzantine.server import SimulatedServer


class Fragile:
    """Which domains die of which operation, and what correct servers have made of it."""

    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self.deaths: dict[bytes, dict[str, int]] = {}
        """By payload and address: how many more domains die of it."""
        self._answered = 0
        """The highest sequence number for which a correct server has sent a reply. Liars can make it an answer."""
        self._skipped: set[int] = set()

    def kills(self, address: str, payload: bytes) -> bool:
        """Return whether a domain of this machine dies of the operation now."""
        if deaths := self.deaths.get(payload, {}).get(address, 0):
            self.deaths[payload][address] = deaths - 1
            self._cell.note("death of some domains")
        return bool(deaths) or payload.startswith(LETHAL)

    def observe(self, server: SimulatedServer, output: Output) -> None:
        """Check the output of a correct server in a strict cell."""
        order = self._cell.order
        # The journal counts, not the event: a server that loses power after it has stored a skip reports none.
        for sequence in sorted(server.core.context.journal.skipped - self._skipped):
            require(self._answered < sequence, "no answer is taken back", f"{server.address} skips {sequence}")
            self._skip(sequence)
        for _, reply in output.replies:
            if isinstance(reply, ReadResults):
                self._answered = max(self._answered, reply.sequence)
            if isinstance(reply, Reply) and (first := order.first_sequences.get(reply.request)):
                for sequence, result in enumerate(reply.results, first + reply.first):
                    if result.outcome is Outcome.ANSWERED:
                        require(sequence not in self._skipped, "no answer is taken back", f"{sequence} was skipped")
                        self._answered = max(self._answered, sequence)

    def _skip(self, sequence: int) -> None:
        require(sequence in self.sequences, "only an operation that stops domains is skipped", sequence)
        self._skipped.add(sequence)
        self._cell.order.skip(sequence)

    @property
    def sequences(self) -> list[int]:
        """The ordered operations that stop any domain."""
        payloads = enumerate([one.payload for one in self._cell.order.operations], 1)
        return [number for number, one in payloads if one in self.deaths or one.startswith(LETHAL)]

    def is_bound(self, server: SimulatedServer, payload: bytes) -> bool:
        """Return whether a server has executed an operation, or has promised never to do so."""
        operations, executed = self._cell.order.operations, server.core.status().executed_sequence
        sequences = [one for one in self.sequences if operations[one - 1].payload == payload]
        return any(one <= executed or one in server.core.context.journal.barred for one in sequences)

    def is_promised_by_all(self, servers: list[SimulatedServer], sequence: int) -> bool:
        """Return whether none of these servers can ever execute the operation."""
        return all(sequence in server.core.context.journal.barred for server in servers)

    def is_split(self, servers: list[SimulatedServer]) -> bool:
        """Return whether the cell may stop, because an operation can be neither skipped nor executed by enough servers.

        That needs a promise, and so the death of more than `f` domains.
        """
        for sequence in set(self.sequences) - self._skipped:
            free = [one for one in servers if sequence not in one.core.context.journal.barred]
            able = [one for one in free if one.core.status().executed_sequence >= sequence]
            if len(free) < len(servers) and able and len(able) <= able[0].context.membership.f:
                return True
        return False
