"""Reports requests on which domains differ under best-effort determinism, and replaces dissenters. Pure.

A differing vote proves nothing in this mode, since any client may be able to cause one. Dissenters are therefore only
suspected: one at a time, at most one per interval, and the most frequent one first. A faulty domain that keeps
returning wrong results dissents more often than the others.

A *dissenter* is a domain whose result differs from the agreed one. A *continuation* is a request that resumes a daemon
of the service. A domain that no longer has that daemon in memory votes `LOST`.

See docs/serve/environment.md#when-replicas-differ.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from replica_manager.core.cell.entries import Dissented, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.split_votes import ABSTAINED, LOST, VOID, is_disputed, update_of
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import FetchResult
from replica_manager.protocol.reasons import DISSENT
from replica_manager.protocol.requests import request_line

CASES = ("reply_dissent", "update_dissent", "reply_disputed", "void")
REPORT_WAIT_MS = 500
"""How long a report waits for a differing value from a peer."""
STANDSTILL_MS = 200
"""A longer gap between two calls means that this process was paused. The time normally advances every 100 ms."""
PROPOSE_AGAIN_MS = 2_000
RESTARTS_SUSPICIOUS, RESTARTS_WINDOW_MS = 3, 600_000
"""A domain that forces this many restarts of daemons within this time is a dissenter (Z8)."""
SAME_RESTART_MS = 15_000
"""Void runs within this time count as one restart, since one loss makes a run of each daemon and gateway void."""
EXCERPT_BYTES = 8
"""Bytes shown of each value, from the first difference on: enough to recognise a date, too few to leak a token."""
_BLOCK_BYTES = 4096


@dataclass(frozen=True, slots=True)
class DisputeSettings:
    """Timeouts and intervals for best-effort determinism."""

    timeout_ms: int = 30_000
    """How long a request on which `T` domains differ waits for further votes."""
    replace_interval_ms: int = 600_000
    """Minimum time between two replacements of dissenters."""


@dataclass(slots=True)
class _Report:
    """A dispute that has not been reported yet."""

    record: RequestRecord
    request: str
    cause: str
    due_ms: int
    has_asked: bool = False


class Disputes:
    """One server's record of differing votes."""

    def __init__(self, server: int, settings: DisputeSettings, cell: CellState) -> None:
        """Start with no dissent."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self.dissents: Counter[DomainId] = Counter()
        """Number of dissents of each domain that is neither retired nor suspected."""
        self._restarts: dict[DomainId, list[int]] = {}
        """When each domain has recently forced a restart of a daemon."""
        self.case_counts = dict.fromkeys(CASES, 0)
        self._reports: list[_Report] = []
        self._replaced_at = 0
        self._replace_due_ms = 0
        self._noted_ms: int | None = None
        """When the last replacement was applied, until the time has advanced once more."""
        self._propose_due_ms = 0

    def on_result(self, record: RequestRecord, cause: str, now_ms: int) -> None:
        """Record the dissenters of a decided request. `cause` is why it is void or disputed, if this server knows."""
        dissenters = self._dissenters(record)
        for domain in dissenters:
            self.dissents[domain] += 1
        is_lost = (LOST if record.is_continuation else ABSTAINED) in record.votes.values()
        if record.is_continuation and record.stable_digest == VOID:
            self._note_restart([one for one, vote in record.votes.items() if vote == LOST] or record.votes, now_ms)
        if dissenters or (record.failure is not None and not is_lost):
            self._report(record, cause, now_ms)

    def _note_restart(self, domains: Iterable[DomainId], now_ms: int) -> None:
        """Count a restart of a daemon against the domains that may have forced it. Frequent ones count as dissent (Z8).

        These are the domains that voted `LOST`, or all voters if none did. A single loss proves nothing: a correct
        domain lacks the daemon when it has just become active.
        """
        since_ms = now_ms - RESTARTS_WINDOW_MS
        self._restarts = {domain: times for domain, times in self._restarts.items() if times[-1] > since_ms}
        for domain in domains:
            earlier = [one for one in self._restarts.get(domain, ()) if one > since_ms]
            if not earlier or now_ms - earlier[-1] >= SAME_RESTART_MS:
                self._restarts[domain] = [*earlier, now_ms]
                if len(earlier) + 1 >= RESTARTS_SUSPICIOUS and self._cell.is_counted(domain):
                    self.dissents[domain] += 1

    def grant_restart(self, absent: Iterable[DomainId], now_ms: int) -> list[DomainId]:
        """Return the `absent` domains for which a kept server is restarted now, and count that against them (J3)."""
        recent = {domain for domain, times in self._restarts.items() if now_ms - times[-1] < SAME_RESTART_MS}
        granted = [domain for domain in absent if domain not in recent]
        self._note_restart(granted, now_ms)
        return granted

    def on_late_vote(self, record: RequestRecord, domain: DomainId, now_ms: int) -> None:
        """Check a vote that arrives after the request was decided."""
        if domain in self._dissenters(record):
            self.dissents[domain] += 1
            self._report(record, "", now_ms)

    def _dissenters(self, record: RequestRecord) -> list[DomainId]:
        """Return the domains that differ from a result, or an update, on which `T` domains agree."""
        result = record.stable_digest
        if result is None or result == VOID:
            return []
        votes = {domain: vote for domain, vote in record.votes.items() if vote != ABSTAINED}
        if record.is_continuation and (result == LOST or LOST in votes.values()):
            if result == LOST or is_disputed(result):  # It may rest on domains that have not run the daemon.
                return []
            votes = {domain: vote for domain, vote in votes.items() if vote != LOST}
        differs = (lambda vote: update_of(vote) != update_of(result)) if is_disputed(result) else result.__ne__
        return sorted(domain for domain, vote in votes.items() if differs(vote) and self._cell.is_counted(domain))

    def advance(self, now_ms: int, output: CoreOutput, *, is_serving: bool) -> None:
        """Emit the reports that are due, and propose to replace a dissenter if the interval has passed."""
        if not is_serving:
            self._reports.clear()  # these disputes come from replaying the log
        if self._reports:
            self._reports = [report for report in self._reports if not self._maybe_emit(report, now_ms, output)]
        if self._replaced_at != self._cell.settlement.replaced_at:
            self._replaced_at = self._cell.settlement.replaced_at
            self._replace_due_ms = now_ms + self._settings.replace_interval_ms
            self._noted_ms = now_ms
        elif self._noted_ms is not None and now_ms > self._noted_ms:
            if now_ms - self._noted_ms > STANDSTILL_MS:  # The entry was applied with the time before a standstill.
                self._replace_due_ms = now_ms + self._settings.replace_interval_ms
            self._noted_ms = None
        if self.dissents:
            self._maybe_replace(now_ms, output, is_serving=is_serving)

    # -- replacing ---------------------------------------------------------------------------------------------

    def replace_wait_ms(self, now_ms: int) -> int:
        """Return for how long the rate limit still keeps a dissenter from being replaced."""
        return max(0, self._replace_due_ms - now_ms)

    def _maybe_replace(self, now_ms: int, output: CoreOutput, *, is_serving: bool) -> None:
        cell = self._cell
        for domain in list(self.dissents):
            record = cell.table.present(domain)
            if record is None or record.suspicion:
                del self.dissents[domain]
        if not self.dissents or not is_serving or now_ms < self._propose_due_ms:
            return
        rolling = cell.roll_outs.current
        if rolling is not None and rolling.proving in self.dissents:
            # The rate limit does not apply: a deviating image must not be proven and spread to the other servers.
            chosen = DomainId(rolling.proving)
        elif now_ms < self._replace_due_ms or self._is_replacing():
            return
        else:
            chosen = max(sorted(self.dissents), key=self.dissents.__getitem__)
        self._propose_due_ms = now_ms + PROPOSE_AGAIN_MS
        # every server may propose this; the first entry counts
        output.proposals.append(encode_entry(Dissented(chosen, cell.sequence)))

    def _is_replacing(self) -> bool:
        return any(
            one.suspicion == DISSENT and self._cell.is_present(one.domain) for one in self._cell.domains.values()
        )

    # -- reporting ---------------------------------------------------------------------------------------------

    def _report(self, record: RequestRecord, cause: str, now_ms: int) -> None:
        record.is_contested = True
        if not record.is_reported:
            record.is_reported = True
            request = request_line(record.payload or record.head, record.payload_bytes)
            self._reports.append(_Report(record, request, cause, now_ms + REPORT_WAIT_MS))

    def _maybe_emit(self, report: _Report, now_ms: int, output: CoreOutput) -> bool:
        """Emit the event for a dispute and return True, or return False while it waits for a value from a peer."""
        record, dissenters = report.record, self._dissenters(report.record)
        compared = _compared_votes(record)
        missing = [(domain, vote) for domain, vote in compared if vote not in record.values]
        if missing and now_ms < report.due_ms:
            if not report.has_asked:
                report.has_asked = True
                hosts = [(int(server_of(domain)), vote) for domain, vote in missing]
                output.sends += [(s, FetchResult(record.sequence, vote)) for s, vote in hosts if s != self._server]
            return False
        case = _case_of(record, dissenters)
        self.case_counts[case] += 1
        data: dict[str, Any] = {"sequence": record.sequence, "case": case, "request": report.request}
        data |= {"dissenters": dissenters, "cause": report.cause if record.failure else ""}
        if compared and not missing:
            data |= describe_difference({domain: record.values[vote] for domain, vote in compared})
        output.events.append(NamedEvent("request_disputed", data))
        return True


def _case_of(record: RequestRecord, dissenters: list[DomainId]) -> str:
    result = record.stable_digest
    assert result is not None
    if result == VOID:
        return "void"
    if is_disputed(result):
        return "reply_disputed"
    has_other_update = any(update_of(record.votes[domain]) != update_of(result) for domain in dissenters)
    return "update_dissent" if has_other_update else "reply_dissent"


def _compared_votes(record: RequestRecord) -> list[tuple[DomainId, bytes]]:
    """Return two votes that differ, preferably in their updates; an empty list if all votes are equal."""
    votes = sorted(vote for vote in record.votes.items() if vote[1] != ABSTAINED)
    others = [other for other in votes if other[1] != votes[0][1]]
    others.sort(key=lambda other: update_of(other[1]) == update_of(votes[0][1]))
    return [votes[0], others[0]] if others else []


def describe_difference(values: dict[DomainId, tuple[bytes, bytes]]) -> dict[str, Any]:
    """Return where the results of two domains first differ: in their updates, or else in their replies."""
    first, second = values.values()
    part = 0 if first_difference(first[1], second[1]) is None else 1
    offset = first_difference(first[part], second[part]) or 0
    line = bytes(first[0][max(0, offset - _BLOCK_BYTES) : offset]).rpartition(b"\n")[2]
    is_secret = part == 0 and line.lower().startswith(b"set-cookie:")
    excerpts = {
        domain: "(a cookie)" if is_secret else repr(bytes(value[part][offset : offset + EXCERPT_BYTES]))[2:-1]
        for domain, value in values.items()
    }
    return {"differs_in": ("reply", "update")[part], "offset": offset, "bytes": excerpts}


def first_difference(one: bytes, other: bytes) -> int | None:
    """Return the first offset at which two byte strings differ or one of them ends; None if they are equal."""
    for start in range(0, max(len(one), len(other)), _BLOCK_BYTES):
        left, right = bytes(one[start : start + _BLOCK_BYTES]), bytes(other[start : start + _BLOCK_BYTES])
        if left != right:
            pairs = enumerate(zip(left, right, strict=False))
            return start + next((index for index, (a, b) in pairs if a != b), min(len(left), len(right)))
    return None
