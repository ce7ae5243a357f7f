"""A client's part in unordered reads: believes a reply on which a quorum agrees, and otherwise has the read ordered.

Safety depends only on that rule. The rest of this module chooses whom to ask. A server's *offer* lists the prefixes of
the operations that it executes as reads. Reads are sent in batches, and only a batch's *replier* sends whole replies.

A *survey* is a batch that goes to all servers with an offer. Any other batch goes to the quorum that was fastest in the
last survey. A server that is late loses its offer, so a dead one is waited for only once. Nothing is signed, as the
links are authenticated. Only a *detached* read, a slow one that the domains run beside writes, is ever tried again.

Pure. `replica_manager.byzantine.reads` is the server's part. Rules: `docs/internals/rules.md`, F1 to F6.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from agreement.pbft.membership import Membership
from exec_wrapper.protocol.wire import UNVOTED_PREFIX
from replica_manager.byzantine.client_messages import (
    BATCH_BYTES_MAX,
    BATCH_READS_MAX,
    LONG_READ_BYTES_MAX,
    OPEN_READS_MAX,
    READ_BYTES_MAX,
    VOTE_BYTES_MAX,
    ReadContinues,
    ReadOffer,
    ReadOutvoted,
    ReadResults,
    Reads,
    ReadsRefused,
    ToServer,
    vote_of,
)

NEVER = float("inf")
PROMPT_READS, GATHER_MS = 4, 3
"""With up to this many reads under way, another is sent at once. Otherwise it may wait this long for a batch."""
REST_SURVEYS_MAX = 32
"""A server that has failed is not asked for one survey interval. That doubles up to this many if it keeps failing."""
CREDIT_MAX, WASTE_COST, WASTE_SURVEYS = 64, 4, 10
"""An answered read earns one credit, and one that writes or gets no majority costs `WASTE_COST`. When the credit is
used up, all reads are ordered for `WASTE_SURVEYS` survey intervals."""
DETACHED_LAG_FACTOR = 2
"""After `f + 1` results for a detached read, the others may take this many times as long again."""
RETRIES_MAX, RETRY_SURVEYS = 2, 3
"""How often a detached read is tried again, and for how many survey intervals it waits for a quorum of offers."""


class Owner(Protocol):
    """What the reads need of the client."""

    @property
    def membership(self) -> Membership:
        """The newest membership that is known."""

    def post(self, server: int, message: ToServer) -> None:
        """Send a message."""

    def note(self, kind: str, server: int, detail: str) -> None:
        """Report an event about a server."""

    def end_read(self, token: int, payload: bytes, submitted_ms: float, reply: bytes | None, position: int) -> None:
        """Deliver the reply to a read, which shows nothing beyond `position`, or have it ordered if there is none."""


@dataclass(frozen=True, slots=True)
class ReadLimits:
    """The part of `VotingSettings` that concerns reads."""

    stall_ms: int
    read_ms: int
    survey_ms: int
    unverified_bytes_max: int


@dataclass(slots=True)
class _Read:
    token: int
    payload: bytes
    submitted_ms: float
    votes: dict[int, bytes | None]
    """Each server's vote on the reply. None if that server says that the read must be ordered."""
    reply: bytes = b""
    is_open: bool = True
    detachers: int = 0
    """The servers that have detached it, one bit each."""
    is_detached: bool = False
    """Whether more than `f` servers have detached it."""
    retry_count: int = 0
    position: int = 0
    """The highest sequence number at which a server says that it has read (Y5)."""


