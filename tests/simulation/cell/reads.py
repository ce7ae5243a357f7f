"""Unordered reads: which replies had no log entry, and the rules for them.

The checkers are not told the position that the cell used for a read. They search for one that explains the reply.

Source: docs/internals/rules.md, R1 to R5.
"""

from typing import TYPE_CHECKING

from agreement.paxos.node import Node
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import ClientReply
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.client import SimulatedClient
from tests.simulation.cell.history import KILLED_BY_READ, History, Operation, Unordered
from tests.simulation.cell.named_events import BEFORE_READS
from tests.simulation.cell.nondeterminism import choices_of, resolve
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer


def frontier(server: SimulatedServer) -> int:
    """Return the position that a server names for a batch of reads."""
    assert isinstance(server.agreement, Node)
    position, reads, draw = server.agreement.accepted_sequence, server.options.reads, server.world.random
    if reads is not None and draw.random() < reads.misplaced_share:
        position = max(1, position + draw.randint(-3, 2))
    return position


def deliver_reply(server: SimulatedServer, reply: ClientReply) -> None:
    """Pass a reply to its client. It ends an unordered read if the server's client table lacks its number."""
    sink, client, number, outcome, data = reply
    core, history = server.core, server.history
    may_be_read = server.options.reads is not None and outcome in (Outcome.ANSWERED, Outcome.SKIPPED)
    if not may_be_read or core.cell.clients.last_request(client)[0] >= number:
        sink.replied(client, number, outcome, data)
        return
    assert isinstance(sink, SimulatedClient)
    unordered = Unordered(server.world.now_us, len(history.longest_order), core.parts.buffer.prefix)
    if sink.read_ended(number, outcome, data, unordered):
        history.events.update(_circumstances(core, history) if outcome is Outcome.ANSWERED else ["read skipped"])


def _circumstances(core: ManagerCore, history: History) -> list[str]:
    names = ["read answered", *(f"read after {kind}" for kind in BEFORE_READS if history.events[kind])]
    if core.cell.recoveries.current is not None:
        names.append("read during a recovery")
    if any(record.domain in history.faulty for record in core.cell.domains_in(Role.ACTIVE)):
        names.append("read beside a faulty domain")
    return names


def is_idle(core: ManagerCore) -> bool:
    """Whether a server keeps nothing for any read."""
    origin, execution = core.parts.reads, core.parts.read_execution
    queues = (origin.unsent, origin.agreed, origin._batches, origin._retries, execution.early, execution.votes)
    return not any(
        (*queues, origin._reply_bytes, origin._open_bytes, origin.detached_count, core.parts.admission.reading_count)
    )


def check_reads(history: History, model: Model, server_count: int) -> None:
    """Apply every checker of this module."""
    _check_positions(history, model)
    _check_executions(history, model)
    _check_skips(history, server_count)
    for server, kind, data in history.core_events:
        if kind == "read_disputed":
            has_liar = any(domain in history.faulty for domain in data["domains"])
            require(has_liar, "correct domains agree on reads", f"server {server}: {data}")
        elif kind == "domain_gone" and data["reason"] == KILLED_BY_READ:
            require(not data["executing"], "a deadly read gets no request blamed", f"server {server}: {data}")


def _check_positions(history: History, model: Model) -> None:
    """Every read returns the final state of a stable position that covers everything answered before it began.

    Each read takes the lowest position that explains it, which leaves the most room to later reads. A request that is
    sent after a read has ended is ordered above `Unordered.delivered`, so it needs no check here.
    """
    answered = [one for one in history.operations if one.replied_us >= 0]
    ends = [(one.replied_us, 1, index) for index, one in enumerate(answered)]
    starts = [(one.invoked_us, 2, index) for index, one in enumerate(answered)]
    positions: dict[int, int] = {}
    newest = 0
    # The simulation is sequential, so a request that begins in the microsecond of a reply is the client's next one.
    for _, kind, index in sorted(ends + starts):
        operation = answered[index]
        if kind == 1:
            newest = max(newest, positions[index])
        elif operation.unordered is None:
            positions[index] = model.replies[operation.client, operation.number][0]
        else:
            positions[index] = _lowest_position(operation, operation.unordered, newest, model)


def _lowest_position(read: Operation, unordered: Unordered, lowest: int, model: Model) -> int:
    key = read.payload.split(b" ", 2)[1]
    results = [resolve(read.payload, choice) for choice in range(choices_of(read.payload))]
    marks = [mark for payload, mark in results if payload.startswith(b"get ")]
    values = [(lowest, model.rows_before(lowest + 1).get(key, b""))]
    values += [(sequence, value) for sequence, written, value in model.writes if written == key and sequence > lowest]
    fitting = [position for position, value in values if read.reply in (value + mark for mark in marks)]
    require(bool(fitting) and fitting[0] <= unordered.delivered, "linearizable reads", (read, f"from {lowest} on"))
    is_stable = fitting[0] <= unordered.stable
    require(is_stable, "reads reveal only stable state", (read, f"position {fitting[0]}"))
    return fitting[0]


def _check_skips(history: History, server_count: int) -> None:
    """A read is skipped only if every server has lost a domain while it was open."""
    for read in history.operations:
        if read.is_skipped and read.unordered is not None:
            open_us = range(read.invoked_us, read.unordered.at_us + 1)
            hit = [times for times in history.domain_gone_us.values() if any(time in open_us for time in times)]
            require(len(hit) == server_count, "only deadly reads are skipped", read)


def _check_executions(history: History, model: Model) -> None:
    """A correct domain executes a read on exactly the state at its position, unless it ran a skipped request."""
    for domain, sequence, rows in history.executed_reads:
        if model.skipped.isdisjoint(domain.executed):
            require(rows == model.rows_before(sequence), "reads see their position", f"{domain.name} at {sequence}")
