"""Has a local domain execute unordered reads at their position, and turns its answers into votes.

A read's *origin* is the server that holds the client's connection. A *detached* read is a slow one that the domain runs
beside later requests (R6). Instead of a digest, a vote may be one of the marks in `protocol.peer_messages`, such as
`REFUSED`.
"""

from bisect import insort
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256

from exec_wrapper.protocol.wire import DETACHED_READS_MAX, ReadDone
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import Feed, PlacedReads
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.image_rule import diverse_readers
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.peer_messages import CONFIRMED, CRASHED, DECLINED, REFUSED, Reads, ReadVotes
from replica_manager.protocol.reasons import UNREQUESTED
from replica_manager.protocol.roles import Role

WAITING_READS_MAX = 4096
"""Reads that may wait for their position, and as many for a slow domain. Further ones are refused."""
WAITING_BYTES_MAX = 32 * 1024 * 1024
"""The same limit on their size."""
DETACHED = b"t"
"""Passed to `OnOwnVote` instead of a vote, when the local domain has detached the read. No peer is sent this."""
CRASH_HOLD, CRASH_PAUSE_MS = "crash", 10_000
"""After a crash with a detached read, all requests are ordered for this long, so that the next has a known cause."""

OnOwnVote = Callable[[Reads, DomainId, int, bytes, bytes], None]
"""Receives a local vote on this server's own read: the batch, the domain, the index, the vote and the reply."""


