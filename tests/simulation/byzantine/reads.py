"""Unordered reads: what each correct server must keep to, and a faulty one that sides with the most outdated peer.

A stale reply needs several servers to be behind at once. These rules notice a single one, long before a client could.
"""

from typing import TYPE_CHECKING, Any

from agreement.pbft.messages import Commit
from benchmarks.linearizability.model import Operation
from replica_manager.byzantine.client_messages import ReadResults, Reads, Submit, vote_of
from replica_manager.byzantine.output import Output
from replica_manager.protocol.requests import Outcome
from tests.simulation.byzantine.order import LETHAL
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell
    from tests.simulation.byzantine.clients import Call
    from tests.simulation.byzantine.server import SimulatedServer

LANES = 2
COMMIT_DELAY_US = 80_000
READING = (b"get ", b"coin ", b"noise ", b"maybe ")
PREFIXES = (*READING, b"set a ", LETHAL)
"""Some of the operations that the service offers to read write, and some kill the domain."""


def as_read(call: Call) -> Operation:
    """Return an operation that was answered without ordering, as the deterministic read to which it amounts."""
    require(call.payload.startswith(READING), "a write is ordered", call)
    reply = call.reply.rpartition(b"|")[0] if call.payload.startswith((b"coin ", b"noise ")) else call.reply
    return Operation(call.client, b"get " + call.payload.split(b" ")[1], call.invoked_us, call.replied_us, reply)


class ReadWatch:
    """Sees the messages about reads, across the restarts of the servers."""

    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._submitted: set[bytes] = set()
        self._committed: dict[tuple[str, int], int] = {}
        """The highest slot with a `Commit`, by address and epoch."""
        self._arrivals: dict[tuple[str, bytes], tuple[int, bool]] = {}
        """By address and batch: that slot when the batch first came, and whether the server knew its epoch's end."""

    def on_sent(self, message: Any) -> None:
        """Note a correct client's message."""
        if isinstance(message, Submit):
            self._submitted.update(message.request.operations)

    def is_unordered(self, call: Call) -> bool:
        """Return whether an operation has a reply, although it was in no request."""
        return call.outcome is Outcome.ANSWERED and call.payload not in self._submitted

    def intercepts(self, server: SimulatedServer, client: str, message: Any) -> bool:
        """Note a client's message to a server. Return whether the adversary has answered it."""
        if not isinstance(message, Reads):
            return False
        cell, has_ended = self._cell, server.context.history.ledger.membership.epoch > message.epoch
        committed = self._committed.get((server.address, message.epoch), 0)
        self._arrivals.setdefault((server.address, message.random), (committed, has_ended))
        if server.mutator is None or "replies" in cell.options.attacks:
            return False
        sequence = min([one.core.status().executed_sequence for one in cell.correct if one.is_up], default=0)
        rows = cell.order.states[min(sequence, len(cell.order.states) - 1)]
        replies = [rows.get(payload.split(b" ")[1], b"") for payload in message.payloads]
        values = replies if message.replier == server.id else map(vote_of, replies)
        cell.send(server, client, [ReadResults(message.random, sequence, message.time_us, tuple(enumerate(values)))])
        return True

    def delay_commits(self, sender: Any, address: str, messages: list[Any]) -> list[Any]:
        """Return the messages that go at once. Of the correct servers, only the first learns a decision in time."""
        cell, late = self._cell, [message for message in messages if isinstance(message, Commit)]
        is_attack = late and cell.options.adversary == "mutator" and cell.world.now_ms < cell.options.faults_ms
        if not is_attack or cell.servers[address] not in cell.correct[1:]:
            return messages
        sender.later(COMMIT_DELAY_US, lambda: cell.network.send(sender.address, address, late))
        return [message for message in messages if not isinstance(message, Commit)]

    def observe(self, server: SimulatedServer, output: Output) -> None:
        """Check the output of a correct server."""
        for _, vote in output.sends:
            if isinstance(vote, Commit):
                key = (server.address, vote.epoch)
                self._committed[key] = max(vote.slot, self._committed.get(key, 0))
        for _, reply in output.replies:
            if isinstance(reply, ReadResults):
                self._check(server, reply)

    def _check(self, server: SimulatedServer, reply: ReadResults) -> None:
        order, where = self._cell.order, f"{server.address} at {reply.sequence}"
        slot, has_ended = self._arrivals[server.address, reply.random]
        require(not has_ended, "no read in an epoch that has ended", where)
        is_recent = slot <= len(order.batches) and reply.sequence >= order.results_through(slot)
        require(is_recent, "a read follows the server's commit votes", f"{where}, after its vote for slot {slot}")
        logged = order.results_through(server.context.history.logged_slot)
        require(reply.sequence <= logged, "a read shows only what is in the log", where)