@dataclass(slots=True)
class _Batch:
    reads: list[_Read]
    replier: int
    owed: dict[int, int]
    """How many results each server that was asked has still to send."""
    is_survey: bool
    sent_ms: float
    due_ms: float
    finished: list[int] = field(default_factory=list)
    """The servers that have sent all results, fastest first."""
    positions: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The sequence number and the time at which each server says that it has read."""
    dissenters: set[int] = field(default_factory=set)
    has_detached: bool = False


class VotingReads:
    """The unordered reads of one client."""

    def __init__(
        self, owner: Owner, limits: ReadLimits, wall_us: Callable[[], int], random: Callable[[], bytes]
    ) -> None:
        """`random` returns 16 bytes that no server can predict."""
        self._owner = owner
        self._limits = limits
        self._wall_us = wall_us
        self._random = random
        self.answered_count = self.ordered_count = 0
        self._unsent: list[_Read] = []
        self._batches: dict[bytes, _Batch] = {}
        self._count = self._reply_bytes = 0
        """The reads in `_unsent` and `_batches`, and the size of the replies that await their votes."""
        self._detached_count = 0
        """The part of `_count` that is in batches with a detached read."""
        self._retries: list[_Read] = []
        self._retries_end_ms = NEVER
        """When the reads that wait for another attempt are ordered instead."""
        self._offers: dict[int, tuple[bytes, ...]] = {}
        """The prefixes of each server that may be asked, fastest first."""
        self._prefixes: tuple[bytes, ...] = ()
        self._quorum: list[int] = []
        """The fastest servers that offer `_prefixes`, and no more than necessary. Both are empty if there are none."""
        self._rests: dict[int, tuple[float, int]] = {}
        """The end and the length of each server's last rest."""
        self._survey_ms = self._resume_ms = 0.0
        self._credit = CREDIT_MAX
        self._preceding: list[_Read] | None = None
        """The reads that were open when operations began to wait for ordering."""

    @property
    def next_timer_ms(self) -> float:
        """When `on_timer` is next due."""
        send_ms = self._unsent[0].submitted_ms + GATHER_MS if self._unsent else NEVER
        return min([send_ms, self._retries_end_ms, *(batch.due_ms for batch in self._batches.values())])

    # -- asking ----------------------------------------------------------------------------------------------------

    def maybe_open(self, token: int, payload: bytes, now_ms: float) -> bool:
        """Try an operation as a read. Return False if it must be ordered."""
        if len(payload) > LONG_READ_BYTES_MAX:
            return False
        if self._count >= OPEN_READS_MAX or now_ms < self._resume_ms:
            return False
        payload = bytes(payload)
        if not payload.startswith(self._prefixes):
            return False
        self._count += 1
        self._unsent.append(_Read(token, payload, now_ms, {}))
        return True

    def flush(self, now_ms: float) -> None:
        """Send the reads that are due."""
        if self._retries:
            self._retry(now_ms)
        while self._unsent and self._is_batch_due(now_ms):
            reads, self._unsent = self._unsent[:BATCH_READS_MAX], self._unsent[BATCH_READS_MAX:]
            self._send(reads, now_ms)

    def _retry(self, now_ms: float) -> None:
        self._retries_end_ms = min(self._retries_end_ms, now_ms + RETRY_SURVEYS * self._limits.survey_ms)
        if self._quorum or now_ms >= self._retries_end_ms:
            retries, self._retries, self._retries_end_ms = self._retries, [], NEVER
            for read in retries:
                self._send([read], now_ms)

    def _send(self, reads: list[_Read], now_ms: float) -> None:
        """Send reads in as many batches as their size requires, or give them up if no quorum can take them."""
        longest = max([len(read.payload) for read in reads])
        if not self._quorum:
            self._give_up(reads)
            return
        count = BATCH_BYTES_MAX // max(longest, READ_BYTES_MAX)
        for first in range(0, len(reads), count):
            self._launch(reads[first : first + count], now_ms)

    def holds_writes(self, now_ms: float) -> bool:
        """Return whether operations should wait before they are ordered, so that later reads can pass them (F7)."""
        if self._preceding is None:
            self._preceding = [read for batch in self._batches.values() for read in batch.reads]
        preceding = self._preceding
        can_pass = bool(self._prefixes) and now_ms >= self._resume_ms
        while preceding and not (can_pass and preceding[-1].is_open and not preceding[-1].is_detached):
            preceding.pop()
        return bool(preceding)

    def on_no_writes(self) -> None:
        """Note that no operation waits, so that the next one begins a new hold."""
        self._preceding = None

    def _is_batch_due(self, now_ms: float) -> bool:
        """Most of the cost is per batch, so wait until the next is about as large as all those under way together."""
        wanted = min(self._count - self._detached_count - len(self._unsent) - PROMPT_READS + 1, BATCH_READS_MAX)
        return len(self._unsent) >= wanted or now_ms >= self._unsent[0].submitted_ms + GATHER_MS

    def _launch(self, reads: list[_Read], now_ms: float) -> None:
        servers = self._quorum
        replier = self._quorum[0]
        random = self._random()
        if now_ms >= self._survey_ms:
            self._survey_ms = now_ms + self._limits.survey_ms
            servers = [server for server, prefixes in self._offers.items() if prefixes == self._prefixes]
        due_ms = now_ms + self._limits.read_ms
        if reads[0].retry_count:  # It must end within the deadline, which is at least twice `read_ms`.
            due_ms = min(due_ms, reads[0].submitted_ms + 2 * self._limits.read_ms)
        owed = dict.fromkeys(servers, len(reads))
        is_survey = len(servers) > len(self._quorum)
        self._batches[random] = _Batch(reads, replier, owed, is_survey, now_ms, due_ms)
        payloads = tuple([read.payload for read in reads])
        message = Reads(random, self._owner.membership.epoch, self._wall_us(), replier, payloads)
        for server in servers:
            self._owner.post(server, message)

    def _choose_quorum(self) -> None:
        """Set `_quorum` to the fastest servers that make the same offer and form a quorum."""
        self._prefixes, self._quorum = (), []
        groups: dict[tuple[bytes, ...], list[int]] = {}
        for server, prefixes in self._offers.items():
            groups.setdefault(prefixes, []).append(server)
            if self._owner.membership.is_quorum(groups[prefixes]):
                self._prefixes, self._quorum = prefixes, groups[prefixes]
                return

    # -- counting --------------------------------------------------------------------------------------------------

    def receive(
        self, server: int, message: ReadOffer | ReadResults | ReadContinues | ReadsRefused, now_ms: float
    ) -> None:
        """Handle a message of a server that has proved its key."""
        if isinstance(message, ReadOffer):
            self._on_offer(server, message, now_ms)
        elif (batch := self._batches.get(message.random)) is None or not batch.owed.get(server):
            return
        elif isinstance(message, ReadResults):
            self._on_results(server, batch, message, now_ms)
        elif isinstance(message, ReadContinues):
            self._on_detached(server, batch, message.index)
        else:
            if server in self._offers:  # A correct server may withdraw its offer while a batch is on its way.
                self._rest(server, now_ms)
            self._do_without(server, message.random)

    def _on_offer(self, server: int, offer: ReadOffer, now_ms: float) -> None:
        is_rested = now_ms >= self._rests.get(server, (now_ms, 0))[0]
        if offer.prefixes and offer.epoch == self._owner.membership.epoch and is_rested:
            self._offers[server] = offer.prefixes
        else:
            self._offers.pop(server, None)
        self._choose_quorum()

    def _on_detached(self, server: int, batch: _Batch, index: int) -> None:
        if index >= len(batch.reads):
            return
        read = batch.reads[index]
        read.detachers |= 1 << server
        read.is_detached = read.detachers.bit_count() >= self._owner.membership.weak_count
        if read.is_detached and not batch.has_detached:
            batch.has_detached = True
            self._detached_count += len(batch.reads)

    def _on_results(self, server: int, batch: _Batch, message: ReadResults, now_ms: float) -> None:
        reads = batch.reads
        is_replier = server == batch.replier
        asked_count = len(batch.owed)
        position = (message.sequence, message.time_us)
        if batch.positions.setdefault(server, position) != position:
            return  # The server has received the batch twice. Its votes count for one position only (F5).
        for index, value in message.results:
            if index >= len(reads) or server in reads[index].votes:
                continue
            read = reads[index]
            batch.owed[server] -= 1
            if message.sequence > read.position:
                read.position = message.sequence
            read.votes[server] = vote_of(value) if is_replier or len(value or b"") > VOTE_BYTES_MAX else value
            if value is not None and read.payload.startswith(UNVOTED_PREFIX):
                read.votes[server] = b""  # The caller has asked for one domain's reply (T14).
            if is_replier and value and read.is_open:
                self._keep_reply(read, value)
            if len(read.votes) == asked_count:
                self._conclude(batch, read, now_ms)
            elif batch.is_survey and self._is_agreed(batch, read):
                self._end(read, read.reply)
        if not batch.owed[server]:
            self._on_finished(server, message.random, now_ms)

    def _keep_reply(self, read: _Read, reply: bytes) -> None:
        read.reply = reply
        self._reply_bytes += len(reply)
        if self._reply_bytes > self._limits.unverified_bytes_max:
            self._end(read, None)

    def _is_agreed(self, batch: _Batch, read: _Read) -> bool:
        vote = read.votes.get(batch.replier)
        voters = [server for server, cast in read.votes.items() if cast == vote]
        return vote is not None and self._owner.membership.is_quorum(voters)

    def _conclude(self, batch: _Batch, read: _Read, now_ms: float) -> None:
        """End a read on which all servers that were asked have voted. They are at least a quorum."""
        votes = set(read.votes.values())
        if len(votes) == 1 and None not in votes:
            self._end(read, read.reply)
            return
        ((vote, count),) = Counter(read.votes.values()).most_common(1)
        has_majority = count > max(self._owner.membership.f, len(read.votes) // 2)
        # Another attempt can help if it avoids a liar, or if a write has come between the servers' positions.
        may_retry = vote is not None and (has_majority or len(set(batch.positions.values())) > 1)
        if has_majority and self._judge(batch, read, vote, now_ms):
            may_retry = bool(self._quorum)  # In `rebft`, the next quorum would have the liar again.
        self._end(read, read.reply if self._is_agreed(batch, read) else None, may_retry=may_retry)
        if vote is None or not has_majority:
            self._credit -= WASTE_COST
            if self._credit < 0:
                self._credit, self._resume_ms = CREDIT_MAX, now_ms + WASTE_SURVEYS * self._limits.survey_ms

    def _judge(self, batch: _Batch, read: _Read, majority: bytes | None, now_ms: float) -> bool:
        """Rank the servers that differ from the majority last, and return whether one of them has lied.

        A server has lied if more than `f` of the majority have read at its position, so that no write explains the
        difference (F5).
        """
        has_liar = False
        positions = [batch.positions[server] for server, vote in read.votes.items() if vote == majority]
        for server, vote in read.votes.items():
            if vote == majority:
                continue
            batch.dissenters.add(server)
            is_comparable = positions.count(batch.positions[server]) > self._owner.membership.f
            is_liar = is_comparable and vote is not None and majority is not None
            has_liar |= is_liar
            if is_liar and server in self._offers:
                self._owner.note("outvoted", server, "its reply to a read differs from that of f + 1 servers")
                self._owner.post(server, ReadOutvoted())
                self._rest(server, now_ms)
        return has_liar

    def _on_finished(self, server: int, key: bytes, now_ms: float) -> None:
        batch = self._batches[key]
        batch.finished.append(server)
        if not any(batch.owed.values()):
            self._close(key)
        elif len(batch.finished) == self._owner.membership.weak_count:  # One of them is correct.
            lag_ms = (now_ms - batch.sent_ms) * (DETACHED_LAG_FACTOR if batch.has_detached else 1)
            batch.due_ms = min(batch.due_ms, now_ms + max(self._limits.stall_ms, lag_ms))

    # -- servers that fail -----------------------------------------------------------------------------------------

    def on_timer(self, now_ms: float) -> None:
        """Give up on the servers that are late. Earlier batches keep their own time, since they may be the cause."""
        overdue = [batch for batch in self._batches.values() if batch.due_ms <= now_ms]
        for read in [read for batch in overdue for read in batch.reads]:
            if now_ms >= read.submitted_ms + self._limits.read_ms:
                read.retry_count = RETRIES_MAX
        for server in sorted({server for batch in overdue for server, count in batch.owed.items() if count}):
            self._rest(server, now_ms)
            self.on_lost(server, min(batch.sent_ms for batch in overdue))

    def on_lost(self, server: int, since_ms: float = -NEVER) -> None:
        """Expect nothing more of a server for the batches from `since_ms` on. Ask it again after a new offer."""
        self._offers.pop(server, None)
        self._choose_quorum()
        for key in [
            key for key, batch in self._batches.items() if batch.owed.get(server) and batch.sent_ms >= since_ms
        ]:
            self._do_without(server, key)

    def on_epoch(self) -> None:
        """Have the open reads ordered. Votes of one epoch must not be counted with the weights of another."""
        self._offers.clear()
        self._choose_quorum()
        for key in list(self._batches):
            self._close(key)

    def _rest(self, server: int, now_ms: float) -> None:
        """Drop a server's offer, and ignore its new ones for a while. See `REST_SURVEYS_MAX`."""
        end_ms, rest_ms = self._rests.get(server, (now_ms, 0))
        if now_ms >= end_ms:
            self._offers.pop(server, None)
            longest_ms = REST_SURVEYS_MAX * self._limits.survey_ms
            rest_ms = max(self._limits.survey_ms, min(2 * rest_ms, longest_ms) if now_ms < end_ms + longest_ms else 0)
            self._rests[server] = (now_ms + rest_ms, rest_ms)
            self._choose_quorum()

    def _do_without(self, server: int, key: bytes) -> None:
        """Expect no more results from a server for one batch. Close the batch if the others cannot complete it."""
        batch = self._batches[key]
        batch.owed[server] = 0
        owing = [other for other, count in batch.owed.items() if count]
        if not owing or server == batch.replier or not self._owner.membership.is_quorum([*owing, *batch.finished]):
            self._close(key)

    # -- ending ----------------------------------------------------------------------------------------------------

    def _close(self, key: bytes) -> None:
        """End a batch and give up its open reads. Rank the servers by their speed in a survey, and dissenters last."""
        batch = self._batches.pop(key)
        self._detached_count -= len(batch.reads) * batch.has_detached
        self._give_up(batch.reads)
        if batch.is_survey or batch.dissenters:
            ranked = [*(batch.finished if batch.is_survey else ()), *self._offers]
            ranked.sort(key=batch.dissenters.__contains__)
            self._offers = {server: self._offers[server] for server in ranked if server in self._offers}
            self._choose_quorum()

    def _give_up(self, reads: list[_Read]) -> None:
        self._count -= len(reads)
        for read in reads:
            if read.is_open:
                self._end(read, None, may_retry=True)

    def _end(self, read: _Read, reply: bytes | None, *, may_retry: bool = False) -> None:
        """End a read with its reply. Without one, try it again if that is allowed, or else have it ordered."""
        if not read.is_open:
            return
        self._reply_bytes -= len(read.reply)
        read.is_open, read.reply = False, b""
        if reply is None and may_retry and read.is_detached and read.retry_count < RETRIES_MAX:
            self._count += 1  # If it were ordered, all writes would wait for it (F6).
            self._retries.append(
                _Read(read.token, read.payload, read.submitted_ms, {}, retry_count=read.retry_count + 1)
            )
            return
        if reply is None:
            self.ordered_count += 1
        else:
            self.answered_count += 1
            self._credit = min(self._credit + 1, CREDIT_MAX)
        self._owner.end_read(read.token, read.payload, read.submitted_ms, reply, read.position)