class ReadExecution:
    """This server's part in the reads of every origin."""

    def __init__(
        self,
        server: int,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        holds: Iterable[str],
        *,
        is_serving: Callable[[], bool],
        is_from_the_future: Callable[[int], bool],
        on_own_vote: OnOwnVote,
    ) -> None:
        """`CoreHooks` explains `is_from_the_future`."""
        self._server, self._cell, self._feeds = server, cell, feeds
        self._is_serving, self._is_from_the_future, self._on_own_vote = is_serving, is_from_the_future, on_own_vote
        self.holds = set(holds)
        """Names of the activities that need every request in the log, such as a recording."""
        self._resume_ms = 0
        self.early: list[Reads] = []
        """Batches whose position has not been delivered here yet, ascending."""
        self.votes: dict[tuple[bytes, int], tuple[int, ReadVotes]] = {}
        """The votes to send and their origin, by the key and the position of the batch."""

    def is_allowed(self) -> bool:
        """Whether this server may confirm a position: its log is current, and no server has left (R1)."""
        cell = self._cell
        is_whole = cell.f_prime == cell.f and cell.restarting is None
        # A new image is proved by its votes on ordered requests.
        return is_whole and self._is_serving() and not self.holds and cell.roll_outs.current is None

    def reader(self) -> Feed | None:
        """Return the most advanced active domain that executes reads, if there is one."""
        best = None
        for feed in self._feeds.values():
            is_able = feed.role is Role.ACTIVE and feed.is_linked and feed.read_prefixes and not feed.is_held_up
            if is_able and not feed.is_stopped and (best is None or self._rank(feed) > self._rank(best)):
                best = feed
        return best

    def _rank(self, feed: Feed) -> tuple[int, bool]:
        return feed.confirmed, self._cell.table.records.is_mixed and feed.domain in diverse_readers(self._cell)

    def executing(self) -> set[bytes]:
        """Return the keys of the batches that a local domain is executing, or receives when it has answered."""
        busy = [feed for feed in self._feeds.values() if feed.reading or feed.executing or feed.applying_up_to]
        sent = {reads.key for feed in busy for reads, _ in feed.reading.values()}
        sent |= {reads.key for feed in self._feeds.values() for reads, _ in feed.detached.values()}
        return sent | {placed.reads.key for feed in busy for placed in feed.reads}

    def take(self, reads: Reads) -> None:
        """Accept a batch, unless this server may have answered a later request (R1)."""
        early, delivered = self.early, self._cell.sequence
        if reads.position < delivered or (early and _is_full(early)) or not self.is_allowed():
            self.refuse(reads)
        elif reads.origin != self._server and self._is_from_the_future(reads.now_us):
            self.refuse(reads)  # the leader lowers the timestamp when the requests are ordered (M9)
        elif reads.position > delivered:
            insort(early, reads, key=lambda one: one.position)
        else:
            self._place(reads)

    def on_delivered(self) -> None:
        """Hand the batches whose position has been reached to a domain."""
        while self.early and self.early[0].position <= self._cell.sequence:
            self._place(self.early.pop(0))

    def _place(self, reads: Reads) -> None:
        cell, feed = self._cell, self.reader()
        if feed is None or reads.position != cell.sequence or (feed.reads and _is_full(one[2] for one in feed.reads)):
            self.refuse(reads)
            return
        timestamp_us = max(reads.now_us + cell.clock_offset_us, cell.last_timestamp_us + 1)
        feed.reads.append(PlacedReads(reads.position, timestamp_us, reads))
        if not cell.mode.is_voting and reads.origin != self._server:
            self._vote_all(reads, feed.domain, CONFIRMED)

    def on_done(self, feed: Feed, done: ReadDone) -> None:
        """Vote with a domain's answer.

        Raises:
            FeedMisuse: the domain has no such read.
        """
        token, is_answered, reply = done
        if token in feed.reading:
            reads, index = feed.reading.pop(token)
            feed.reading_bytes -= len(reads.payloads[index])
        elif token in feed.detached:
            reads, index = feed.detached.pop(token)
        else:
            raise FeedMisuse(UNREQUESTED.format(kind="ReadDone"))
        is_voting = self._cell.mode.is_voting
        if not is_answered or len(reply) > LARGE_BYTES:
            vote = DECLINED
        else:
            vote = sha256(reply).digest() if is_voting else CONFIRMED
        if reads.origin == self._server:
            self._on_own_vote(reads, feed.domain, index, vote, reply)
        elif is_voting:
            self._vote(reads, feed.domain, index, vote)

    def on_detached(self, feed: Feed, token: int) -> None:
        """Let later frames pass a read (R6).

        Raises:
            FeedMisuse: the domain has no such read in a lane, or has too many detached ones.
        """
        if token not in feed.reading or len(feed.detached) >= DETACHED_READS_MAX:
            raise FeedMisuse(UNREQUESTED.format(kind="ReadDetached"))
        if not self._cell.mode.has_passive_replicas:
            return  # After a crash beside the read, a baseline has no further domain that could show the cause.
        reads, index = feed.detached[token] = feed.reading.pop(token)
        feed.reading_bytes -= len(reads.payloads[index])
        if reads.origin == self._server:
            self._on_own_vote(reads, feed.domain, index, DETACHED, b"")

    def pause_after_crash(self, now_ms: int) -> None:
        """Refuse all reads for a while. Every read needs this server, so no domain of the cell detaches one (R6)."""
        self.holds.add(CRASH_HOLD)
        self._resume_ms = now_ms + CRASH_PAUSE_MS

    def on_timer(self, now_ms: int) -> None:
        """End the pause after a crash when that is due."""
        if now_ms >= self._resume_ms:
            self.holds.discard(CRASH_HOLD)

    def withdraw(self, feed: Feed, *, has_crashed: bool = False, culprit: int = 0) -> None:
        """Refuse the reads that wait for a domain that is no longer active, and report those that it lost.

        `culprit` is a request at or before which the crash is known to have happened, or 0. Later reads never began.
        """
        while feed.reads:
            self.refuse(feed.reads.popleft().reads)
        if not feed.is_linked:
            for reads, index in [*feed.reading.values(), *feed.detached.values()]:
                may_be_cause = has_crashed and not 0 < culprit <= reads.position
                self._vote(reads, feed.domain, index, CRASHED if may_be_cause else REFUSED)
            feed.reading.clear()
            feed.detached.clear()
            feed.reading_bytes = 0
        for reads, index in feed.detached.values():  # Its vote would not count, and may be minutes away.
            self._vote(reads, feed.domain, index, REFUSED)

    def refuse(self, reads: Reads) -> None:
        """Tell the origin to order these requests."""
        self._vote_all(reads, DomainId(""), REFUSED)

    def _vote_all(self, reads: Reads, domain: DomainId, vote: bytes) -> None:
        for index in range(len(reads.payloads)):
            self._vote(reads, domain, index, vote)

    def _vote(self, reads: Reads, domain: DomainId, index: int, vote: bytes) -> None:
        if reads.origin == self._server:
            self._on_own_vote(reads, domain, index, vote, b"")
            return
        found = self.votes.get((reads.key, reads.position))
        if found is None:
            message = ReadVotes(reads.key, reads.position, domain, [], [])
            found = self.votes[reads.key, reads.position] = (reads.origin, message)
        if found[1].domain != domain:
            vote = REFUSED  # a duplicate of the batch went to another domain
        found[1].indexes.append(index)
        found[1].votes.append(vote)

    def flush(self, output: CoreOutput) -> None:
        """Send the votes since the last call, in one message per batch."""
        output.sends += self.votes.values()
        self.votes.clear()


def _is_full(batches: Iterable[Reads]) -> bool:
    sizes = [len(payload) for reads in batches for payload in reads.payloads]
    return len(sizes) >= WAITING_READS_MAX or sum(sizes) >= WAITING_BYTES_MAX
