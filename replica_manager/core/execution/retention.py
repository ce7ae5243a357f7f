"""How far this server is, and what may therefore be dropped here and everywhere.

Source: design "What may be dropped, and catching up" (`L12` of its list of traps).
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from replica_manager.core.cell.effects import ProgressMade
from replica_manager.core.cell.entries import DIGEST_INTERVAL, Progress
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import REPAIR
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

DIGESTS_KEPT = 64
"""Digests of the cell state that reports of slower servers are compared with."""
FOLLOWER_LAG_MAX = 5_000
"""Numbers by which a peer may lag for the others to keep what it misses, beyond `stable_all`."""
OVERRUN_FACTOR = 2
"""At its bound the buffer makes intake refuse requests, here; other servers' intakes go on until theirs are full.
At this multiple the domain that holds everything up is given up: one faulty sleeper must not fill the memory."""


class Held(NamedTuple):
    """What waits for a domain of this server."""

    entries: int
    bytes: int
    kind: str
    """`updates`, or `requests` where every domain executes everything."""

    def exceeds(self, entries_max: int, bytes_max: int) -> bool:
        """Whether it is far more than the bounds."""
        return self.entries > OVERRUN_FACTOR * entries_max or self.bytes > OVERRUN_FACTOR * bytes_max


class Retention:
    """Reports progress, compares it, and drops what nobody needs."""

    def __init__(
        self, cell: CellState, requests: RequestLog, buffer: UpdateBuffer, feeds: Mapping[DomainId, Feed]
    ) -> None:
        """Keep watch over these; nothing is reported yet."""
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._feeds = feeds
        self.followers_stable: Callable[[], Mapping[int, int]] = dict
        """The stable prefixes that peers have told of, live ones and learners, by server; its owner sets it."""
        self.is_whole_log_needed: Callable[[], bool] = lambda: False
        """Whether domains may come back that nothing is known of yet; its owner sets it."""
        self.kept_bytes_max = 1 << 62
        """What may be kept for a server that is in no quorum; its owner sets it."""
        self._digests: dict[int, bytes] = {}
        self._last_request = 0
        self._reported: tuple[int, int, int] = (0, 0, 0)
        self._requests_held = Held(0, 0, "requests")

    def _present(self) -> list[Feed]:
        return [feed for feed in self._feeds.values() if feed.holds_the_log]

    def on_delivered(self, sequence: int, *, is_request: bool) -> None:
        """An entry was applied."""
        if is_request:
            self._last_request = sequence
        if sequence % DIGEST_INTERVAL == 0:
            self._digests[sequence] = self._cell.chain
            self._digests.pop(sequence - DIGESTS_KEPT * DIGEST_INTERVAL, None)

    @property
    def durable(self) -> int:
        """Up to where every domain of this server has on its disk what it was handed, or would be."""
        return min((feed.durable_through(self._buffer) for feed in self._present()), default=self._buffer.prefix)

    @property
    def stable_request(self) -> int:
        """How far this server is, in requests: what is reported soon after it has changed."""
        return min(self._buffer.prefix, self._last_request)

    def report(self) -> Progress | None:
        """Return what to tell the cell; None: nothing worth an entry."""
        if not self._cell.mode.has_passive_replicas:
            self._requests_held = self._count_requests()
        prefix, durable = self._buffer.prefix, self.durable
        position = max(self._digests, default=0)
        # A report is an entry itself and extends the prefix: count requests only, or an idle cell would never rest.
        # But refused requests make the log longer too, and the cell may wait for this very report to cut it.
        awaited = max(self._last_request, self._buffer.wanted_on_disk)
        useful = (self.stable_request, min(durable, prefix, awaited), position)
        if useful == self._reported:
            return None
        self._reported = useful
        return Progress(self._cell.sequence, prefix, min(durable, prefix), position, self._digests.get(position, b""))

    def on_progress(self, progress: ProgressMade) -> None:
        """A server's report was delivered: its cell state must be ours, and old numbers may go.

        A difference is a broken invariant and ends the process, before a domain is told anything that the others' are
        not: a crash is inside the fault model, a wrong vote is not.
        """
        own = self._digests.get(progress.digest_position)
        assert own is None or own == progress.digest, (
            f"cell state at {progress.digest_position} differs between this server and server {progress.server}"
        )
        self.drop()

    def drop(self) -> None:
        """Forget values that every live server has; numbers and updates also when every domain here was handed them.

        With no domain here nobody would ever be handed them, unless the cell restarts and they come back from their
        disks.
        """
        if self.is_whole_log_needed():
            return
        stable_all = min(self._cell.stable_all, self._buffer.prefix, *self._held_for_followers())
        needed_from = self._needed_from()
        replayed = [feed.executes_from for feed in self._present() if feed.executes_from is not None]
        self._requests.forget_values_through(min([stable_all, *(first - 1 for first in replayed)]))
        self._requests.drop_through(min(stable_all, needed_from - 1))
        self._buffer.drop_below(needed_from)

    def _held_for_followers(self) -> list[int]:
        """Who is near gets the values it misses, also one that joined while `stable_all` was ahead of it.

        A learner that is far begins with a state: from its point on it needs the values, and may read of the point, and
        say how far it is, long after the others have everything stable.  A live server reports, and so is in
        `stable_all` itself.
        """
        if self._requests.kept_bytes > self.kept_bytes_max:
            return []
        limit = self._cell.sequence - FOLLOWER_LAG_MAX
        stable = dict(self.followers_stable())
        point = self._cell.state_point
        # What a server left behind that has vanished waits for nothing.
        present = stable.keys() | ({point.host} if point is not None and point.kind == REPAIR else set())
        for server in present:
            points = [one.since for one in self._cell.domains_of(server) if one.role is Role.STARTING]
            if points and not self._cell.is_live(server):
                stable[server] = max(stable.get(server, 0), min(points) - 1)
        return [position for position in stable.values() if position >= limit]

    def _needed_from(self) -> int:
        buffer = self._buffer
        return min((feed.needed_from(buffer) for feed in self._present()), default=buffer.prefix + 1)

    @property
    def held(self) -> Held:
        """What the slowest domain of this server has everybody keep; of requests as of the last report."""
        if self._cell.mode.has_passive_replicas:
            return Held(self._buffer.entry_count, self._buffer.byte_count, "updates")
        return self._requests_held

    def _count_requests(self) -> Held:
        waiting = list(self._requests.records(self._needed_from()))
        values = sum(len(reply) + len(update) for one in waiting for reply, update in one.values.values())
        return Held(len(waiting), values + sum(one.payload_bytes for one in waiting), "requests")

    def lagging_replica(self, entries_max: int, bytes_max: int) -> DomainId | None:
        """Return the domain for which far more is kept than the bounds allow, if there is one."""
        if not self.held.exceeds(entries_max, bytes_max):
            return None
        self.drop()  # what was confirmed since the last report may suffice
        if not self.held.exceeds(entries_max, bytes_max):
            return None
        slowest = min(self._present(), key=lambda feed: feed.needed_from(self._buffer), default=None)
        return None if slowest is None else slowest.domain

    # Alias for release 0.1.0.
    laggard = lagging_replica
