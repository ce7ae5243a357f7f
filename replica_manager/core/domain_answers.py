"""Exchanges frames with the local domains, and turns their answers into votes, progress and snapshot digests.

A domain sends a snapshot in parts, and needs one *credit* from a `NextPart` frame for each.

Source: docs/internals/formats/wrapper-protocol.md.
"""

from collections.abc import Callable, Mapping, Sequence

from exec_wrapper.protocol.wire import (
    READS_TOKEN,
    Applied,
    CancelState,
    Executed,
    Failed,
    FromWrapper,
    NextPart,
    Pong,
    Readable,
    ReadDetached,
    ReadDone,
    Rewound,
    StatePart,
    StateSet,
    Synced,
    TakeState,
    ToWrapper,
)
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import SCRUB
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import ANSWER_BYTES_FREE, Feed
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.state_rest import StateRest
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.reads.execution import ReadExecution
from replica_manager.core.recovery.repair import Repair
from replica_manager.core.transfer.checkpoint_board import CheckpointBoard
from replica_manager.core.transfer.export import Export
from replica_manager.core.transfer.filling import STATE_CREDIT
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import StateDigests, Votes
from replica_manager.protocol.reasons import SNAPSHOT_TOO_LONG, UNREQUESTED, WRAPPER_ERROR
from replica_manager.protocol.roles import Role
from replica_manager.protocol.state_digest import StateOrderError, StateReader

REPEATED_PARTS = 512
"""Part digests per repeated report. The next report continues where this one ended."""
LANES_MAX = 64
"""A domain that claims more lanes is treated as if it had this many."""


