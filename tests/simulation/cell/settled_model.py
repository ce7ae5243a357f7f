"""The rules of best-effort determinism: the order says which updates count, and every reply must fit them."""

from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from replica_manager.core.cell.effects import Effect, RequestAccepted, RequestDecided
from replica_manager.core.cell.entries import Settle, Void
from replica_manager.core.voting.split_votes import VOID, is_disputed, split_digest, update_of
from replica_manager.protocol.reasons import DISSENT
from replica_manager.protocol.requests import Outcome
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.history import History, Operation
from tests.simulation.cell.nondeterminism import choices_of, resolve
from tests.simulation.cell.options import DISPUTES, Options
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer


class Possible(NamedTuple):
    """A result that a correct domain can give."""

    payload: bytes
    """The deterministic request that it amounts to."""
    mark: bytes
    reply: bytes
    update: bytes


class SettledModel(Model):
    """The service, with the updates that the order has settled and no others."""

    def _prepare(self, history: History, ordered: list[tuple[int, Effect]]) -> None:
        decisions = [effect.decision for _, effect in ordered if isinstance(effect, RequestDecided)]
        self.decisions: dict[int, Settle | Void] = {decision.sequence: decision for decision in decisions}
        self.possible: dict[int, list[Possible]] = {}
        """By number: the results that have its settled update."""
        self.updates: dict[int, bytes] = {}
        self.payloads: dict[int, bytes] = {}
        self._told = {(one.client, one.number): one.reply for one in history.operations if one.replied_us >= 0}

    def _execute(self, rows: dict[bytes, bytes], sequence: int, request: RequestAccepted) -> None:
        identity = (bytes(request.client), request.number)
        require(identity not in self.replies, "at most once", f"{identity} executed twice")
        self.timestamps_us.append(request.timestamp_us)
        decision = self.decisions.get(sequence)
        update = self.updates[sequence] = bytes(decision.update) if isinstance(decision, Settle) else b""
        payload = self.payloads[sequence] = bytes(request.payload)
        results = (_result(rows, request, *resolve(payload, choice)) for choice in range(choices_of(payload)))
        possible = self.possible[sequence] = [one for one in results if one.update == update]
        replies = [one.reply for one in possible]
        if isinstance(decision, Settle):
            is_possible = bool(possible) if decision.dispute else decision.reply in replies
            require(is_possible, "only what is right is settled", decision)
        told = self._told.get(identity)
        self.replies[identity] = (sequence, told if told in replies else next(iter(replies), b"no reply"))
        if update:
            key, value = update.split(b" ", 1)
            rows[key] = value
            self.writes.append((sequence, key, value))

    def is_right(self, sequence: int, digest: bytes) -> bool:
        """Servers may have different replies, but all have the settled update."""
        possible = [split_digest(one.reply, one.update) for one in self.possible.get(sequence, ())]
        if digest == VOID:
            return not self.updates[sequence]
        return update_of(digest) in map(update_of, possible) if is_disputed(digest) else digest in possible

    def as_deterministic(self, operations: Iterable[Operation]) -> list[Operation]:
        """Leave out what clients were told is void; take a nondeterministic request for the result that it had."""
        found = []
        for operation in operations:
            if operation.failure is Outcome.VOID:
                continue
            if choices_of(operation.payload) == 1:
                found.append(operation)
                continue
            if operation.unordered is not None and operation.replied_us >= 0:
                key = operation.payload.split(b" ", 2)[1]
                found.append(replace(operation, payload=b"get " + key, reply=operation.reply.partition(b"|")[0]))
                operation = replace(operation, replied_us=-1)  # an abandoned copy may be ordered (R2)
            sequence, reply = self.replies.get((operation.client, operation.number), (0, b""))
            for one in [one for one in self.possible.get(sequence, ()) if one.reply == reply][:1]:
                found.append(replace(operation, payload=one.payload, reply=operation.reply.removesuffix(one.mark)))
        return found


def _result(rows: dict[bytes, bytes], request: RequestAccepted, payload: bytes, mark: bytes) -> Possible:
    command, key, *value = payload.split(b" ", 2)
    old = rows.get(key, b"")
    if command == b"get":
        return Possible(payload, mark, old + mark, b"")
    new = value[0] if command == b"set" else old + value[0]
    return Possible(payload, mark, b"%d:" % request.timestamp_us + new + mark, key + b" " + new)


def check_best_effort(
    servers: Iterable[SimulatedServer], history: History, model: SettledModel, options: Options
) -> None:
    """Apply every checker of this module."""
    _check_failures(history, model)
    _check_deterministic_requests(history, model)
    _check_disks(servers, history, model)
    _check_replacements(history, options)


def _check_failures(history: History, model: SettledModel) -> None:
    """A request that its client was told is void has no update; one that was disputed has had a possible one."""
    for operation in history.operations:
        if operation.failure in (Outcome.VOID, Outcome.DISPUTED):
            sequence, _ = model.replies[operation.client, operation.number]
            is_true = not model.updates[sequence] if operation.failure is Outcome.VOID else model.possible[sequence]
            require(bool(is_true), "errors tell the truth", operation)


def _check_deterministic_requests(history: History, model: SettledModel) -> None:
    """Within the bound, no disagreement keeps a deterministic request from its reply; only faulty domains dissent."""
    for server, kind, data in history.core_events:
        if kind == "request_disputed" and choices_of(model.payloads[data["sequence"]]) == 1:
            is_caused = data["cause"] == "disagreement" and not history.is_bound_exceeded
            require(not is_caused, "deterministic requests are answered", f"server {server}: {data}")
            require(set(data["dissenters"]) <= history.faulty.keys(), "correct domains agree", data)


def _check_disks(servers: Iterable[SimulatedServer], history: History, model: SettledModel) -> None:
    """What a correct domain would come back with is settled."""
    for server in servers:
        for name, disk in server.hosted.disks.items():
            if name not in history.faulty:
                require(disk.rows == model.rows_before(disk.cursor), "only settled state is durable", name)


def _check_replacements(history: History, options: Options) -> None:
    """Clients alone get at most one domain replaced per interval."""
    times_us = [at_us for _, (at_us, is_proving) in sorted(history.dissenters.items()) if not is_proving]
    for earlier_us, later_us in pairwise(times_us):
        is_apart = later_us - earlier_us >= 1000 * (DISPUTES.replace_interval_ms - 100)
        require(is_apart, "one replacement per interval", times_us)
    if not options.is_faulty and not options.image_defect:
        reasons = {data["reason"] for _, kind, data in history.core_events if kind == "domain_suspected"}
        require(reasons <= {DISSENT}, "one replacement per interval", reasons)
