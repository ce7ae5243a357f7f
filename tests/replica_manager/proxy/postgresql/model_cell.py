"""A cell without a database, whose rows are lists. It knows only the statements of `test_simulation`."""

import asyncio
import hashlib
import json
import random
from copy import deepcopy
from dataclasses import dataclass, field

from exec_wrapper.protocol.sql import requests, rounds, wire
from exec_wrapper.protocol.sql.requests import ABORTED, IDLE, IN_BLOCK, Reply, Request
from replica_manager.protocol.requests import Outcome

ROWS, TICK_S = "abc", 1 / 128
"""All delays are multiples of a tick, so that events often fall into one iteration of the event loop."""
_NO_ROUND = rounds.NO_BASE, b""


class _Refusal(Exception):
    def __init__(self, status: bytes, output: bytes = b"", **facts) -> None:
        self.reply = Reply(status, output, facts=facts)


@dataclass
class _Transaction:
    status: bytes = IDLE
    is_strict: bool = False
    writes: list[tuple[str, str]] = field(default_factory=list)
    """A row and its new element, which is empty for an explicit lock."""
    saved_count: int = 0
    context: bytes = b""


class ModelCell:
    """An `IntakePort`."""

    def __init__(self, chance: random.Random, fault_rate: float) -> None:
        self._chance, self.fault_rate, self._loop = chance, fault_rate, asyncio.get_running_loop()
        self.may_differ, self._has_faults = fault_rate > 0 and chance.random() < 0.6, fault_rate > 0
        self.faults = [Outcome.UNAVAILABLE, Outcome.UNDECIDED] + [Outcome.VOID, Outcome.DISPUTED] * self.may_differ
        self.rows, self.pins = dict.fromkeys(ROWS, ()), {}
        self._rounds, self.open = {_NO_ROUND: {}}, {}
        """The open transactions: by base and records, and after the last round."""

    def open_client(self, sink, token) -> None:
        self._loop.call_soon(sink.client_opened, token, b"client")

    def submit(self, sink, submission) -> None:
        client, number, payload = submission

        def answer() -> None:
            request, outcome, reply = requests.decode_request(payload, None), Outcome.ANSWERED, Reply()
            if self._chance.random() < self.fault_rate:
                outcome = self._chance.choice(self.faults)
            if outcome in (Outcome.ANSWERED, Outcome.DISPUTED):
                reply = self._answer(request)
            self._later(sink.replied, client, number, outcome, reply.encode())

        self._later(answer)

    def _later(self, *call) -> None:
        self._loop.call_at((self._loop.time() // TICK_S + self._chance.choice([1] * 20 + [2, 30])) * TICK_S, *call)

    def _answer(self, request: Request) -> Reply:
        if request.action == requests.PIN:
            self.pins = {
                pin: rows for pin, rows in ({request.pin: self.rows} | self.pins).items() if pin in request.tail
            }
            return Reply(facts={"has_more": False})
        if request.sharing == requests.IN_ROUND:
            return self._run_round(request)
        if not request.session or request.action == requests.BATCH:
            return Reply()
        assert self._has_faults or not (request.action == requests.COMMIT and self.open), "C6: a commit beside rounds"
        try:
            reply = self._run(_Transaction(), request, {})
        except _Refusal as refusal:
            return refusal.reply
        if request.action == requests.COMMIT:
            self._rounds, self.open, self.pins = {_NO_ROUND: {}}, {}, self.pins if request.sharing else {}
        return reply

    def _run_round(self, request: Request) -> Reply:
        (records, steps), replies = rounds.split_round(request), []
        if (request.key, records) not in self._rounds:
            return Reply(requests.STALE)
        self.open = dict(self._rounds[request.key, records])
        for step in steps:
            assert (step.key in self.open) != bool(step.session), "C2: the proxy knows which transactions are open"
            own, others = deepcopy(self.open.get(step.key, _Transaction())), dict(self.open)
            others.pop(step.key, None)
            action = requests.COMMIT if step.may_commit and request.must_be_ordered else requests.TRY
            try:
                if b"advisory" in step.data and any("locks" in one.facts for one in replies):
                    raise _Refusal(requests.POSTPONED)
                replies.append(self._run(own, request._replace(action=action, tail=step.data), others))
            except _Refusal as refusal:
                replies.append(refusal.reply)
                if not step.names_holders:
                    refusal.reply.facts.pop("holders", None)
                if step.is_bare and not step.session and not any(one.may_commit for one in steps):
                    return Reply(requests.UNDONE, facts={"index": len(replies) - 1, "reply": replies[-1].pack().hex()})
            else:
                self.open = others if own.status == IDLE else others | {step.key: own}
                records += step.record(replies[-1])
        if request.must_be_ordered:
            self._rounds = {_NO_ROUND: {}} | ({(request.attempt, b""): self.open} if self.open else {})
        else:
            self._rounds[request.key, records] = self.open
        return Reply(requests.EXECUTED_ROUND, rounds.join_replies(replies))

    def _run(self, own: _Transaction, request: Request, others: dict) -> Reply:
        output, digest, facts = b"", b"", {}
        for kind, body in wire.read_messages([request.tail]):
            if kind == requests.CONTEXT:
                own.context = body
            elif kind == requests.DIGEST and body not in (b"", digest) and request.pin != requests.LATEST:
                raise _Refusal(requests.FAILED, wire.CONFLICT().encode())
            elif kind == b"Q":
                facts = {"has_read": False, "has_cursors": False, "timeouts": requests.Timeouts()}
                for text in body.rstrip(b"\0").decode().split("; "):
                    output = self._execute(own, text, request, others, facts)
                digest = hashlib.sha256(output).digest()[: requests.DIGEST_BYTES]
        if own.status == IDLE:
            for row, element in filter(all, own.writes):
                assert request.action == requests.COMMIT, "C2: only an ordered request commits"
                self.rows = self.rows | {row: (*self.rows[row], element)}
        facts |= {"is_strict": own.is_strict, "has_locks": not all(map(all, own.writes))}
        return Reply(own.status, output, digest, facts)

    def _execute(self, own: _Transaction, text: str, request: Request, others: dict, facts: dict) -> bytes:
        match text.split():
            case ["BEGIN", *level]:
                own.status, own.is_strict = IN_BLOCK, own.is_strict or bool(level)
            case ["COMMIT"]:
                own.status = IDLE
            case ["ROLLBACK"]:
                own.status, own.writes = IDLE, []
            case ["SAVEPOINT", _]:
                own.saved_count = len(own.writes)
            case ["ROLLBACK", "TO", _]:
                own.status, own.writes = IN_BLOCK, own.writes[: own.saved_count]
            case ["SELECT", "pg_advisory_xact_lock(1)"]:
                if json.loads(own.context)["others"]:
                    raise _Refusal(requests.LOCKED, awaited="1x")
                facts["locks"] = ["xact_lock 1x"]
            case ["TABLE" | "UPDATE" | "TRUNCATE" as command, row, *rest]:
                is_write, facts["has_read"] = command != "TABLE" or bool(rest), True
                if request.action == requests.PROBE or (is_write and request.action == requests.READ):
                    raise _Refusal(requests.WRITES)
                if command == "TRUNCATE" and request.sharing:
                    raise _Refusal(requests.NEEDS_ALL)
                if rest:
                    if holders := [key.hex() for key, one in others.items() if row in dict(one.writes)]:
                        raise _Refusal(requests.BLOCKED, holders=holders)
                    own.writes.append((row, rest[0] if command == "UPDATE" else ""))
                if command == "TABLE":
                    return b"%d" % len(self.pins.get(request.pin, self.rows)[row])
            case _:
                own.status = ABORTED
        return b""
