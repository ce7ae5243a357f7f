"""The order that correct servers deliver, and what executing it must yield. It is computed apart from the cores."""

from hashlib import sha256
from typing import NamedTuple

from agreement.pbft.history import History
from agreement.pbft.membership import Membership
from agreement.pbft.messages import Batch, Reconfigure, Request
from replica_manager.protocol.requests import Outcome
from tests.simulation.cell.rules import require

LETHAL, FORGED = b"crash ", b"forged"
"""The start of an operation that kills every domain, and a word in every operation with an invalid signature."""
Rows = dict[bytes, bytes]


class Ordered(NamedTuple):
    """An operation with everything that a domain gets for it."""

    time_us: int
    seed: bytes
    payload: bytes


class Effect(NamedTuple):
    """The result of an operation."""

    outcome: Outcome
    reply: bytes = b""
    payload: bytes = b""
    """The deterministic operation to which it amounted; empty if it changed nothing and has no reply."""
    suffix: bytes = b""
    """What the reply has beyond that operation's reply."""


def execute(rows: Rows, payload: bytes, time_us: int) -> tuple[bytes, Rows]:
    """Return the reply to a deterministic operation, and the row that it writes, if any."""
    command, key, *rest = payload.split(b" ", 2)
    if command == b"get":
        return rows.get(key, b""), {}
    new = rest[0] if command == b"set" else rows.get(key, b"") + rest[0]
    return b"%d:" % time_us + new, {key: new}


class Order:
    """The fold of the decided batches under strict determinism."""

    _start_us = 0

    def __init__(self, first: Membership) -> None:
        self.memberships = [first]
        self.batches: list[Batch] = []
        self.operations: list[Ordered] = []
        """The operation with sequence number `s` has the index `s - 1`."""
        self.states: list[Rows] = [{}]
        """The state after each number of operations that have a result."""
        self.effects: dict[bytes, Effect] = {}
        """By payload. No client sends one payload in two requests."""
        self.first_sequences: dict[bytes, int] = {}
        """The first sequence number of each request with operations, by its digest."""
        self._skipped: set[int] = set()
        self._positions = [(b"", 0)]
        """The hash chain and the last sequence number after each slot."""
        self._result_counts = [0]
        self._numbers: dict[tuple[bytes, int], int] = {}
        self._payloads: set[bytes] = set()

    def observe(self, name: str, history: History) -> None:
        """Extend the order by what a correct server has delivered first, and compare the rest."""
        ledger = history.ledger
        while len(self.batches) < ledger.slot:
            decided = history.decided(len(self.batches) + 1)
            if decided is None:
                require(False, "one digest per slot", f"{name} has slot {ledger.slot}, which nobody has decided")
            self._append(decided.batch)
        if (ledger.chain, ledger.sequence) != self._positions[ledger.slot]:
            require(False, "one digest per slot", f"{name} has delivered another order up to slot {ledger.slot}")

    def _append(self, batch: Batch) -> None:
        membership = self.memberships[-1]
        self.batches.append(batch)
        for request in batch.requests:
            require(not any(FORGED in one for one in request.operations), "only signed requests are ordered", request)
            session = (membership.client_keys[request.client], request.session)
            if request.number <= self._numbers.get(session, -1):
                continue
            self._numbers[session] = request.number
            if request.command is None:
                self._number(batch, request)
            elif isinstance(request.command, Reconfigure) and self.memberships[-1] is membership:
                successor = request.command.membership
                self.memberships += [] if membership.objection_to(successor) else [successor]
            else:
                self._command(request)
        self._positions.append((sha256(self._positions[-1][0] + batch.digest).digest(), len(self.operations)))
        self._settle(batch)
        self._result_counts.append(len(self.states) - 1)

    def _command(self, request: Request) -> None:
        """Only in a standby does another command change the state."""

    def _number(self, batch: Batch, request: Request) -> None:
        self.first_sequences[request.digest] = len(self.operations) + 1
        for payload in request.operations:
            require(payload not in self._payloads, "at most once", payload)
            self._payloads.add(payload)
            time_us = max(batch.time_us, (self.operations[-1].time_us if self.operations else self._start_us) + 1)
            seed = sha256(batch.digest + (len(self.operations) + 1).to_bytes(8)).digest()
            self.operations.append(Ordered(time_us, seed, payload))

    def results_through(self, slot: int) -> int:
        """Return how many operations have a result once this slot is executed."""
        return self._result_counts[slot]

    def skip(self, sequence: int) -> None:
        """Take an operation's effect out of the order. `fragile` judges whether that is allowed."""
        self._skipped.add(sequence)
        del self.states[sequence:]
        self._settle(self.batches[-1])

    def _settle(self, batch: Batch) -> None:
        """Give results to the operations that this batch makes final."""
        for operation in self.operations[len(self.states) - 1 :]:
            if operation.payload.startswith(LETHAL) or len(self.states) in self._skipped:
                self._record(operation, Effect(Outcome.SKIPPED), {})
            else:
                reply, written = execute(self.states[-1], operation.payload, operation.time_us)
                self._record(operation, Effect(Outcome.ANSWERED, reply, operation.payload), written)

    def _record(self, operation: Ordered, effect: Effect, written: Rows) -> None:
        self.effects[operation.payload] = effect
        self.states.append(self.states[-1] | written)

    def check_state(self, name: str, cursor: int, rows: Rows) -> None:
        """Require that `rows` is the state before the sequence number `cursor`."""
        expected = self.states[cursor - 1] if cursor <= len(self.states) else "a state that is not final"
        if rows != expected:
            require(False, "the state is the fold of the order", f"{name} at {cursor} has {rows}, not {expected}")