class DomainAnswers:
    """Processes the frames of this server's domains. It treats every frame as untrusted."""

    def __init__(
        self,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        requests: RequestLog,
        voter: Voter,
        board: CheckpointBoard,
        repair: Repair,
        exports: Sequence[Export],
        rest: StateRest,
        on_snapshot_size: Callable[[int], None],
        on_worked: Callable[[int], None],
        reads: ReadExecution | None,
    ) -> None:
        """`on_worked` is called with the time, in milliseconds, that a local domain needed for an answer."""
        self._on_worked = on_worked
        self._reads = reads
        self._cell = cell
        self._repair = repair
        self._exports = exports
        self._on_snapshot_size = on_snapshot_size
        self._rest = rest
        self._feeds = feeds
        self._requests = requests
        self._voter = voter
        self._board = board
        self._votes: dict[DomainId, tuple[list[int], list[bytes]]] = {}
        self._readers: dict[DomainId, StateReader] = {}
        self._late_parts: dict[DomainId, tuple[int, int]] = {}
        """Per domain: the position of its last cancelled snapshot, and how many parts of it may still arrive."""
        self._snapshots: dict[DomainId, StateReader] = {}
        """The most recent snapshot of each local domain. Its digests are repeated until the position is closed."""
        self._reported: dict[DomainId, int] = {}
        """Per domain: how many part digests were reported to the other servers."""
        self._repeated: dict[DomainId, int] = {}
        """Per domain: the part index at which the next repeated report starts."""
        self._state_vote: StateVote | None = None
        """The digests that the domains of all servers have reported for the most recent snapshot position."""
        self._completed_points: list[int] = []
        self._withheld: dict[DomainId, int] = {}
        """Per domain that answers clients during a scrub: the credit that it gets back, one part in each tick."""

    def take(self, domain: DomainId, frames: Sequence[FromWrapper], output: CoreOutput) -> str | None:
        """Process frames from `domain`. Return the reason if it violated the protocol or reported a failure,
        else None.
        """
        feed, now_ms = self._feeds[domain], self._voter.now_ms
        try:
            for frame in frames:
                if type(frame) is ReadDone and self._reads is not None:
                    was_detached = frame.token in feed.detached
                    self._reads.on_done(feed, frame)
                    if was_detached:
                        continue  # its time says nothing about how long a vote may take
                elif not isinstance(frame, Executed):
                    self._take_other(feed, frame, output)
                    continue
                elif isinstance(feed, TentativeFeed):
                    feed.on_answer(frame)  # the settling voter reads the answer from the feed
                else:
                    self._on_executed(feed, frame, output)
                if feed.working_since_ms != now_ms:  # of answers that arrive together, only the first is measured
                    self._on_worked(now_ms - feed.working_since_ms)
                    feed.working_since_ms = now_ms
        except (FeedMisuse, StateOrderError) as misuse:
            return str(misuse)
        return None

    def _take_other(self, feed: Feed, frame: FromWrapper, output: CoreOutput) -> None:
        match frame:
            case Rewound(cursor=cursor):
                feed.on_rewound(cursor)
                output.events.append(NamedEvent("domain_rewound", {"domain": feed.domain, "cursor": cursor}))
            case Applied(up_to=up_to):
                count = feed.on_applied(up_to)
                if feed.role is Role.PASSIVE or count:
                    # A newly activated domain receives the updates that it lacks as one more batch.
                    kind = "refreshed" if feed.role is Role.PASSIVE else "caught_up"
                    output.events.append(NamedEvent(kind, {"domain": feed.domain, "updates": count, "up_to": up_to}))
            case Synced(cursor=cursor):
                feed.on_synced(cursor)
            case StatePart():
                self._on_state_part(feed, frame, output)
            case Failed(text=text):
                raise FeedMisuse(WRAPPER_ERROR.format(text=text))
            case Readable(lanes=lanes, prefixes=prefixes) if feed.owes_readable:
                feed.lanes, feed.read_prefixes, feed.owes_readable = max(1, min(lanes, LANES_MAX)), prefixes, False
            case Pong(token=token) if token == READS_TOKEN and feed.owes_readable:
                feed.owes_readable = False  # the wrapper has no reads
            case ReadDetached(token=token) if self._reads is not None:
                self._reads.on_detached(feed, token)
            case Pong() | StateSet():
                self._repair.on_frame(feed.domain, frame, output)
            case _:
                raise FeedMisuse(UNREQUESTED.format(kind=type(frame).__name__))

    def _on_executed(self, feed: Feed, answer: Executed, output: CoreOutput) -> None:
        """Count a local domain's answer as its vote, keep the value if needed, and queue the vote for the peers."""
        sequence, reply, update = answer
        feed.on_executed(sequence, has_update=bool(update))
        record = self._requests.get(sequence)
        if record is None:
            return  # the request is stable on every server and was dropped, so the vote is not needed
        digest = vote_digest(reply, update)
        if record.stalled_ms is not None and record.stable_digest is None:
            output.events.append(NamedEvent("stalled_voted", {"domain": feed.domain, "sequence": sequence}))
        # The value of a request that a restart has settled is not needed, and no vote would ever release it.
        if digest not in record.values and not record.is_complete and not record.is_settled:
            self._voter.record_value(record, digest, reply, update)
            byte_count = len(reply) + len(update)
            if byte_count > ANSWER_BYTES_FREE and not record.is_complete:
                feed.answers.keep(sequence, byte_count)
        self._voter.record_vote(feed.domain, sequence, digest)
        if record.is_contested:
            self._voter.evidence.add(record, digest, reply, update)
        if not record.is_complete and record.stable_digest is not None:
            self._voter.on_value_missing(record)
        batch = self._votes.get(feed.domain)
        if batch is None:
            batch = self._votes[feed.domain] = ([], [])
        batch[0].append(sequence)
        batch[1].append(digest)

    def _on_state_part(self, feed: Feed, part: StatePart, output: CoreOutput) -> None:
        """Digest a snapshot part, and grant credit for the next. After the last part, report the digests."""
        if self._was_in_flight(feed.domain, part.point):
            return
        reader = self._readers.get(feed.domain)
        if reader is None:
            raise StateOrderError(UNREQUESTED.format(kind="state"))
        reader.take(part)
        feed.state_part_count += 1
        self._refuse_excess(part)
        point = self._cell.state_point
        if point is not None and point.point == part.point and point.is_read:
            output.parts.append((feed.domain, part))
        if not part.is_last:
            if point is not None and point.kind == SCRUB and feed.role is Role.ACTIVE and not feed.is_blocking:
                self._withheld[feed.domain] = self._withheld.get(feed.domain, 0) + 1
            else:
                output.frames.append((feed.domain, NextPart(1)))
            return
        del self._readers[feed.domain]
        feed.on_snapshot_sent(part.point)
        self._on_snapshot_size(reader.byte_count)
        output.events.append(NamedEvent("state_given", {"domain": feed.domain, "point": part.point}))
        self._report_state(feed.domain, reader, output)

    def _was_in_flight(self, domain: DomainId, point: int) -> bool:
        """Whether a part was already in flight when its snapshot was cancelled. The credit limits such parts."""
        cancelled, left = self._late_parts.get(domain, (0, 0))
        if not left or not 1 <= point <= cancelled:
            return False
        self._late_parts[domain] = (cancelled, left - 1)
        return True

    def tell_states(self, output: CoreOutput) -> None:
        """Report the digests of new parts, so that voting starts while a snapshot streams. Also pace a scrub."""
        point = self._cell.state_point
        for domain, reader in list(self._readers.items()):
            if self._withheld.get(domain, 0):
                self._withheld[domain] -= 1
                output.frames.append((domain, NextPart(1)))
            is_wanted = point is not None and point.point == reader.point and point.is_read
            if is_wanted and len(reader.part_digests) > self._reported.get(domain, 0):
                self._report_state(domain, reader, output)

    def _report_state(self, domain: DomainId, reader: StateReader, output: CoreOutput) -> None:
        report = _report_of(domain, reader, self._reported.get(domain, 0))
        self._reported[domain] = len(reader.part_digests)
        output.broadcasts.append(report)
        self.note_state(report)
        if reader.is_complete and self._board.report(domain, report.point, report.content_digest):
            self._completed_points.append(report.point)
        self._repair.on_state_digests(report, output)
        for export in self._exports:
            export.on_state_digests(report, output)

    def note_state(self, report: StateDigests) -> None:
        """Record the part digests that a local or remote domain has produced."""
        point = self._cell.state_point
        if point is None or point.point != report.point:
            return
        if self._state_vote is None or self._state_vote.point.point != point.point:
            self._state_vote = StateVote(point)
        domain, parts = DomainId(report.domain), report.part_digests
        self._state_vote.report(domain, report.first, parts, is_complete=report.is_complete)
        if report.is_complete:
            self._rest.on_snapshot_complete(domain, point.point, self._voter.now_ms)

    def _refuse_excess(self, part: StatePart) -> None:
        """Reject a snapshot that is longer than the agreed one. It is certainly wrong, and it might never end.

        Raises:
            StateOrderError: this part is beyond the end of the agreed snapshot.
        """
        vote = self._state_vote
        if vote is None or vote.point.point != part.point:
            return
        is_counted = self._cell.is_counted
        vote.judge(self._cell.threshold, self._cell.f_prime, is_counted, is_counted, self._cell)
        if vote.is_whole and part.index >= len(vote.agreed):
            raise StateOrderError(SNAPSHOT_TOO_LONG.format(number=part.index, point=part.point))

    def forget(self, domain: DomainId) -> None:
        """Drop the snapshot stream of a destroyed domain."""
        self._readers.pop(domain, None)
        self._late_parts.pop(domain, None)
        self._withheld.pop(domain, None)

    def cancel_state(self, point: int, output: CoreOutput) -> None:
        """Cancel the snapshot at `point` on all local domains."""
        self._rest.end(point)
        for feed in self._feeds.values():
            self.cancel_state_of(feed, point, output)

    def cancel_state_of(self, feed: Feed, point: int, output: CoreOutput) -> None:
        """Cancel one domain's snapshot at `point`, whether it is pending or streaming."""
        if feed.cancel_state(point):
            self._readers.pop(feed.domain, None)
            left = self._late_parts.get(feed.domain, (0, 0))[1]
            self._late_parts[feed.domain] = (point, left + STATE_CREDIT)
            output.frames.append((feed.domain, CancelState(point)))

    def take_completed_points(self) -> list[int]:
        """Return the checkpoints whose last outstanding digest has arrived since the previous call."""
        points, self._completed_points = self._completed_points, []
        return points

    def state_reports(self, point: int) -> list[StateDigests]:
        """Return the local digests for `point`, for a peer that missed them. Forget those of other positions."""
        self._snapshots = {domain: reader for domain, reader in self._snapshots.items() if reader.point == point}
        return [
            _report_of(domain, reader, 0) for domain, reader in self._snapshots.items() if self._reported.get(domain)
        ]

    def repeated_reports(self, point: int) -> list[StateDigests]:
        """Return the next range of local digests for `point`, round robin, because peers may have missed any of them.

        Repeating all digests of a large state every time would soon dominate the traffic between servers.
        """
        repeated = []
        for report in self.state_reports(point):
            domain, count = DomainId(report.domain), len(report.part_digests)
            first = self._repeated.get(domain, 0) % count
            self._repeated[domain] = end = min(first + REPEATED_PARTS, count)
            repeated.append(_report_of(domain, self._snapshots[domain], first, end))
        return repeated

    def pump(self, feed: Feed, buffer: UpdateBuffer, output: CoreOutput) -> None:
        """Add to `output` the frames that can be sent to a domain now."""
        frames: list[ToWrapper] = []
        if not feed.executing and not feed.reading:
            feed.working_since_ms = self._voter.now_ms
        feed.pump(self._requests, buffer, frames)
        for frame in frames:
            output.frames.append((feed.domain, frame))
            if isinstance(frame, TakeState):
                self._readers[feed.domain] = self._snapshots[feed.domain] = StateReader(frame.point)
                for former in self._reported.keys() - self._snapshots.keys() - self._readers.keys():
                    del self._reported[former]
                    self._repeated.pop(former, None)
                self._reported[feed.domain] = self._repeated[feed.domain] = self._withheld[feed.domain] = 0
                output.frames.append((feed.domain, NextPart(STATE_CREDIT)))

    def flush_votes(self, output: CoreOutput) -> None:
        """Broadcast the votes since the last call, in one message per domain."""
        if not self._votes:
            return  # the common case
        if self._cell.mode.is_voting:
            for domain, (sequences, digests) in self._votes.items():
                output.broadcasts.append(Votes(domain, sequences, b"".join(digests)))
        self._votes.clear()


def _report_of(domain: DomainId, reader: StateReader, first: int, end: int | None = None) -> StateDigests:
    digests = reader.part_digests[first:end]
    has_end = reader.is_complete and first + len(digests) == len(reader.part_digests)
    content = reader.content_digest if has_end else b""
    return StateDigests(domain, reader.point, first, digests, has_end, content)
