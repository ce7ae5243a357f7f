"""Skips or retries quarantined (held) requests without an operator. Pure.

A held request is skipped if no client can have seen its effect; every live server confirms this with its consent.
Otherwise it is retried with backoff. A retry loses no state, because the domains that it crashes can be booted again
from their disks.

See docs/decisions.md, 0030.
"""

from itertools import islice

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import RequestResolved
from replica_manager.core.cell.entries import AutoResolve, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.resolution import Resolving, held_data
from replica_manager.core.output import CoreOutput, NamedEvent

TURN_MS = 500
"""Each live server waits this much longer than the previous one, so that usually only the first one proposes."""
SKIP_ATTEMPTS = 2
"""Skips that are proposed before a retry. A refusal may have a temporary cause, such as a joining server."""
RETRY_MS_MIN, RETRY_MS_MAX = 1_000, 60_000
BATCH_MAX = 256
"""Maximum number of requests that are resolved together. A domain never has more requests outstanding."""


class AutoResolving:
    """One server's automatic decisions about held requests."""

    def __init__(
        self, server: int, cell: CellState, requests: RequestLog, buffer: UpdateBuffer, resolving: Resolving
    ) -> None:
        """Start with no held request."""
        self._server = server
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._resolving = resolving
        self._sequence = 0
        """The held request to which the attempt counters refer."""
        self._skip_count = self._retry_count = 0
        self._since_ms: int | None = None
        self._tokens: dict[int, int] = {}
        """Sequence number → token of the latest skip that this server has proposed for it."""

    def on_timer(self, now_ms: int, failed_restarts: int, output: CoreOutput) -> None:
        """Propose a skip or retry when it is due. `failed_restarts` counts consecutive restarts that did not help."""
        cell = self._cell
        record = self._held() if is_reviving(cell) and not cell.mode.is_best_effort else None
        if record is None or record.is_frozen or len(copies(cell)) < cell.threshold or cell.revival.wanted_at:
            self._since_ms = None
            return
        if record.sequence != self._sequence:
            self._sequence, self._skip_count, self._retry_count, self._since_ms = record.sequence, 0, 0, None
        if self._since_ms is None:
            self._since_ms = now_ms
        is_skip = self._skip_count < SKIP_ATTEMPTS and not self._resolving.may_be_answered(record)
        if now_ms - self._since_ms >= self._delay_ms(failed_restarts, is_skip=is_skip):
            self._since_ms = now_ms
            self._order(record, "skip" if is_skip else "retry", output)

    def _held(self) -> RequestRecord | None:
        lowest = (one for one in self._requests.records(self._buffer.prefix + 1) if one.stable_digest is None)
        record = self._resolving.held_by_restart() or next(lowest, None)
        return record if record is not None and record.is_held else None

    def _delay_ms(self, failed_restarts: int, *, is_skip: bool) -> int:
        turn_ms = TURN_MS * sum(server < self._server for server in self._cell.live_servers)
        if is_skip:
            return turn_ms + self._skip_count * RETRY_MS_MIN
        # A retry that crashes the last domains restarts this process, so the cell state counts those attempts.
        attempts = self._retry_count + failed_restarts
        return turn_ms + min(RETRY_MS_MAX, RETRY_MS_MIN << min(attempts, 16))

    def _order(self, first: RequestRecord, action: str, output: CoreOutput) -> None:
        """Resolve all requests that may be the cause, last one first, so that none executes until all are resolved."""
        through = held_data(self._requests, first.sequence)["through"]
        records = islice(self._requests.records(first.sequence), BATCH_MAX)
        numbers = [one.sequence for one in records if one.sequence <= through and one.stable_digest is None]
        token = self._cell.sequence * self._cell.mode.server_count + self._server
        output.proposals.extend(encode_entry(AutoResolve(number, action, token)) for number in reversed(numbers))
        if action == "skip":
            self._skip_count += 1
            self._tokens = dict.fromkeys(numbers, token)
        else:
            self._skip_count, self._retry_count = 0, self._retry_count + 1

    def on_resolved(self, effect: RequestResolved, output: CoreOutput) -> None:
        """Raise the alarm for a completed skip, if this server proposed it."""
        if effect.action == "skip" and not effect.objection and self._tokens.get(effect.sequence) == effect.token:
            output.events.append(NamedEvent("request_skipped", {"sequence": effect.sequence}))
