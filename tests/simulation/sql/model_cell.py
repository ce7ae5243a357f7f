"""A model of the cell as the proxy sees it: transcripts, pins, rounds, staging, delays and faults.

Outside the rounds it keeps no transaction, and replays the transcript of each request.
"""

import asyncio
import random
from collections.abc import Callable, Iterator
from typing import NamedTuple

from exec_wrapper.protocol.sql import owners, requests, rounds, wire
from exec_wrapper.protocol.sql.kinds import ToServer
from exec_wrapper.protocol.sql.requests import COMMIT, HOLD, IDLE, LATEST, NO_PIN, Reply, Request
from exec_wrapper.protocol.sql.rounds import NO_BASE, RoundStep
from replica_manager.protocol.requests import Outcome
from tests.simulation.sql.model_sql import EMPTY, Place, Refusal, State, Transaction, drawn, schema_of

TICK_S = 1 / 128
"""All delays are multiples of a tick, so that events often fall into one iteration of the event loop."""
_ROLLBACK = wire.message(ToServer.QUERY, b"ROLLBACK\0")


class Replicas(NamedTuple):
    """The behaviour of the replicas. Sizes are counted in rows."""

    revision: int = 2
    outages: tuple[Outcome, ...] = ()
    outage_rate: float = 0
    rebuild_rate: float = 0
    latency_s: float = 0
    """Is added to every request."""
    page_bytes: int = requests.PAGE_BYTES
    shared_rows_max: int = 1000
    part_rows: int = 1000
    round_commits_max: int = 1000
    window_commits_max: int = 1000


def _steps(transcript: bytes) -> Iterator[tuple[int, list, bytes | None]]:
    """Yield the offset, the messages and the digest of each step. The last has no digest."""
    start, end, step = 0, 0, []
    for kind, body in wire.read_messages([transcript]):
        end += wire.HEAD.size + len(body)
        if kind == requests.DIGEST:
            yield start, step, body
            start, step = end, []
        else:
            step.append((kind, body))
    yield start, step, None


