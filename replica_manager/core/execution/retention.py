"""Reports this server's progress, and drops the data that no server or local domain needs any more.

A *value* is the reply and update of a request. `stable_all` is the position up to which every live server has reported
all requests as stable. A *follower* is a live peer or a learner.

Source: docs/internals/rules.md, L12: keep what a lagging server needs.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from replica_manager.core.cell.effects import ProgressMade
from replica_manager.core.cell.entries import DIGEST_INTERVAL, Progress
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import REPAIR
from replica_manager.core.execution.evidence import Evidence
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.execution.update_buffer import SpoolSettings, UpdateBuffer
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

DIGESTS_KEPT = 64
"""How many past digests of the cell state are kept, to compare them with the reports of slower servers."""
FOLLOWER_LAG_MAX = 5_000
"""Values are retained for a peer below `stable_all` only while it lags by at most this many sequence numbers."""
RECORDS_KEPT = 5_000
"""Records of stable requests that are kept for domains that need only their updates. A fresh domain that loads a
large snapshot may lag by millions, and each record takes several hundred bytes.
"""
OVERRUN_FACTOR = 2
"""At this multiple of the buffer limits, the slowest local domain is retired.

At the limits themselves this server refuses requests, but other servers keep accepting them. Without this second limit,
one faulty passive replica could exhaust the memory.
"""


class Held(NamedTuple):
    """The amount of data that is buffered in memory for this server's domains."""

    entries: int
    bytes: int
    kind: str
    """`updates`, or `requests` in a mode where every domain executes every request."""

    def exceeds(self, entries_max: int, bytes_max: int) -> bool:
        """Whether it exceeds `OVERRUN_FACTOR` times either limit."""
        return self.entries > OVERRUN_FACTOR * entries_max or self.bytes > OVERRUN_FACTOR * bytes_max


