"""The rules of the order and of what clients see, each checked apart from the code that is to keep it."""

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from agreement.changes import Entry
from agreement.identifiers import NUMBER_MASK
from benchmarks.linearizability.checker import check
from replica_manager.core.cell.effects import (
    CellRestarted,
    Effect,
    MembershipChanged,
    RequestAccepted,
    RequestRepeated,
    RequestResolved,
)
from replica_manager.core.cell.entries.images import ReplyDisputed
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.components import LAG_FACTOR
from replica_manager.core.membership.lag_monitor import LagSettings
from replica_manager.core.voting.split_votes import DISPUTED_REPLY
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.protocol.modes import Mode
from replica_manager.protocol.requests import Outcome
from tests.simulation.cell.history import History, Operation
from tests.simulation.cell.registers import RegisterModel, as_operations
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer


SKEW_US = 1_000_000
"""`max_clock_skew` of the simulated cells."""


def check_order(history: History) -> None:
    """A1: every server delivers the same sequence of entries."""
    longest = history.longest_order
    for order in history.orders:
        for position, entry in enumerate(order.entries, order.first):
            is_same = 0 < position <= len(longest) and entry == longest[position - 1]
            require(is_same, "order", f"server {order.server} differs at {position}")


def check_at_most_once(history: History) -> None:
    """A2: an entry is delivered at most once, the numbers of an origin in order without gaps.

    A process that took its memory up again numbers from a higher range on.
    """
    last: dict[tuple[int, int], int] = {}
    for entry in history.longest_order:
        if isinstance(entry, Entry):
            origin = (entry.server, entry.incarnation)
            former = last.get(origin, 0)
            is_restart = entry.number > former and entry.number & NUMBER_MASK == 1
            require(entry.number == former + 1 or is_restart, "at most once", f"{origin}: {entry.number}")
            last[origin] = entry.number


class Model:
    """The service, executed once in the agreed order: what every correct replica must have said."""

    def __init__(self, history: History, mode: Mode, client_table_entries_max: int) -> None:
        """Replay the longest order."""
        state = CellState(mode.f, client_table_entries_max, mode=mode.name, determinism=mode.determinism)
        self._has_updates = mode.has_passive_replicas
        rows: dict[bytes, bytes] = {}
        self.replies: dict[tuple[bytes, int], tuple[int, bytes]] = {}
        self.writes: list[tuple[int, bytes, bytes]] = []
        self.digests: dict[int, bytes] = {}
        """Number of a request → digest of its reply and update."""
        self.timestamps_us: list[int] = []
        self.skipped_requests: set[tuple[bytes, int]] = set()
        ordered: list[tuple[int, Effect]] = []
        self.forgotten: set[tuple[bytes, int]] = set()
        """The requests that were repeated when every live server had restarted or joined since they were ordered."""
        serving_since = dict.fromkeys(state.live_servers, 0)
        for sequence, entry in enumerate(history.longest_order, 1):
            for effect in apply(state, sequence, entry):
                ordered.append((sequence, effect))
                if isinstance(effect, CellRestarted):
                    serving_since = dict.fromkeys(state.live_servers, sequence)
                elif isinstance(effect, MembershipChanged):
                    serving_since = {server: serving_since.get(server, sequence) for server in effect.live_servers}
                elif isinstance(effect, RequestRepeated) and effect.first_sequence < min(serving_since.values()):
                    self.forgotten.add((bytes(effect.client), effect.number))
        self.skipped = {
            effect.sequence
            for _, effect in ordered
            if isinstance(effect, RequestResolved) and effect.action == "skip" and not effect.objection
        }
        self.request_sequences = [sequence for sequence, effect in ordered if isinstance(effect, RequestAccepted)]
        self._disputed = {one.sequence: one.update for _, one in ordered if isinstance(one, ReplyDisputed)}
        self._prepare(history, ordered)
        for sequence, effect in ordered:
            if isinstance(effect, RequestAccepted):
                self._execute(rows, sequence, effect)

    def _prepare(self, history: History, ordered: list[tuple[int, Effect]]) -> None:
        """Look at the whole order before any request is executed."""

    def is_right(self, sequence: int, digest: bytes) -> bool:
        """Whether a server may have this result for a request."""
        if digest == DISPUTED_REPLY and sequence in self._disputed:
            update = next((key + b" " + value for at, key, value in self.writes if at == sequence), b"")
            return self._disputed[sequence] == update
        return digest == self.digests.get(sequence)

    def as_deterministic(self, operations: Iterable[Operation]) -> Iterable[Operation]:
        """Return clients' operations as those of the deterministic service."""
        return operations

    def _execute(self, rows: dict[bytes, bytes], sequence: int, request: RequestAccepted) -> None:
        identity = (bytes(request.client), request.number)
        require(identity not in self.replies, "at most once", f"{identity} executed twice")
        self.timestamps_us.append(request.timestamp_us)
        if sequence in self.skipped:
            self.skipped_requests.add(identity)
            self.digests[sequence] = vote_digest(b"", b"")
            return
        command, key, *value = request.payload.split(b" ", 2)
        old = rows.get(key, b"")
        if command == b"get":
            self._note(identity, sequence, old, b"")
            return
        rows[key] = value[0] if command == b"set" else old + value[0]
        self.writes.append((sequence, key, rows[key]))
        self._note(identity, sequence, b"%d:" % request.timestamp_us + rows[key], key + b" " + rows[key])

    def _note(self, identity: tuple[bytes, int], sequence: int, reply: bytes, update: bytes) -> None:
        self.replies[identity] = (sequence, reply)
        self.digests[sequence] = vote_digest(reply, update if self._has_updates else b"")

    def rows_before(self, cursor: int) -> dict[bytes, bytes]:
        """Return the state after every entry before `cursor`."""
        return {key: value for sequence, key, value in self.writes if sequence < cursor}


