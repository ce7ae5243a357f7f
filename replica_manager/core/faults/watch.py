"""Timeouts for a server's own domains.

The stall clock detects a missing vote on an open request, on any server. This module covers the delays that no vote
reveals:

- a passive replica that does not apply its updates;
- a donor that does not send its snapshot;
- an extra active domain that is silent while the others suffice;
- a domain that does not sync its state to disk;
- a fresh domain that stops responding before it has a role;
- a request that exceeds the execution limit.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from exec_wrapper.protocol.wire import TEXT_BYTES_MAX
from replica_manager.core.cell.entries import Suspected, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.faults.overload import Overload
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

EXTRA_FACTOR = 4
"""An active domain whose vote is not needed may be late by this multiple of the stall timeout."""
OVERDUE = "exceeded the execution limit"
READ_OVERDUE = f"a read {OVERDUE}"
_NO_VOTE = "no vote on {} in time, although the other domains have agreed"
_NO_SYNC = "it did not sync its state to disk in time"
_NO_SNAPSHOT = "it did not send its snapshot at {} in time"


@dataclass(frozen=True, slots=True)
class WatchSettings:
    """Timeouts for a domain's responses."""

    applied_timeout_ms: int
    """Timeout for one batch of updates, or for a sync."""
    state_timeout_ms: int
    """Timeout for the next part of a snapshot."""
    execution_limit_ms: int
    """Timeout for one request; a domain that exceeds it is stopped."""
    start_ms: int = 0
    """For how long a domain may delay one answer by starting its application. 0 if the service has none."""


@dataclass(slots=True)
class _Waiting:
    """The response that is awaited from a domain, and since when."""

    owed: tuple[int, int, bool, int, int, bool] = (0, 0, False, 0, 0, False)
    """What `_waited_ms` last found outstanding. Any change restarts `since_ms`."""
    since_ms: int = 0
    read: int = 0
    """The token of its oldest unanswered read."""
    read_since_ms: int = 0
    answered_read_count: int = 0
    answered_ms: int = 0
    """When `read` became the oldest, or the domain last answered a later read."""
    behind: tuple[int, int] = (0, 0)
    """The agreed request that waits behind its reads, or 0, and the number of reads that it has answered."""
    behind_since_ms: int = 0
    detached_since_ms: dict[int, int] = field(default_factory=dict)
    """When each detached read was first seen, by its token."""
    is_starting: bool = False
    """The domain's claim that it is starting its application."""
    start: tuple[tuple[int, int], int] | None = None
    """How far it had answered when such a claim first delayed its next answer, and the time of that."""
    withheld: dict[str, tuple[object, set[int], int]] = field(default_factory=dict)
    """For a sync and a snapshot part: its progress, the unanswered work before it, and since when it is timed."""