class Retention:
    """Produces progress reports, checks those of other servers, and trims the request log and the update buffer."""

    def __init__(
        self,
        cell: CellState,
        requests: RequestLog,
        buffer: UpdateBuffer,
        feeds: Mapping[DomainId, Feed],
        evidence: Evidence,
        *,
        kept_bytes_max: int,
        records_kept: int,
        followers_stable: Callable[[], Mapping[int, int]],
        is_whole_log_needed: Callable[[], bool],
        before_drop: Callable[[], None],
    ) -> None:
        """Start without a report.

        Args:
            evidence: keeps the requests that a local domain is still executing when their values are dropped.
            kept_bytes_max: above this many retained bytes, nothing more is kept for a server outside `stable_all`.
            records_kept: see `RECORDS_KEPT`.
            followers_stable: returns the stable prefix that each live peer and learner has reported.
            is_whole_log_needed: returns whether domains with unknown cursors may still come back from their disks.
            before_drop: called before any update leaves the memory of the update buffer.
        """
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._feeds = feeds
        self._evidence = evidence
        self._kept_bytes_max, self._records_kept = kept_bytes_max, records_kept
        self._followers_stable, self._is_whole_log_needed = followers_stable, is_whole_log_needed
        self._before_drop = before_drop
        self._is_spool_blocked = False
        self._digests: dict[int, bytes] = {}
        self._last_request = 0
        self._reported: tuple[int, int, int] = (0, 0, 0)
        self._requests_held = Held(0, 0, "requests")

    def _present(self) -> list[Feed]:
        return [feed for feed in self._feeds.values() if feed.holds_the_log]

    def on_delivered(self, sequence: int, *, is_request: bool) -> None:
        """Note the last request, and remember the state digest at every multiple of `DIGEST_INTERVAL`."""
        if is_request:
            self._last_request = sequence
        if sequence % DIGEST_INTERVAL == 0:
            self._digests[sequence] = self._cell.chain
            self._digests.pop(sequence - DIGESTS_KEPT * DIGEST_INTERVAL, None)

    @property
    def durable(self) -> int:
        """The sequence number up to which every local domain has all effects on its disk."""
        return min((feed.durable_through(self._buffer) for feed in self._present()), default=self._buffer.prefix)

    @property
    def stable_request(self) -> int:
        """The stable prefix, capped at the last request. A change of this value soon causes a progress report."""
        return min(self._buffer.prefix, self._last_request)

    def report(self) -> Progress | None:
        """Return the next progress report; None if nothing has changed that justifies an entry."""
        if not self._cell.mode.has_passive_replicas:
            self._requests_held = self._count_requests()
        prefix, durable = self._buffer.prefix, self.durable
        position = max(self._digests, default=0)
        # A report is itself an entry and extends the prefix, so only requests count as progress. Otherwise an idle cell
        # would report for ever. Refused requests also lengthen the log, however, and truncating it may depend on this
        # report, so progress up to `wanted_on_disk` counts too.
        awaited = max(self._last_request, self._buffer.wanted_on_disk)
        useful = (self.stable_request, min(durable, prefix, awaited), position)
        if useful == self._reported:
            return None
        self._reported = useful
        return Progress(self._cell.sequence, prefix, min(durable, prefix), position, self._digests.get(position, b""))

    def on_joined(self, server: int) -> None:
        """Repeat the last report if the cell has ignored it, as it does until `server`, the local one, is a member.

        No request may come to cause another report: the peers refuse requests while they keep too many for this server.
        """
        if self._cell.members[server].stable < self._reported[0]:
            self._reported = (0, 0, 0)

    def on_progress(self, progress: ProgressMade) -> None:
        """Check a server's digest of the cell state against the local one, then drop what is no longer needed.

        A mismatch is a broken invariant. The process exits before its domains receive different input than those of
        other servers: the fault model covers a crashed server, but not a wrong one.
        """
        own = self._digests.get(progress.digest_position)
        assert own is None or own == progress.digest, (
            f"S6: the cell state at {progress.digest_position} differs between this server and server {progress.server}"
        )
        self.drop()

    def drop(self) -> None:
        """Drop the values that every live server has, and the records and updates that every local domain has passed.

        A server without domains keeps no updates, unless the cell is restarting and its domains may come back from
        their disks.
        """
        if self._is_whole_log_needed():
            return
        stable_all = min(self._cell.stable_all, self._buffer.prefix, *self._held_for_followers())
        needed_from = self._needed_from()
        replayed = [feed.executes_from for feed in self._present() if feed.executes_from is not None]
        overdue = [sequence for feed in self._feeds.values() for sequence in feed.executing if sequence <= stable_all]
        self._evidence.hold(filter(None, map(self._requests.get, overdue)))
        self._evidence.trim()
        self._requests.forget_values_through(min([stable_all, *(first - 1 for first in replayed)]))
        self._requests.drop_through(min(stable_all, needed_from - 1))
        if self._requests.first <= stable_all - self._records_kept:
            executing = [feed.confirmed for feed in self._present() if _needs_records(feed)]
            self._requests.drop_through(min([stable_all - self._records_kept, *executing]))
        assert self._requests.first <= self._buffer.prefix + 1, "L12: a request is kept until it is stable"
        self._before_drop()
        self._buffer.drop_below(needed_from)

    def maybe_spool(self, settings: SpoolSettings, emit: Callable[..., None]) -> None:
        """Move updates to disk if too many wait in memory. `emit` an event when that begins or is not possible.

        Only a snapshot transfer or the boot of a stopped replica starts this. A replica that lags otherwise is of no
        use in a fault, and is retired at the lower limits on memory.
        """
        buffer = self._buffer
        if not buffer.is_filling_up and not buffer.is_above(settings):
            return
        if not buffer.disk_count and not any(map(_is_excused, self._present())):
            buffer.is_filling_up = self._is_spool_blocked = False
            return
        self.drop()  # updates that the domains have confirmed since the last report need no disk space
        was_empty, obstacle = not buffer.disk_count, buffer.spool(settings)
        if was_empty and buffer.disk_count:
            emit("updates_spooled", updates=buffer.entry_count)
        if obstacle and not self._is_spool_blocked:
            emit("limit_reached", limit="buffer_disk", detail=f"waiting updates stay in memory: {obstacle}")
        self._is_spool_blocked = buffer.is_filling_up and (self._is_spool_blocked or bool(obstacle))

    def _held_for_followers(self) -> list[int]:
        """Return the positions above which values must be retained for peers that `stable_all` does not cover.

        A live server reports its progress, so `stable_all` normally covers it. A peer that is close behind also
        receives the values that it lacks, even if it joined when `stable_all` was ahead of it. A learner that is far
        behind starts from a snapshot and needs the values from that position on. It may learn of the position, and
        report its progress, long after the other servers have everything stable.
        """
        if self._requests.kept_bytes > self._kept_bytes_max:
            return []
        limit = self._cell.sequence - FOLLOWER_LAG_MAX
        stable = dict(self._followers_stable())
        point = self._cell.state_point
        # Nothing is retained for starting domains that a vanished server has left behind.
        present = stable.keys() | ({point.host} if point is not None and point.kind == REPAIR else set())
        for server in present:
            points = [record.since for record in self._cell.domains_of(server) if record.role is Role.STARTING]
            if points and not self._cell.is_live(server):
                stable[server] = max(stable.get(server, 0), min(points) - 1)
        return [position for position in stable.values() if position >= limit]

    def _needed_from(self) -> int:
        buffer = self._buffer
        return min((feed.needed_from(buffer) for feed in self._present()), default=buffer.prefix + 1)

    @property
    def held(self) -> Held:
        """What is buffered for the slowest local domain. Requests are counted only at each progress report."""
        if self._cell.mode.has_passive_replicas:
            return Held(self._buffer.memory_count, self._buffer.memory_bytes, "updates")
        return self._requests_held

    def _count_requests(self) -> Held:
        waiting = list(self._requests.records(self._needed_from()))
        values = sum(len(reply) + len(update) for one in waiting for reply, update in one.values.values())
        return Held(len(waiting), values + sum(one.payload_bytes for one in waiting), "requests")

    def lagging_replica(self, entries_max: int, bytes_max: int) -> DomainId | None:
        """Return the slowest local domain if the data buffered for it far exceeds the limits; otherwise None."""
        if not self.held.exceeds(entries_max, bytes_max):
            return None
        self.drop()  # what the domains have confirmed since the last report may free enough
        if not self.held.exceeds(entries_max, bytes_max):
            return None
        slowest = min(self._present(), key=lambda feed: feed.needed_from(self._buffer), default=None)
        return None if slowest is None else slowest.domain


def _is_excused(feed: Feed) -> bool:
    """Whether a correct domain may be unable to take updates for a long time."""
    return feed.role is Role.STARTING or feed.state_point > 0 or (feed.is_stopped and feed.power is not Power.SUSPENDED)


def _needs_records(feed: Feed) -> bool:
    """Whether a domain will execute a request that is already stable, or has an answer that must still be checked."""
    is_unchecked = feed.executing or (isinstance(feed, TentativeFeed) and feed.tentative)
    return bool(is_unchecked) or feed.executes_from is not None
