"""The state machine of a domain with which a returning server resumes: from a former domain's disk to `DomainReady`.

    State        Event                                       Next state   Transition
    -----------  ------------------------------------------  -----------  -----------------------------
    none         the cell lists a disk that is still here    booting      maybe_begin
    booting      it reports a cursor before the departure    announced    on_linked
    announced    `Resuming` is delivered                     catching up  on_starting
    catching up  it has every update before that entry       syncing      advance
    syncing      it has synced its disk                      ready        advance
    ready        `DomainReady` is delivered                  none         Repair.on_filled
    any          a step is refused, or makes no progress     none         _give_up

The domain takes the place of a fresh one (`FreshNeed.fresh`), and the position of `Resuming` takes the place of the
snapshot position. Updates before it come from a peer's backlog, one batch at a time. Later ones wait in the update
buffer, as they do while a snapshot is loaded. Peers are trusted and keep only stable updates, so no vote is needed.

Each disk is tried once. For every domain that the server still lacks, `repair` then loads a snapshot.

Source: docs/internals/rules.md, L15: a returning server resumes with its own disks.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from replica_manager.core.cell.entries import DomainReady, Resuming, Stopped, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.absence import resumable
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import PowerAction
from replica_manager.core.execution.update_buffer import Batch, UpdateBuffer
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshDomain, FreshNeed
from replica_manager.core.recovery.repair import Booting
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import NewBuffer, ValueBuffer
from replica_manager.protocol.peer_messages import FetchUpdates, Updates, UpdatesDropped
from replica_manager.protocol.reasons import RESUMING, RESUMPTION_FAILED

ASK_AGAIN_MS, ASK_AGAIN_MS_MAX = 100, 5_000
"""Without an answer, the next peer is asked after this time, which doubles so that a slow link is not flooded."""


@dataclass(slots=True)
class _Attempt:
    """The progress of one resuming domain."""

    fresh: FreshDomain
    left_at: int
    """Position at which its server left."""
    cursor: int = 0
    """The cursor in its Hello; 0 while it boots."""
    point: int = 0
    """Position of its `Resuming`; 0 until that is delivered."""
    update_count: int = 0
    pieces: ValueBuffer | None = None
    """The beginning of a large update."""
    refusals: dict[int, int] = field(default_factory=dict)
    """Peer → the position through which it has dropped updates that the domain lacks."""
    source: int = 0
    """Index of the peer to ask. It advances when that peer does not answer."""
    wait_ms: int = 0
    """How long the outstanding `FetchUpdates` may take; 0 if there is none."""
    asked_ms: int = 0
    moved_ms: int = 0

    def is_possible(self, cursor: int) -> bool:
        """Whether a disk of this history can have that cursor.

        Its domain has received nothing from `ServerLeft` on. So at least that position must be fetched, and a peer
        sends it only when every request that the disk can contain is stable, and can no longer be skipped.
        """
        return cursor <= self.left_at

    @property
    def offset(self) -> int:
        """How many bytes of the next update have arrived."""
        return 0 if self.pieces is None else len(self.pieces)


class Resumption:
    """Brings the disks of a joining server's former domains up to date, one after the other."""

    def __init__(
        self,
        server: int,
        settings: RepairSettings,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        buffer: UpdateBuffer,
        need: FreshNeed,
        booting: Booting,
        *,
        has_own_disk: Callable[[DomainId], bool],
        new_buffer: NewBuffer,
    ) -> None:
        """See `CoreHooks` for the last two arguments."""
        self._server, self._settings, self._cell = server, settings, cell
        self._feeds, self._buffer, self._need, self._booting = feeds, buffer, need, booting
        self._has_own_disk, self._new_buffer = has_own_disk, new_buffer
        self._tried: set[DomainId] = set()
        self._latest: _Attempt | None = None

    def _current(self) -> _Attempt | None:
        """Return the attempt in progress, if its domain runs. `Repair` ends one whose domain stops or is retired."""
        attempt = self._latest
        if attempt is None or attempt.fresh is not self._need.fresh or attempt.fresh.failure:
            return None
        return attempt if self._feeds[attempt.fresh.name].is_linked else None

    def _untried(self) -> list[DomainId]:
        return [domain for domain in resumable(self._cell, self._server) if domain not in self._tried]

    def needs_disk(self, domain: DomainId) -> bool:
        """Whether this server may yet resume with a former domain's disk, or is about to rename it."""
        fresh = self._need.fresh
        return domain in self._untried() or (fresh is not None and fresh.former == domain)

    def maybe_begin(self, output: CoreOutput) -> None:
        """Boot the next usable disk, if this joining server needs a domain."""
        if self._need.fresh is not None or not self._need.is_there:
            return
        for former in self._untried():
            self._tried.add(former)
            if self._has_own_disk(former):
                self._latest = _Attempt(self._booting.begin(output, former), self._cell.absences[self._server].left_at)
                return

    def on_linked(self, domain: DomainId, cursor: int, now_ms: int, output: CoreOutput) -> None:
        """Announce a domain that has booted from a former disk, unless its cursor is impossible."""
        attempt = self._current()
        if attempt is None or domain != attempt.fresh.name:
            return
        if not attempt.is_possible(cursor):
            self._give_up(attempt, f"its cursor is {cursor}, but its server left at {attempt.left_at}", output)
            return
        fresh, attempt.cursor = attempt.fresh, cursor
        fresh.is_ordered, fresh.is_told, fresh.ordered_ms = True, True, now_ms
        output.proposals.append(encode_entry(Resuming(domain, fresh.former, self._feeds[domain].state_format)))

    def on_starting(self, domain: DomainId, reason: str, now_ms: int) -> bool:
        """Handle a domain that the cell has added. Return whether it is the one that resumes here."""
        attempt = self._current()
        if attempt is None or (domain, reason) != (attempt.fresh.name, RESUMING.format(domain=attempt.fresh.former)):
            return False
        attempt.fresh.is_ordered, attempt.point, attempt.moved_ms = False, self._cell.sequence, now_ms
        if not self._need.filled() and self._buffer.prefix < attempt.point - 1:
            self._buffer.restart_at(attempt.point - 1)  # the earlier updates come from a backlog
        self._feeds[domain].await_state(attempt.cursor)
        return True

    def advance(self, now_ms: int, output: CoreOutput) -> None:
        """Take the next step. `Repair._maybe_order_ready` explains the conditions for `DomainReady`."""
        attempt = self._current()
        if attempt is None or attempt.fresh.is_ordered or attempt.fresh.is_ready_ordered:
            return
        feed = self._feeds[attempt.fresh.name]
        if not attempt.point:
            self._give_up(attempt, "the cell no longer accepts its disk or its name", output)
        elif feed.is_filled:
            if feed.is_state_durable and self._buffer.prefix >= attempt.point - 1:
                self._order_ready(attempt, output)
        elif feed.applying_up_to:
            attempt.moved_ms = now_ms  # `DomainWatch` times the domain
        elif feed.cursor == attempt.point:
            feed.on_filled()
        elif now_ms - attempt.moved_ms >= self._settings.timeout_ms:
            self._give_up(attempt, "no server has sent the missed updates in time", output)
        elif now_ms - attempt.asked_ms >= attempt.wait_ms:
            self._ask(attempt, feed.cursor, now_ms, output)

    def _ask(self, attempt: _Attempt, cursor: int, now_ms: int, output: CoreOutput) -> None:
        peers = [server for server in self._cell.live_servers if server not in attempt.refusals]
        if not peers:
            if min(attempt.refusals.values()) >= attempt.left_at:
                self._tried.update(self._untried())  # no disk can be recent enough
            self._give_up(attempt, f"no server has kept the updates from {cursor} on", output)
            return
        if attempt.wait_ms:
            attempt.source += 1
        attempt.asked_ms, attempt.wait_ms = now_ms, min(2 * attempt.wait_ms or ASK_AGAIN_MS, ASK_AGAIN_MS_MAX)
        bytes_max = min(self._settings.fetch_bytes_max, self._settings.feed.batch_bytes_max)
        asked = FetchUpdates(cursor, attempt.point - 1, attempt.offset, bytes_max)
        output.sends.append((peers[attempt.source % len(peers)], asked))

    def on_answer(self, server: int, answer: Updates | UpdatesDropped, now_ms: int, output: CoreOutput) -> None:
        """Pass a peer's updates on to the domain, if they are the next ones. Answers may be late or repeated."""
        attempt = self._current()
        if attempt is None or not attempt.wait_ms:
            return
        feed = self._feeds[attempt.fresh.name]
        if isinstance(answer, UpdatesDropped):
            if answer.through >= feed.cursor:
                attempt.refusals[server], attempt.wait_ms = answer.through, 0
        elif (answer.cursor, answer.offset) == (feed.cursor, attempt.offset) and answer.up_to < attempt.point:
            attempt.moved_ms, attempt.wait_ms = now_ms, 0
            if (batch := self._assemble(attempt, answer)) is not None:
                attempt.update_count += len(batch.updates)
                output.fetched.append((feed.cursor, batch))
                output.frames.append((feed.domain, feed.send_batch(batch)))

    def _assemble(self, attempt: _Attempt, answer: Updates) -> Batch | None:
        """Return the batch that an answer completes; None if further pieces of a large update must follow."""
        if not answer.size:
            return Batch(answer.up_to, tuple(answer.updates))
        if attempt.pieces is None:
            attempt.pieces = self._new_buffer()
        attempt.pieces.append(answer.updates[0][1])
        if attempt.offset < answer.size:
            return None
        update, attempt.pieces = attempt.pieces.value(), None
        return Batch(answer.up_to, ((answer.up_to, update),))

    def _order_ready(self, attempt: _Attempt, output: CoreOutput) -> None:
        fresh = attempt.fresh
        fresh.is_ready_ordered = True
        output.proposals.append(encode_entry(DomainReady(fresh.name, attempt.point, self._cell.sequence)))
        data = {"domain": fresh.name, "former": fresh.former, "cursor": attempt.cursor, "updates": attempt.update_count}
        output.events.append(NamedEvent("domain_resumed", data))

    def _give_up(self, attempt: _Attempt, reason: str, output: CoreOutput) -> None:
        fresh = attempt.fresh
        fresh.failure = RESUMPTION_FAILED.format(text=reason)
        output.events.append(
            NamedEvent("resume_failed", {"domain": fresh.name, "former": fresh.former, "reason": reason})
        )
        if self._cell.is_present(fresh.name):
            output.proposals.append(encode_entry(Stopped(fresh.name, fresh.failure, self._cell.sequence)))
        else:
            self._feeds[fresh.name].on_gone()
            output.power.append((fresh.name, PowerAction.DESTROY))
            self._need.fresh = None