class DomainWatch:
    """Checks the timeouts of one server's domains."""

    def __init__(
        self,
        settings: WatchSettings,
        cell: CellState,
        requests: RequestLog,
        feeds: Mapping[DomainId, Feed],
        overload: Overload | None = None,
    ) -> None:
        """If `overload` is given, it extends the timeouts while the host is overloaded."""
        self._overload = overload
        self._settings = settings
        self._cell = cell
        self._requests = requests
        self._feeds = feeds
        self._waiting: dict[DomainId, _Waiting] = {}
        self._suspected: set[DomainId] = set()
        self.starting: set[DomainId] = set()
        """The domains whose requests were waiting for the start of the application at the last look."""
        self._looked_ms = 0

    def on_timer(self, now_ms: int, stall_limit_ms: int, output: CoreOutput) -> list[tuple[DomainId, str]]:
        """Propose `Suspected` for late domains; return `(domain, reason)` for the domains that must be stopped."""
        # If this process was paused, responses may be waiting unread. The methods below get this as `is_late`.
        was_paused = self._looked_ms > 0 and now_ms - self._looked_ms > stall_limit_ms // 2
        self._looked_ms = now_ms
        stopped = []
        self.starting = {feed.domain for feed in self._feeds.values() if self._is_starting(feed, now_ms)}
        for feed in self._feeds.values():
            is_excused = feed.domain in self.starting or was_paused
            waited_ms = self._waited_ms(feed, now_ms, is_excused)
            if feed.role is Role.STARTING:
                # Suspecting it would boot another domain and slow it down further. Stop it after the long timeout.
                if waited_ms >= self._settings.state_timeout_ms:
                    stopped.append((feed.domain, "it stopped responding after it had loaded its snapshot"))
                continue
            reason = self._complaint(feed, waited_ms, stall_limit_ms) or self._withheld(feed, now_ms, was_paused)
            if reason := self._left_behind(feed, now_ms, is_excused, stall_limit_ms) or reason:
                self._suspect(feed.domain, reason, output)
            if feed.executing and waited_ms >= self._settings.execution_limit_ms * self._attempts(feed):
                stopped.append((feed.domain, f"request {feed.executing[0]} {OVERDUE}"))
            elif (feed.reading and self._is_read_overdue(feed, now_ms, is_excused)) or (
                feed.detached and self._is_detached_overdue(feed, now_ms, was_paused)
            ):
                stopped.append((feed.domain, READ_OVERDUE))
        self._waiting = {domain: waiting for domain, waiting in self._waiting.items() if domain in self._feeds}
        return stopped

    def on_starting(self, domain: str, is_starting: bool) -> None:
        """Record a domain's claim that it is starting its application, or has finished that."""
        self._waiting.setdefault(DomainId(domain), _Waiting()).is_starting = is_starting

    def start_claims(self) -> set[DomainId]:
        """Return the domains that claim to be starting their application."""
        return {domain for domain, waiting in self._waiting.items() if waiting.is_starting}

    def _is_starting(self, feed: Feed, now_ms: int) -> bool:
        """Whether a request or a read waits for the start of the domain's application (M7).

        The domain may lie. So all its claims between two answers count only within `start_ms` of the first.
        """
        waiting = self._waiting.setdefault(feed.domain, _Waiting())
        if not (waiting.is_starting and (feed.executing or feed.reading)):
            return False
        answered = feed.answered_through, feed.answered_read_count
        if waiting.start is None or waiting.start[0] != answered:
            waiting.start = answered, now_ms
        return self._scaled_ms(feed, waiting.start[1], now_ms) < self._settings.start_ms

    def _waited_ms(self, feed: Feed, now_ms: int, is_late: bool) -> int:
        """Return how long the same response has been awaited from the domain while it was running."""
        waiting = self._waiting.setdefault(feed.domain, _Waiting())
        executing = feed.executing[0] if feed.executing else 0
        # The timeout for a late vote starts only when the others have agreed, since the request itself may be slow.
        is_late_vote = executing > 0 and self._is_agreed(executing)
        changing = feed.applying_up_to or feed.rewinding_to
        owed = (executing, changing, feed.is_syncing, feed.state_point, feed.state_part_count, is_late_vote)
        is_idle = owed[:4] == (0, 0, False, 0) or feed.power is not Power.RUNNING or bool(feed.reading)
        # Time counts only while the domain runs and owes the same response. Reads are timed separately.
        if is_idle or is_late or owed != waiting.owed:
            waiting.owed, waiting.since_ms = owed, now_ms
        return self._scaled_ms(feed, waiting.since_ms, now_ms)

    def _scaled_ms(self, feed: Feed, since_ms: int, now_ms: int) -> int:
        if self._overload is None or self._overload.slowdown == 1:
            return now_ms - since_ms
        return int((now_ms - since_ms) / self._overload.factor(feed.domain, now_ms))

    def _attempts(self, feed: Feed) -> int:
        """Return how many execution limits the oldest request may take.

        One that times out or writes in a lane runs again alone. Before that, it waits for the later requests in the
        other lanes, of which one may have only just begun.
        """
        record = self._requests.get(feed.executing[0]) if feed.lanes > 1 else None
        if record is None or not bytes(record.payload[:TEXT_BYTES_MAX]).startswith(feed.read_prefixes):
            return 1
        return 2 if len(feed.executing) == 1 else 3

    def _is_read_overdue(self, feed: Feed, now_ms: int, is_late: bool) -> bool:
        """Whether the oldest unanswered read has exceeded the execution limit.

        Only the oldest is timed. Otherwise many slow reads would add up to a timeout, and any client could have correct
        domains stopped. It may still be waiting for a lane: an adapter may have fewer ready than it announces. Each
        answer to a later read therefore restarts the time, up to one limit per lane in all
        (docs/internals/rules.md, R5).
        """
        waiting, limit_ms = self._waiting[feed.domain], self._settings.execution_limit_ms
        read, answered_count = next(iter(feed.reading)), feed.answered_read_count
        if is_late or read != waiting.read:
            waiting.read, waiting.read_since_ms, waiting.answered_ms = read, now_ms, now_ms
        if answered_count != waiting.answered_read_count:
            waiting.answered_read_count, waiting.answered_ms = answered_count, now_ms
        is_silent = self._scaled_ms(feed, waiting.answered_ms, now_ms) >= limit_ms
        return is_silent or self._scaled_ms(feed, waiting.read_since_ms, now_ms) >= feed.lanes * limit_ms

    def _is_detached_overdue(self, feed: Feed, now_ms: int, is_late: bool) -> bool:
        """Whether a detached read has exceeded the execution limit. None waits for another, so each is timed (R6)."""
        waiting = self._waiting[feed.domain]
        former = {} if is_late else waiting.detached_since_ms
        waiting.detached_since_ms = since_ms = {token: former.get(token, now_ms) for token in feed.detached}
        return self._scaled_ms(feed, min(since_ms.values()), now_ms) >= self._settings.execution_limit_ms

    def _left_behind(self, feed: Feed, now_ms: int, is_late: bool, stall_limit_ms: int) -> str:
        """Return a complaint if an active domain answers no read, while others have agreed on the next request.

        That request is sent only after the reads, so no timeout for a vote is running.
        """
        waiting = self._waiting[feed.domain]
        is_waiting = bool(feed.reading) and feed.role is Role.ACTIVE and feed.cursor <= self._requests.last
        behind = feed.cursor if is_waiting and self._is_agreed(feed.cursor) else 0, feed.answered_read_count
        if is_late or not behind[0] or behind != waiting.behind:
            waiting.behind, waiting.behind_since_ms = behind, now_ms
        limit_ms = max(EXTRA_FACTOR * stall_limit_ms, self._settings.applied_timeout_ms)
        is_overdue = self._scaled_ms(feed, waiting.behind_since_ms, now_ms) >= limit_ms
        return _NO_VOTE.format(feed.cursor) if is_overdue else ""

    def _is_agreed(self, sequence: int) -> bool:
        record = self._requests.get(sequence)
        return record is None or record.stable_digest is not None

    def _complaint(self, feed: Feed, waited_ms: int, stall_limit_ms: int) -> str:
        """Return why the domain should be suspected after `waited_ms` without a response, or an empty string."""
        if feed.executing:
            limit_ms = EXTRA_FACTOR * stall_limit_ms
            is_cold = feed.booted_ms is not None and self._looked_ms - feed.booted_ms < self._settings.state_timeout_ms
            if is_cold or self._cell.mode.is_best_effort:  # In that mode, any client can make it restart.
                limit_ms = max(limit_ms, self._settings.applied_timeout_ms)
            is_overdue = self._is_agreed(feed.executing[0]) and waited_ms >= limit_ms
            return _NO_VOTE.format(feed.executing[0]) if is_overdue else ""
        if feed.state_point and waited_ms >= self._settings.state_timeout_ms:
            return _NO_SNAPSHOT.format(feed.state_point)
        if feed.is_held_up or waited_ms < self._settings.applied_timeout_ms:
            return ""
        if feed.rewinding_to:
            return f"rewinding to {feed.rewinding_to} not confirmed in time"
        if feed.applying_up_to:
            return f"updates up to {feed.applying_up_to} not confirmed in time"
        return _NO_SYNC if feed.is_syncing else ""

    def _withheld(self, feed: Feed, now_ms: int, is_late: bool) -> str:
        """Return a complaint if the domain answers later requests, but not a sync or the request for a snapshot part.

        The time starts when all earlier work is answered. One execution limit is added for requests in other lanes.
        """
        waiting, settings = self._waiting[feed.domain], self._settings
        former, waiting.withheld = waiting.withheld, {}
        owed: dict[str, tuple[object, int]] = {}
        if feed.is_syncing and not (feed.is_blocking and feed.state_point):
            owed[_NO_SYNC] = feed.synced_cursor, settings.applied_timeout_ms
        if feed.state_point:
            owed[_NO_SNAPSHOT.format(feed.state_point)] = feed.state_part_count, settings.state_timeout_ms
        for reason, (stage, limit_ms) in owed.items():
            work = {*feed.executing, feed.applying_up_to, feed.rewinding_to, *(-token for token in feed.reading)} - {0}
            ahead, since_ms = former[reason][1:] if reason in former and former[reason][0] == stage else (work, now_ms)
            if ahead or is_late or feed.power is not Power.RUNNING:
                since_ms = now_ms
            waiting.withheld[reason] = stage, ahead & work, since_ms
            if self._scaled_ms(feed, since_ms, now_ms) >= limit_ms + settings.execution_limit_ms:
                return reason
        return ""

    def _suspect(self, domain: DomainId, reason: str, output: CoreOutput) -> None:
        record = self._cell.domains.get(domain)
        if record is not None and not record.suspicion and domain not in self._suspected:
            self._suspected.add(domain)
            output.proposals.append(encode_entry(Suspected(domain, reason, self._cell.sequence)))