def check_linearizable(history: History, model: Model) -> None:
    """Every reply is the model's, and real time is kept.

    The sequence number of a request is its place in the linearization, so two conditions decide: the replies are
    those of a sequential execution in that order, and who ended before another began comes before it. Unordered reads
    have no sequence number; see `reads`.
    """
    ordered = [operation for operation in history.operations if operation.unordered is None]
    for operation in ordered:
        identity = (operation.client, operation.number)
        require(not operation.is_skipped or identity in model.skipped_requests, "skipped requests", operation)
        require(not operation.is_lost or identity in model.replies, "a lost reply is one of an execution", operation)
        is_lost = operation.is_lost or operation.failure is Outcome.UNDECIDED
        require(not is_lost or identity in model.forgotten, "a reply lasts as long as a server that saw it", operation)
    answered = [operation for operation in ordered if operation.replied_us >= 0]
    placed = []
    for operation in answered:
        require((operation.client, operation.number) in model.replies, "stable replies", f"{operation} never ordered")
        sequence, reply = model.replies[operation.client, operation.number]
        require(operation.reply == reply, "linearizable", f"{operation}, {reply!r} expected")
        placed.append((operation.invoked_us, operation.replied_us, sequence))
    by_reply = sorted(placed, key=lambda row: row[1])
    newest, index = 0, 0
    for invoked_us, _, sequence in sorted(placed):
        while index < len(by_reply) and by_reply[index][1] < invoked_us:
            newest = max(newest, by_reply[index][2])
            index += 1
        require(sequence > newest, "linearizable", f"{sequence} began after {newest} had ended")


def _with_withheld_reply(operation: Operation, history: History, model: Model) -> Operation:
    """A disputed request has taken effect before its error. Dozens without an end would exhaust the search."""
    sequence, reply = model.replies.get((operation.client, operation.number), (0, b""))
    if operation.disputed_us < 0 or not sequence or sequence in history.nondeterministic:
        return operation
    return replace(operation, replied_us=operation.disputed_us, reply=reply)


def check_client_history(history: History, model: Model | None = None) -> None:
    """What clients asked and were told can have been one execution, one request at a time.

    Beside `check_linearizable` because it is told nothing of the agreed order: what was ordered may differ from what
    was asked, and the order may hold what nobody asked for.
    """
    operations: Iterable[Operation] = history.operations
    if model is not None:
        operations = model.as_deterministic(_with_withheld_reply(one, history, model) for one in history.operations)
    verdict = check(as_operations(operations), RegisterModel())
    require(verdict.is_proven, "client history", verdict.explain())


def check_cell_states(servers: Iterable[SimulatedServer]) -> None:
    """Servers that applied the same entries have the same cell state, down to every client."""
    seen: dict[int, bytes] = {}
    for server in servers:
        digest = server.core.cell.full_digest()
        other = seen.setdefault(server.core.cell.sequence, digest)
        require(digest == other, "cell state", f"at {server.core.cell.sequence}")


def check_stable(history: History, model: Model) -> None:
    """What a server took for stable, reply and update, is what a correct replica says."""
    for sequence, digests in history.stable.items():
        wrong = {server for server, digest in digests if not model.is_right(sequence, digest)}
        require(not wrong, "only what is right becomes stable", f"{sequence} on servers {wrong}")


def check_exports(history: History, model: Model) -> None:
    """What was exported at a point is the state after everything before it."""
    for point, rows in history.exported:
        require(rows == model.rows_before(point), "exports", f"the file of {point}")


def check_kept(history: History, lag: LagSettings, clients: int) -> None:
    """Whoever stands still makes nobody keep more than intake lets in: what clients have open may come on top."""
    kept_max = LAG_FACTOR * lag.requests_max + clients
    require(history.kept_most <= kept_max, "kept", f"{history.kept_most} requests, {kept_max} at most")
