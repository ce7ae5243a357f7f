"""Follows the unordered reads of this server's clients: replies if all servers agree, and otherwise orders them.

This server is the *origin* of these reads. To *order* a read is to submit it as an ordinary request. A *detached* read
is a slow one that the domains run beside later requests (R6). A vote is the digest of a reply, or a mark of one byte,
such as `REFUSED`.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256

from exec_wrapper.protocol.wire import UNVOTED_PREFIX
from replica_manager.core.admission.admission import Admission
from replica_manager.core.admission.gate import IntakeGate
from replica_manager.core.cell.entries import Suspected, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.stall_clock import StallClock
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import ClientReply, CoreOutput
from replica_manager.core.reads.execution import DETACHED, OnOwnVote, ReadExecution
from replica_manager.core.voting.image_rule import lacks_second_image
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.peer_messages import CONFIRMED, CRASHED, DECLINED, REFUSED, Reads, ReadVotes
from replica_manager.protocol.reasons import READ_DIFFERS
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.protocol.roles import Role

PAYLOAD_BYTES_MAX = 64 * 1024
"""A larger request is ordered."""
BATCH_BYTES_MAX, OPEN_BYTES_MAX = 512 * 1024, 16 * 1024 * 1024
BATCH_READS_MAX = 64
OPEN_READS_MAX = 1024
REPLY_BYTES_MAX = 64 * 1024 * 1024
"""Total size of the replies that wait for votes. Beyond any of these limits, requests are ordered."""
PAUSE_MS = 1_000
"""After a refusal, a timeout or a difference, all requests are ordered for this long, so that fault handling sees them.
"""
CREDIT_MAX, DECLINE_COST, WASTE_PAUSE_MS = 64, 4, 10_000
"""An answered read earns one credit. A service that declines more than a fifth of its reads runs out, and pauses."""
DETACHED_LAG_FACTOR = 2
"""After the first vote on a detached read, the others may take this many times as long again."""
RETRIES_MAX, RETRY_MS, RETRY_MS_MAX = 3, 250, 3_000
"""How often a detached read is tried again, after what delay, and how long it waits for reads to be possible."""
DISPUTES_MAX = 16
TICK_MS_MAX = 100
SUSPICION_PAUSE_MS = 60_000
"""After all voters were suspected. A faulty image would otherwise have correct domains replaced without a break."""


@dataclass(slots=True)
class _Read:
    sink: ReplySink
    submission: Submission
    random: bytes
    batch: _Batch
    reply: bytes = b""
    vote: bytes = b""
    """The first digest that arrived."""
    voters: int = 0
    """The servers that have voted, one bit each."""
    crashes: int = 0
    """The servers whose domain crashed with this read outstanding."""
    voted_ms: int = 0
    is_detached: bool = False
    """Whether the local domain has detached it, in this attempt or an earlier one."""
    retry_count: int = 0


@dataclass(slots=True)
class _Batch:
    key: bytes
    now_us: int
    opened_ms: int
    reads: dict[int, _Read] = field(default_factory=dict)
    """The reads that still lack votes, by index."""
    byte_count: int = 0
    position: int = 0
    domains: set[DomainId] = field(default_factory=set)
    """The domains that have voted."""
    is_spoiled: bool = False
    """Whether its votes no longer count. Its reads only wait until a domain has survived them."""


class ReadOrigin:
    """The open reads of this server's clients."""

    def __init__(
        self,
        server: int,
        cell: CellState,
        buffer: UpdateBuffer,
        admission: Admission,
        gate: IntakeGate,
        clock: StallClock,
        *,
        make_execution: Callable[[OnOwnVote], ReadExecution],
        frontier: Callable[[], int],
        output: Callable[[], CoreOutput],
    ) -> None:
        """Start with no open read.

        Args:
            make_execution: creates the executing side, given the callback for its votes on this server's own reads.
            frontier: see `CoreHooks`.
            output: returns the output that is being collected.
        """
        self._server, self._cell, self._buffer, self._admission, self._gate = server, cell, buffer, admission, gate
        self._clock, self._frontier, self._output = clock, frontier, output
        self.execution = make_execution(self._on_own_vote)
        self.prefixes: tuple[bytes, ...] = ()
        """Requests that start with one of these are tried as reads. Empty while all requests are ordered."""
        self.now_ms = 0
        """Monotonic time of the input that is being handled; set by the caller."""
        self.unsent: list[_Batch] = []
        self.agreed: deque[_Read] = deque()
        """Reads with equal votes from all servers, whose position may not be stable yet."""
        self.disputes: dict[tuple[bytes, int], set[DomainId]] = {}
        """The domains that differed on a read, by its client and number, until its ordered repetition is stable."""
        self._batches: dict[bytes, _Batch] = {}
        self.open: dict[ClientId, _Read] = {}
        """Per client: its latest read, until that is answered or ordered."""
        self._retries: deque[tuple[int, _Read]] = deque()
        """The detached reads that wait for another attempt, each with the time at which the last one ended."""
        self.detached_count = self._open_bytes = 0
        """How many of the open reads are detached, and the size of all open reads."""
        self._preceding: list[_Read] = []
        """The reads that were open when the gate began to hold requests back."""
        self._answered: dict[ClientId, int] = {}
        """Per client: the number of the last read that was answered here."""
        self._everyone = (1 << cell.mode.server_count) - 1
        self._reply_bytes = self._paused_until_ms = self._looked_ms = 0
        self._credit = CREDIT_MAX
        self.answered_count = self.ordered_count = 0

    @property
    def oldest_key(self) -> bytes | None:
        """The key of the oldest batch that lacks votes, if there is one."""
        return next(iter(self._batches), None)

    # -- from clients ------------------------------------------------------------------------------------------

    def maybe_open(self, sink: ReplySink, submission: Submission, now_us: int, random: bytes) -> bool:
        """Try a request as a read. Return False if it must be ordered."""
        client, number, payload = submission
        admission, cell = self._admission, self._cell
        if len(payload) > PAYLOAD_BYTES_MAX or not payload.startswith(self.prefixes):
            return False
        last_number, last_sequence = cell.clients.last_request(client)
        # Only an ordered request supersedes an unfinished one, or keeps the client's id from being evicted (R2).
        follows = last_number == number - 1 or (last_number < number and self._answered.get(client) == number - 1)
        half = cell.clients.entries_max // 2
        is_ageing = cell.sequence - last_sequence > half and len(cell.clients) > half
        if not follows or is_ageing or not last_sequence or admission.is_waiting(client):
            return False
        running = self.open.get(client)
        if running is not None and running.submission == submission:
            running.sink = sink  # The client has reconnected.
            return True
        if admission.reading_count >= OPEN_READS_MAX or len(payload) > admission.request_bytes_max:
            return False
        if self._open_bytes >= OPEN_BYTES_MAX:
            return False
        last = self.unsent[-1] if self.unsent else None
        if last is None or len(last.reads) >= BATCH_READS_MAX or last.byte_count >= BATCH_BYTES_MAX:
            self.unsent.append(_Batch(random, now_us, self.now_ms))
        batch = self.unsent[-1]
        batch.reads[len(batch.reads)] = self.open[client] = _Read(sink, submission, random, batch)
        admission.reading_count += 1
        batch.byte_count += len(payload)
        self._open_bytes += len(payload)
        return True

    def send(self, output: CoreOutput) -> None:
        """Name the position of the new batches, and send them to all servers."""
        unsent, self.unsent = self.unsent, []
        position = self._frontier()
        for batch in unsent:
            self._batches[batch.key], batch.position = batch, position
            payloads = [read.submission[2] for read in batch.reads.values()]
            reads = Reads(self._server, batch.key, position, batch.now_us, payloads)
            self.execution.take(reads)
            if batch.reads:  # else this server has refused them
                output.sends += [(server, reads) for server in self._cell.members if server != self._server]

    def maybe_hold_writes(self) -> None:
        """Call this before ordering a request. It would wait for the open reads anyway, and block later ones (R8)."""
        if self.prefixes and not self._gate.is_holding:
            reader = self.execution.reader()
            if reader is not None and reader.lanes > 1:
                self._preceding, self._gate.is_holding = list(self.open.values()), True

    def maybe_release_writes(self, output: CoreOutput) -> None:
        """End the hold once the reads before it have their votes or are detached, or no read could pass any more."""
        preceding = self._preceding
        while preceding and not (self.prefixes and self._delays_writes(preceding[-1])):
            preceding.pop()
        if not preceding:
            self._gate.release(output)

    def _delays_writes(self, read: _Read) -> bool:
        return self.open.get(read.submission[0]) is read and read.voters != self._everyone and not read.is_detached

    # -- from servers ------------------------------------------------------------------------------------------

    def on_votes(self, server: int, message: ReadVotes) -> None:
        """Count another server's votes."""
        batch = self._batches.get(message.key)
        if batch is not None:
            is_valid = self._is_valid(batch, message.position, DomainId(message.domain))
            for index, vote in zip(message.indexes, message.votes, strict=True):
                if index in batch.reads:
                    self._count(batch, index, server, vote if is_valid or vote == CRASHED else REFUSED, message.domain)

    def _on_own_vote(self, reads: Reads, domain: DomainId, index: int, vote: bytes, reply: bytes) -> None:
        batch = self._batches.get(reads.key)
        if batch is None or index not in batch.reads:
            return
        if vote == DETACHED:
            self.detached_count += not batch.reads[index].is_detached
            batch.reads[index].is_detached = True
            return
        if not self._is_valid(batch, reads.position, domain) or self._reply_bytes > REPLY_BYTES_MAX:
            vote = CRASHED if vote == CRASHED else REFUSED
        elif not batch.reads[index].voters & 1 << self._server:
            batch.reads[index].reply = reply
            self._reply_bytes += len(reply)
        self._count(batch, index, self._server, vote, domain)

    def _is_valid(self, batch: _Batch, position: int, domain: DomainId) -> bool:
        """Whether a vote comes from an active domain, and is for the same position as the others."""
        if domain not in batch.domains:
            record = self._cell.domains.get(domain)
            if record is None or record.role is not Role.ACTIVE:
                return False
            batch.domains.add(domain)
        return position == batch.position

    def _count(self, batch: _Batch, index: int, server: int, vote: bytes, domain: str) -> None:
        """Count one server's vote on a read, and end the attempt if this vote decides it."""
        read, bit = batch.reads[index], 1 << server
        if read.voters & bit:
            return
        if not read.voters:
            read.voted_ms = self.now_ms
        elif self.now_ms > read.voted_ms and len(vote) > 1 and read.vote and not read.is_detached:
            self._clock.note_lag(DomainId(domain), self.now_ms - read.voted_ms, self.now_ms)
        read.voters |= bit
        if read.vote and vote != read.vote and len(vote) > 1 and read.submission[2].startswith(UNVOTED_PREFIX):
            vote = read.vote  # The client has asked for one domain's reply (T14).
        if vote == CRASHED or read.crashes:
            self._count_crash(batch, index, bit if vote == CRASHED else 0)
        elif batch.is_spoiled or (vote == REFUSED and read.is_detached):
            self._retry_or_order(self._close(batch, index))
        elif vote == REFUSED:
            self._pause(PAUSE_MS)
            self._order(self._close(batch, index))
        elif vote == DECLINED:
            self._waste(self._close(batch, index))
        elif vote != CONFIRMED and vote != (read.vote or vote):
            self._dispute(self._close(batch, index))
        elif read.voters == self._everyone:
            if self._cell.table.records.is_mixed and lacks_second_image(self._cell, batch.domains):
                self._pause(PAUSE_MS)  # an ordered request activates a domain on another image (S11)
                self._order(self._close(batch, index))
            else:
                self.agreed.append(self._close(batch, index))
        elif vote != CONFIRMED:
            read.vote = vote

    def _count_crash(self, batch: _Batch, index: int, bit: int) -> None:
        """Order a read once a domain has survived it. If none does, it must not reach the passive replicas (R3)."""
        read = batch.reads[index]
        read.crashes |= bit
        self._pause(PAUSE_MS)
        if read.crashes != read.voters or self._is_overtaken(read):
            self._order(self._close(batch, index))
        elif read.crashes == self._everyone:
            self._finish(self._close(batch, index), Outcome.SKIPPED)
            self._output().events.append(NamedEvent("read_skipped", {"position": batch.position}))

    def _is_overtaken(self, read: _Read) -> bool:
        """Whether another attempt or a later request is being ordered, or was. It decides the outcome (R2)."""
        client, number, _ = read.submission
        return self._cell.clients.last_request(client)[0] >= number or self._admission.is_waiting(client)

    def _close(self, batch: _Batch, index: int) -> _Read:
        """Remove a read from its batch, and return it. The caller decides what becomes of it."""
        read = batch.reads.pop(index)
        if not batch.reads:
            del self._batches[batch.key]
        return read

    # -- outcomes ----------------------------------------------------------------------------------------------

    def release(self, output: CoreOutput) -> None:
        """Reply to the agreed reads whose position is stable, so that no request they reveal can be undone."""
        agreed, prefix, answered = self.agreed, self._buffer.prefix, self._answered
        if len(answered) > self._cell.clients.entries_max:
            answered.clear()
        while agreed and agreed[0].batch.position <= prefix:
            read = agreed.popleft()
            if self._is_overtaken(read):
                self._order(read)
                continue
            assert read.voters == self._everyone, "R1: every server confirms a read"
            assert not read.crashes, "R3: a read that has crashed a domain is ordered or skipped"
            assert not read.batch.is_spoiled, "R1: a change of roles or members voids the votes on a read"
            client, number, _ = read.submission
            answered[client] = number
            self._finish(read)
            self.answered_count += 1
            self._admission.answered += 1
            self._credit += self._credit < CREDIT_MAX
            output.replies.append(ClientReply(read.sink, client, number, Outcome.ANSWERED, read.reply))

    def _finish(self, read: _Read, outcome: Outcome | None = None) -> None:
        """Stop counting a read as open. With `outcome`, also send that to the client."""
        self.open.pop(read.submission[0], None)
        self._reply_bytes -= len(read.reply)
        self._admission.reading_count -= 1
        self._open_bytes -= len(read.submission[2])
        self.detached_count -= read.is_detached
        if outcome is not None:
            self._admission.refuse(self._output(), read.sink, read.submission, outcome)

    def _order(self, read: _Read) -> None:
        self._finish(read)
        self.ordered_count += 1
        self.maybe_hold_writes()
        self._gate.submit(read.sink, read.submission, read.batch.now_us, read.random, self._output())

    def _retry_or_order(self, read: _Read) -> None:
        """End an attempt that no domain is to blame for. If a detached read were ordered, writes would wait (R7)."""
        if read.is_detached and read.retry_count < RETRIES_MAX:
            self._retries.append((self.now_ms, read))
        else:
            self._order(read)

    def _retry_due(self) -> None:
        while self._retries and self.now_ms - self._retries[0][0] >= (RETRY_MS if self.prefixes else RETRY_MS_MAX):
            read = self._retries.popleft()[1]
            if not self.prefixes or self._is_overtaken(read):
                self._order(read)
                continue
            # With a new key, no vote of an earlier attempt counts.
            key = sha256(read.batch.key + read.random).digest()[: len(read.random)]
            read.batch = _Batch(key, read.batch.now_us, self.now_ms, {0: read})
            read.batch.byte_count = BATCH_BYTES_MAX  # No new read may join it, because its time is old.
            self._reply_bytes -= len(read.reply)
            read.reply, read.vote, read.voters, read.retry_count = b"", b"", 0, read.retry_count + 1
            self.unsent.append(read.batch)

    def _pause(self, pause_ms: int) -> None:
        self._paused_until_ms = max(self._paused_until_ms, self.now_ms + pause_ms)
        self.prefixes, self._credit = (), max(self._credit, DECLINE_COST)

    def _waste(self, read: _Read) -> None:
        """Order a read whose attempt was wasted. If that happens too often, pause all reads; see `CREDIT_MAX`."""
        self._order(read)
        self._credit -= DECLINE_COST
        if self._credit < 0:
            self._pause(WASTE_PAUSE_MS)

    def _dispute(self, read: _Read) -> None:
        """Order a read on which the votes differ. In a strict cell, remember the voters for `on_stable`."""
        if self._cell.mode.is_best_effort:
            self._waste(read)  # any client can cause a difference
            return
        self._pause(PAUSE_MS)
        if self._cell.mode.has_passive_replicas:
            if len(self.disputes) >= DISPUTES_MAX:
                del self.disputes[next(iter(self.disputes))]
            self.disputes[read.submission[:2]] = set(read.batch.domains)
        self._order(read)

    def on_stable(self, record: RequestRecord, output: CoreOutput) -> None:
        """Replace all domains that voted on a disputed read, unless its repetition shows which one is faulty (R3)."""
        domains = sorted(self.disputes.pop((record.client, record.number), ()))
        is_explained = record.is_contested or any(
            not self._cell.is_counted(domain) or domain not in record.votes for domain in domains
        )
        if domains and not is_explained:
            self._pause(SUSPICION_PAUSE_MS)
            output.events.append(NamedEvent("read_disputed", {"domains": domains, "sequence": record.sequence}))
            reason = READ_DIFFERS.format(sequence=record.sequence)
            output.proposals += [encode_entry(Suspected(domain, reason, self._cell.sequence)) for domain in domains]

    def order_all(self, *, spares_detached: bool = False) -> None:
        """Order every open read, because its votes may no longer count. One that may be deadly waits (R3).

        A detached read is tried again instead. With `spares_detached`, it continues if its votes are unaffected (R7).
        """
        self.prefixes = ()
        while self.agreed:
            self._retry_or_order(self.agreed.popleft())
        self._batches.update((batch.key, batch) for batch in self.unsent)
        self.unsent.clear()
        for batch in self._batches.values():
            batch.is_spoiled |= not (spares_detached and self._is_unaffected(batch))
        for read in self._close_where(lambda read: read.batch.is_spoiled and not read.crashes):
            self._retry_or_order(read)

    def _is_unaffected(self, batch: _Batch) -> bool:
        """Whether a batch has a detached read, was sent for a position that is stable, and has only active voters."""
        if not 0 < batch.position <= self._buffer.prefix or not any(one.is_detached for one in batch.reads.values()):
            return False
        return batch.domains <= {record.domain for record in self._cell.domains_in(Role.ACTIVE)}

    def _close_where(self, is_due: Callable[[_Read], bool]) -> list[_Read]:
        """Close the reads that are due, except those that a local domain executes and that no domain has survived.

        Such a read may hang every domain. It ends with a vote or at the execution limit.
        """
        executing = self.execution.executing()
        due = [
            (batch, index)
            for batch in self._batches.values()
            for index, read in batch.reads.items()
            if is_due(read) and (read.vote or batch.key not in executing)
        ]
        return [self._close(batch, index) for batch, index in due]

    def on_timer(self, now_ms: int, longest_ms: int) -> None:
        """Order the reads that are late, and decide whether to try new ones. `longest_ms` limits a first vote."""
        passed_ms, self._looked_ms, self.now_ms = min(now_ms - self._looked_ms, TICK_MS_MAX), now_ms, now_ms
        if self._batches:
            self._order_late(passed_ms, longest_ms)
        self.execution.on_timer(now_ms)
        cell, reader = self._cell, self.execution.reader()
        is_possible = (
            now_ms >= self._paused_until_ms
            and self.execution.is_allowed()
            and not (cell.clock_start_us and not cell.last_timestamp_us)  # the first ordered request sets the clock
            and len({record.server for record in cell.domains_in(Role.ACTIVE)}) == cell.mode.server_count
        )
        self.prefixes = reader.read_prefixes if reader is not None and is_possible else ()
        self._retry_due()

    def _order_late(self, passed_ms: int, longest_ms: int) -> None:
        now_ms, limit_ms, delivered = self.now_ms, self._clock.limit_ms, self._cell.sequence

        def is_late(read: _Read) -> bool:
            if read.vote and read.is_detached:
                return now_ms - read.voted_ms >= limit_ms + DETACHED_LAG_FACTOR * (read.voted_ms - read.batch.opened_ms)
            if read.vote:  # Replicas differ more on a slow read. A faulty one cannot delay the first vote.
                return now_ms - read.voted_ms >= max(limit_ms, min(read.voted_ms - read.batch.opened_ms, longest_ms))
            if read.batch.position > delivered:
                return now_ms - read.batch.opened_ms >= limit_ms
            return now_ms - (read.voted_ms if read.crashes else read.batch.opened_ms) >= longest_ms

        if any(read.vote and not read.is_detached for batch in self._batches.values() for read in batch.reads.values()):
            self._clock.note_wait(passed_ms)
        for read in self._close_where(is_late):
            self._order(read)
            self._pause(PAUSE_MS)