class ModelCell:
    """An `IntakePort` whose payloads are requests that are not encoded."""

    def __init__(self, chance: random.Random, replicas: Replicas, log: Callable[..., None] | None = None) -> None:
        self._chance, self.replicas, self._log, self._loop = chance, replicas, log, asyncio.get_running_loop()
        self.delays_s = [TICK_S] * 40 + [2 * TICK_S] * 4 + [30 * TICK_S]
        self.events: set[str] = set()
        self.state, self._counter = EMPTY, 0
        self.pins: dict[bytes, State] = {}
        self.staged: dict[bytes, dict[int, bytes]] = {}
        self.members: dict[bytes, Transaction] = {}
        """The open transactions after the last round."""
        self._base, self._rounds = NO_BASE, {}
        """The open transactions and the sequence, by the records since the base."""
        self._damaged: dict[bytes, bool] = {}
        """The members that a rebuild could not repeat, and whether they have lost their locks."""
        self._owners = [owners.Owner() for _ in owners.SUBJECTS]
        self._canceled: set[bytes] = set()
        self._window_commits, self._busy_s = 0, 0.0

    @property
    def schemas(self) -> list[int]:
        return sorted(set(self.state["schemas"]).difference(self.state["dropped"]))

    def open_client(self, sink, token) -> None:
        self._loop.call_soon(sink.client_opened, token, b"client")

    def submit(self, sink, submission) -> None:
        client, number, request = submission

        def answer() -> None:
            outcome, reply, self._busy_s = Outcome.ANSWERED, Reply(), 0
            if self._chance.random() < self.replicas.outage_rate:
                outcome = self._chance.choice(self.replicas.outages)
            if outcome in (Outcome.ANSWERED, Outcome.DISPUTED, Outcome.REPLY_LOST):
                try:
                    reply = self.answer(request)
                except Refusal as refusal:
                    reply = refusal.reply
            if self._log:
                self._log("       cell:", _describe(request, reply), outcome.name)
            self._later(self._busy_s + self.replicas.latency_s, sink.replied, client, number, outcome, reply.encode())

        self._later(0, answer)

    def _later(self, delay_s: float, *call) -> None:
        self._loop.call_at((self._loop.time() + delay_s + self._chance.choice(self.delays_s)) // TICK_S * TICK_S, *call)

    def answer(self, request: Request) -> Reply:
        if lost := owners.lost_subjects(request, self._owners):
            return Reply(requests.NOT_OWNER, facts={"subjects": lost})
        reply = self._carry_out(request)
        return owners.with_terms(request, reply, self._owners, self._hand_over) if "uses" in reply.facts else reply

    def _hand_over(self, subjects: list[int], proxy: bytes) -> list[owners.Owner]:
        for subject in subjects:
            term, former = self._owners[subject]
            self._owners[subject] = owners.Owner(term + (former != proxy), proxy)
        return self._owners

    def _carry_out(self, request: Request) -> Reply:
        match request.action:
            case requests.CHECK_TERMS:
                pass
            case requests.VERIFIER:
                return Reply(facts={"schemas": self.schemas, "role": 1, "revision": self.replicas.revision})
            case requests.CANCEL:
                self._canceled.add(request.attempt)
            case requests.STAGE:
                self.events.add("staged transcript")
                self.staged.setdefault(request.key, {})[request.staged_bytes] = requests.unpack_part(request.tail)
            case requests.UNSTAGE:
                self.staged.pop(request.key, None)
            case _ if HOLD in self.staged and self.staged[HOLD][0] != request.attempt:
                return Reply(requests.BUSY, facts={"progress": str(self.staged[HOLD])})
            case requests.CLAIM:
                return Reply(facts={"uses": list(request.tail)})
            case requests.PIN:
                self.events.add("stored pin")
                pins = {request.pin: self.state} | self.pins
                self.pins = {pin: state for pin, state in pins.items() if pin in request.tail}
            case requests.ROUND | requests.ORDERED_ROUND:
                return self._run_round(request)
            case requests.BATCH:
                return self._run_batch(request)
            case _:
                return self._run_transcript(request)
        return Reply(facts={"has_more": False})

    def _place(self, request: Request, state: State, counter: int) -> Place:
        return Place(request, state, counter, self.replicas.shared_rows_max, self.replicas.revision)

    @property
    def _is_window_full(self) -> bool:
        self._window_commits *= bool(self.pins or self._base != NO_BASE)
        return self._window_commits > self.replicas.window_commits_max

    def _run(self, own: Transaction, transcript: bytes, place: Place) -> tuple[Transaction, Reply]:
        request, counter = place.request, place.counter
        if (schema := schema_of(request)) and schema not in self.schemas:
            raise Refusal(wire.SESSION_LOST())
        reservations = requests.options_of(request.session).reservations if request.session else ()
        skips_from = (
            0 if request.pin == LATEST else request.pinned_bytes if request.pin in self.pins else requests.NEVER
        )
        for offset, step, digest in _steps(transcript):
            for start, end, [(_, before, _)] in reservations:
                place.counter = int(before) if offset == start else counter if offset == end else place.counter
            if step[0][0] == requests.PLAIN_STEP and offset >= skips_from:
                own, _ = own.after([one for one in step if one[0] == requests.CONTEXT], place)
                continue
            place.is_probe, place.busy_s = request.action == requests.PROBE and digest is None, 0
            if digest is None and request.attempt in self._canceled and self._chance.random() < 0.5:
                raise Refusal(wire.CANCELED())
            try:
                own, reply = own.after(step, place)
            finally:
                self._busy_s += place.busy_s * (digest is None)
            if digest is not None and (digest not in (b"", reply.digest) or own.status == IDLE):
                raise Refusal(wire.CONFLICT())
        return own, reply

    # ── readers, and the transaction with the turn ──

    def _run_batch(self, request: Request) -> Reply:
        self.events.add("batch")
        output, ends = b"", []
        for query in list(wire.read_messages([request.tail]))[1:]:
            _, reply = Transaction().after([query], place := self._place(request, self.state, self._counter))
            self._busy_s += place.busy_s
            if reply.facts:
                return Reply(requests.NEEDS_TURN)
            ends.append(len(output := output + reply.output))
        return Reply(output=output, facts={"ends": ends})

    def _run_transcript(self, request: Request) -> Reply:
        assert request.has_turn or request.action not in (requests.TRY, COMMIT), "T2: a write without the turn"
        reserves, page_bytes = requests.options_of(request.session).reserves, self.replicas.page_bytes
        if request.has_turn and request.sharing and self._is_window_full and not reserves:
            self.events.add("full window")
            return Reply(requests.NEEDS_ALL)
        staged = b"".join(part for _, part in sorted(self.staged.get(request.key, {}).items()))[: request.staged_bytes]
        if len(staged) < request.staged_bytes:
            raise Refusal(wire.CONFLICT())
        place = self._place(request, self.pins.get(request.pin, self.state), self._counter)
        own, reply = self._run(Transaction(), staged + request.tail, place)
        if len(reply.output) > page_bytes:
            self.events.add("pages")
            if not request.has_turn and request.pin in (NO_PIN, LATEST):
                return Reply(requests.NEEDS_TURN)
            reply.facts["pages"] = -(-len(reply.output) // page_bytes)
        if request.action == requests.READ and not request.has_turn and request.pin == NO_PIN and own.status != IDLE:
            return Reply(requests.NEEDS_TURN)
        if request.action == COMMIT and own.status == IDLE and not self._holds(request, own, reply):
            if reserves:
                reply.facts["drawn"] = drawn(self._counter, place.counter)
            self.state, self._counter = own.applied_to(self.state), place.counter
            self._base, self._rounds, self.members, self.pins = NO_BASE, {}, {}, self.pins if request.sharing else {}
            self._window_commits += 1
        return reply._replace(output=reply.output[request.page * page_bytes :][:page_bytes])

    def _holds(self, request: Request, own: Transaction, reply: Reply) -> bool:
        """Return whether a commit in parts needs another request (T11)."""
        if "pages" not in reply.facts and (request.sharing or len(own.effects.writes) <= self.replicas.part_rows):
            return False
        if request.sharing:
            raise Refusal(requests.NEEDS_ALL)
        self.events.add("commit in parts")
        if (request.part or request.page) and self.staged.pop(HOLD, None) is None:
            raise Refusal(wire.CONFLICT())
        if request.part <= 1:
            self.staged[HOLD], reply.facts["parts"] = {0: request.attempt, 1: bytes([request.page, request.part])}, 1
        return request.part <= 1

    # ── rounds ──

    def _rebuild(self) -> None:
        """The rows may now be stored in another order."""
        for key, member in self.members.items():
            if any(one.kind == "unordered_cursor" for one in member.effects.cursors):
                self._damaged.setdefault(key, self._chance.random() < 0.5)

    def _run_round(self, request: Request) -> Reply:
        records, steps = rounds.split_round(request)
        known = self._rounds | {(NO_BASE, b""): ({}, self._counter)}
        if (request.key, records) not in known:
            return Reply(requests.STALE)
        (self.members, counter), state, replies = known[request.key, records], self.state, []
        if self._chance.random() < self.replicas.rebuild_rate:
            self._rebuild()
        lost = [key for key in self.members if self._damaged.get(key)]
        dropped = [one.key for one in steps if one.data.endswith(_ROLLBACK) and one.key in lost]
        if len(dropped) < len(lost) and len(dropped) < len(steps):
            self.events.add("lost member")
            return Reply(requests.STALE, facts={"lost": [key.hex() for key in lost]})
        members = dict(self.members)
        for index, step in enumerate(steps):
            assert (step.key in members) != bool(step.session), "C2: the proxy knows which transactions are open"
            assert request.must_be_ordered or not step.may_commit, "C2: only an ordered round commits"
            action = COMMIT if step.may_commit else requests.TRY
            place = self._place(request._replace(action=action, attempt=step.attempt, has_turn=True), state, counter)
            place.members = {key: one for key, one in members.items() if key != step.key}
            if refusal := self._refuse_at_once(step, replies):
                replies.append(refusal)
                continue
            try:
                members[step.key], reply = self._run_step(members.get(step.key) or Transaction(), step, place, replies)
            except Refusal as refused:
                if not step.names_holders:
                    refused.reply.facts.pop("holders", None)
                if not step.session and (step.is_bare or b"FETCH" in step.data):
                    self.events.add("undone round")
                    self._rebuild()
                    return Reply(requests.UNDONE, facts={"index": index, "reply": refused.reply.pack().hex()})
                replies.append(refused.reply)
                continue
            replies.append(reply)
            records, counter = records + step.record(reply), place.counter
            if reply.status == IDLE:
                state = members.pop(step.key).applied_to(state)
        self._keep(request, records, members, counter, state)
        return rounds.round_reply(replies)

    def _refuse_at_once(self, step: RoundStep, replies: list[Reply]) -> Reply | None:
        if step.may_commit and sum(one.status == IDLE for one in replies) >= self.replicas.round_commits_max:
            return Reply(requests.POSTPONED)
        if step.session:
            self._damaged.pop(step.key, None)
            return Reply(requests.NEEDS_ALL) if self._is_window_full else None
        return (
            Refusal(wire.CONFLICT()).reply if step.key in self._damaged and not step.data.endswith(_ROLLBACK) else None
        )

    def _run_step(
        self, own: Transaction, step: RoundStep, place: Place, replies: list[Reply]
    ) -> tuple[Transaction, Reply]:
        place.forbids_locks = any("locks" in one.facts for one in replies)
        own, reply = self._run(own, step.data, place)
        if len(reply.output) > self.replicas.page_bytes:
            raise Refusal(requests.NEEDS_TURN)
        assert step.may_commit or own.status != IDLE or not own.effects.writes, "C2: an unexpected commit"
        return own, reply

    def _keep(self, request: Request, records: bytes, members: dict, counter: int, state: State) -> None:
        self.members = members
        if request.must_be_ordered:
            self._window_commits += state is not self.state
            self.state, self._counter, self._base = state, counter, request.attempt if members else NO_BASE
            self._rounds = {(self._base, b""): (members, counter)}
        else:
            self._rounds[request.key, records] = members, counter


def _describe(request: Request, reply: Reply) -> str:
    is_round = request.sharing == requests.IN_ROUND
    steps = [one.data for one in rounds.split_round(request)[1]] if is_round else [request.tail] * bool(request.session)
    texts = [dict(wire.read_messages([one])).get(ToServer.QUERY, b"")[:-1].decode() for one in steps]
    replies = rounds.read_replies(reply.output) if reply.status == requests.EXECUTED_ROUND else [reply]
    results = [
        f"{one.status.decode()} {' '.join(name for name in one.facts if one.facts[name] is True)}" for one in replies
    ]
    return f"{request.action.decode()} sharing={request.sharing} pin={request.pin.hex()[-3:]} {texts} -> {results}"
