"""Rules about time and traffic. A run ends too soon for their violation to show as a lack of progress."""

from collections import Counter
from typing import TYPE_CHECKING

from agreement.pbft.messages import Fetch, Forward, SessionId
from agreement.pbft.pacing import BURST_FACTOR
from replica_manager.byzantine.messages import FetchState
from replica_manager.byzantine.output import Output
from replica_manager.byzantine.recovery import OUTVOTED
from tests.simulation.byzantine.options import ELECTION_MS, HEARTBEAT_MS, STATE_MS
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell
    from tests.simulation.byzantine.server import SimulatedServer

_ENDS_REPLAY = ("replacement_began", "replacement_failed", "slots_skipped", "domain_gone")
_NEW_BURSTS = ("restart", "view change", "skipped slots", "handover")


class Conduct:
    """Watches one process of a correct server."""

    def __init__(self, server: SimulatedServer) -> None:
        self._server, self._core, self._context, self._world = server, server.core, server.context, server.world
        self._asked_ms = self._world.now_ms
        """When it last fetched slots, or was not behind."""
        self._waits: dict[tuple[object, ...], int] = {}
        """Since when each session has had some pending request, on the clock of the view timer."""
        self._forwards: dict[tuple[int, SessionId], tuple[tuple[object, ...], int, int]] = {}
        """By receiver and session: the turn, when it began, and how many requests were passed on in it."""
        self._source: tuple[object, int] = (None, 0)
        """The snapshot and the server that it is fetched from, and since when."""
        self._is_replaying = False
        """Whether a new domain serves that has not caught up yet."""
        self.outvoted: set[str] = set()
        """The domains that it has reported as dissenters."""

    def _turn_of(self, session: SessionId) -> tuple[object, ...]:
        """Return a value that changes when the session is served, or when another leader is responsible."""
        context = self._context
        return session, context.epoch, context.view, context.has_begun, context.history.ledger.sessions.get(session)

    def observe(self, output: Output) -> None:
        """Check an output."""
        for receiver, message in output.sends:
            if isinstance(message, Fetch):
                self._asked_ms = self._world.now_ms
            elif isinstance(message, Forward):
                self._on_forward(receiver, (message.request.client, message.request.session))
            elif isinstance(message, FetchState):
                self._on_fetch_state(receiver, message.digest)
        for kind, data in output.events:
            if kind == "request_disputed":
                self.outvoted.update(data["dissenters"])
            elif kind == "read_outvoted":
                self.outvoted.add(data["domain"])
            elif kind == "replacement_began" and data["reason"] == OUTVOTED:
                self._on_dissenter_replaced(data["domain"])
            self._is_replaying = kind == "domain_replaced" or (self._is_replaying and kind not in _ENDS_REPLAY)
        if self._is_replaying:
            context, confirmed = self._core.context, self._core.status().domains[0].cursor - 1
            require(
                context.journal.base.sequence <= confirmed, "the log is kept for a new domain", self._server.address
            )
            reached = min(context.journal.slot_through(confirmed), self._core._execution.slot)
            self._is_replaying = context.backlog(reached) > 0.5

    def _on_dissenter_replaced(self, domain: str) -> None:
        """Turns are compared on each server's own clock, and within an epoch. The rate limit is one of a process."""
        cell, context = self._server.cell, self._context
        require(domain in self.outvoted, "only an outvoted domain is replaced for dissent", domain)
        interval_ms, wall_ms = cell.options.dissent_interval_ms, context.wall_us() // 1000
        for other, epoch, other_wall_ms, began_ms in cell.dissent_turns:
            if other is self:
                is_rare = self._core.context.now_ms - began_ms >= interval_ms - HEARTBEAT_MS  # An output may be late.
                require(is_rare, "one outvoted domain per interval", domain)
            elif other._server.id != self._server.id and epoch == context.epoch:
                is_apart = 2 * len(context.membership.servers) * abs(wall_ms - other_wall_ms) >= interval_ms
                require(is_apart, "outvoted domains are replaced in turns", f"{domain} and {other._server.address}")
        cell.dissent_turns.append((self, context.epoch, wall_ms, self._core.context.now_ms))
        cell.note("replaced dissenter")

    def _on_forward(self, receiver: int, session: SessionId) -> None:
        turn, now_ms = self._turn_of(session), self._world.now_ms
        earlier, since_ms, count = self._forwards.get((receiver, session), ((), 0, 0))
        since_ms, count = (since_ms, count + 1) if earlier == turn else (now_ms, 1)
        self._forwards[receiver, session] = (turn, since_ms, count)
        # One output can contain a forward for each slot or view that has passed since the previous one.
        is_bounded = count <= 16 + 4 * (now_ms - since_ms) // ELECTION_MS
        require(is_bounded, "a flood is not relayed", f"{self._server.address} to s{receiver}, {session}")

    def _on_fetch_state(self, receiver: int, digest: bytes) -> None:
        transfer, now_ms = self._core._recovery.transfer, self._world.now_ms
        source = (transfer, digest, receiver)
        if source != self._source[0] or transfer is None or len(transfer._sources) < 2:
            self._source = (source, now_ms)
        is_brief = now_ms - self._source[1] < STATE_MS or receiver not in self._server.cell.suspects
        require(is_brief, "sources of a state take turns", f"{self._server.address} stays with s{receiver}")

    def on_tick(self) -> None:
        """Check the timers. Large requests extend them, so that is left out if there can be any."""
        if self._server.cell.options.timely_bytes >= 2**22:
            self._check_catching_up()
            self._check_view_timer()

    def _check_catching_up(self) -> None:
        context, now_ms = self._context, self._world.now_ms
        if context.delivered_slot >= context.stable_slot or not context.peers:
            self._asked_ms = now_ms
        is_asking = now_ms - self._asked_ms <= 5 * HEARTBEAT_MS
        require(is_asking, "a server behind a stable checkpoint keeps asking", self._server.address)

    def _check_view_timer(self) -> None:
        context, pending = self._context, self._core.replica.pending
        turns = [self._turn_of((one.client, one.session)) for one in pending if one.command is None]
        self._waits = {turn: self._waits.get(turn, context.timer_ms) for turn in turns}
        if self._waits and context.is_voter and context.has_begun and context.wanted_view == context.view:
            is_patient = context.timer_ms - min(self._waits.values()) <= context.timeout_ms + HEARTBEAT_MS
            require(is_patient, "a leader that serves no request of a session is suspected", self._server.address)


def check_waste(cell: Cell) -> None:
    """No server gets useless commands ordered faster than its rests allow. Settlements are not judged."""
    if cell.options.is_best_effort:
        return
    counts: Counter[SessionId] = Counter()
    for request in {one.digest: one for batch in cell.order.batches for one in batch.requests}.values():
        if request.client in cell.servers:
            require(not request.operations, "no needless attachment is ordered", request.summary)
            counts[request.client, request.session] += 1
    bursts = 1 + sum([cell.situations[one] for one in _NEW_BURSTS])
    limit = bursts * (BURST_FACTOR + 4) + cell.world.now_ms // ELECTION_MS
    require(max(counts.values(), default=0) <= limit, "useless commands are paced", f"{counts}, not {limit}")
