"""Judges a record by four rules.

1. A replay or a rebuild stores exactly the rows that were acknowledged, or that transaction fails.
2. Nothing changes a transaction's isolation level, or releases a lock whose holder has not been told.
3. One session's failure, timeout or disconnect ends no other session, and stops no writer of other rows.
4. Every deadlock ends with 40P01, and nothing hangs.

Only explicit locks must last. The lock of a write may give way, since rule 1 then protects its row.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import combinations, pairwise
from typing import NamedTuple

from tests.simulation.sql import statements as sql
from tests.simulation.sql.record import ENDED, LEFT, Call, Record, Session, Transaction

_TIMER_ERROR_MS = 5


class Violation(AssertionError):
    def __init__(self, rule: int, text: str) -> None:
        super().__init__(f"rule {rule}: {text}")


class Conditions(NamedTuple):
    """What the promises of a run depend on."""

    concurrent_writers: bool
    idle_s: float
    has_outages: bool = False
    """Whether the cell has left requests without a result."""
    has_large_steps: bool = False
    """Transcripts exceed `copy_bytes_max`. A staged step then fails where it would have to be sent again."""


class _Sight(NamedTuple):
    """The value that a statement has found in a row. It may come to light only later, for example in a payload."""

    call: Call
    row: str
    numbers: list[int]


def _numbers(value: str) -> list[int]:
    return [int(one) for one in value.split()]


def _overlap(first: Transaction, second: Transaction) -> bool:
    return first.calls[0].sent_s < _end_of(second) and second.calls[0].sent_s < _end_of(first)


def _end_of(transaction: Transaction) -> float:
    return max(one.released_s for one in transaction.calls)


def _may_run_after(call: Call, time_s: float) -> bool:
    """The statement of a client that has left goes on."""
    return call.answered_s > time_s or call.released_s == math.inf


def _has_explicit_locks(calls: list[Call]) -> bool:
    return any(one.kind in ("lock_table", *sql.ROW_LOCKS) for one in calls)


class Judge:
    def __init__(self, record: Record, conditions: Conditions) -> None:
        self._record, self._conditions = record, conditions
        self._calls = {one.statement.n: one for one in record.calls}
        self._done = [one for one in record.calls if not one.answer.error]
        self._transactions = list(dict.fromkeys(one.transaction for one in record.calls))
        self._values = {row: _numbers(value) for row, value in record.values.items()}

    def check(self) -> None:
        """Raises `Violation`."""
        self._check_exclusion()
        for session in self._record.sessions:
            if not self._may_end(session):
                raise Violation(3, f"{session.name} was ended with {session.fatal} without a cause")
        self._check_stored()
        sights = list(self._sights())
        for sight in sights:
            self._check_sight(sight)
        self._check_snapshots(sights)
        for call in self._done:
            self._check_result(call)
        for call in self._record.calls:
            if call.answer.error and call.answer.status != ENDED and not self._may_fail(call):
                raise Violation(3, f"{call} got {call.answer.error} without a cause: {call.answer.message}")
            self._check_wait(call)

    # ── what is stored and seen ──

    def _check_stored(self) -> None:
        record = self._record
        found = [n for numbers in self._values.values() for n in numbers]
        found += [int(row[0]) for row in [*record.copies, *(record.payloads or ())]]
        kinds = (*sql.APPENDS, "copy", *["notify"] * (record.payloads is not None))
        for own in self._transactions:
            stored = sorted(n for n in found if self._calls[n].transaction is own)
            written = [one.statement.n for one in own.kept if one.kind in kinds]
            if stored not in {True: [written], False: [[]], None: [written, []]}[own.has_committed]:
                raise Violation(1, f"{own} stored {stored} of its writes {written}; committed: {own.has_committed}")
        drawn = [one.answer.rows[0][0] for one in self._done if one.kind == "draw" and one.transaction.has_committed]
        if len(set(drawn)) < len(drawn):
            raise Violation(1, f"a sequence value was drawn twice: {drawn}")

    def _sights(self) -> Iterator[_Sight]:
        for call in self._done:
            source = self._calls[call.statement.key] if call.kind == "fetch" else call
            for row, value in (one for one in call.answer.rows if len(one) == 2):
                yield _Sight(source, row, [n for n in _numbers(value) if n != call.statement.n])
        for n, row, value in [*self._record.copies, *(self._record.payloads or ())]:
            yield _Sight(self._calls[int(n)], row, _numbers(value))
        for row, numbers in self._values.items():
            yield from (_Sight(self._calls[n], row, numbers[:at]) for at, n in enumerate(numbers))

    def _check_sight(self, sight: _Sight) -> None:
        call, row, numbers = sight
        own = [one.statement.n for one in call.earlier if one.kind in sql.APPENDS and one.statement.row == row]
        seen = self._values[row][: len(numbers) - len(own)]
        if numbers != seen + own:
            raise Violation(1, f"{call} found {numbers} in {row}, which has never been its value")
        for writer in (self._calls[n] for n in seen):
            if writer.transaction.calls[-1].sent_s > call.answered_s and call.answer.status != ENDED:
                raise Violation(1, f"the {call.kind} changed after its answer: {call} has the later write {writer}")
        reads_latest = self._conditions.concurrent_writers and not call.transaction.is_strict
        since_s = (call if reads_latest else call.transaction.calls[0]).sent_s
        if not call.transaction.is_strict:  # A lock is of no use unless its holder sees what the last one wrote.
            kinds = ("advisory", "set_and_advisory", "session_advisory")
            locked = (one for one in [*call.earlier, call] if one.kind in kinds)
            since_s = max([since_s, *(one.sent_s for one in locked)])
        for writer in (self._calls[n] for n in self._values[row][len(seen) :]):
            if writer.transaction.has_committed and writer.transaction.calls[-1].answered_s < since_s:
                raise Violation(2, f"{call} misses the committed write {writer}")

    def _check_snapshots(self, sights: list[_Sight]) -> None:
        """A snapshot has all writes of a transaction or none. Serializable transactions have an order."""
        has_seen, preceding = {}, defaultdict(list)
        for call, row, numbers in sights:
            own = call.transaction
            for n in self._values[row]:
                if (other := self._calls[n].transaction) is own:
                    continue
                if has_seen.setdefault((own if own.is_strict else call, other), n in numbers) != (n in numbers):
                    raise Violation(2, f"{call} has left its snapshot, and sees only a part of {other}")
                if all(one.has_committed and "SERIALIZABLE" in one.mode for one in (own, other)) and call in own.kept:
                    preceding[own if n in numbers else other].append(other if n in numbers else own)
        try:
            TopologicalSorter(preceding).prepare()
        except CycleError as error:
            raise Violation(2, f"transactions are not serializable: {error.args[1]}") from None

    def _check_result(self, call: Call) -> None:
        rows, own = call.answer.rows, call.transaction
        if call.kind == "level" and not own.mode.startswith(rows[0][0].upper()):
            raise Violation(2, f"{own} runs at the level {rows}")
        if call.kind in ("read", "scan", *sql.ROW_LOCKS) and [one[0] for one in rows] != call.statement.rows:
            raise Violation(1, f"{call} has the rows {rows}")
        if call.kind == "fetch":
            fetches = [
                one for one in own.calls[: own.calls.index(call) + 1] if one.statement.text == call.statement.text
            ]
            names = {row[0] for one in fetches for row in one.answer.rows}
            count = min(len(fetches), len(self._calls[call.statement.key].statement.rows))
            if len(names) != count and not any(one.answer.error for one in fetches):
                raise Violation(1, f"{call} repeats or omits a row")
        if call.kind == "era" and (earlier := [one for one in call.earlier if one.kind in ("era", "truncate")]):
            last = earlier[-1]
            if rows != (last.answer.rows if last.kind == "era" else [[str(last.statement.n)]]):
                raise Violation(2, f"TRUNCATE has passed a reader: {call} got {rows} after {last}")
        if call.kind == "try_advisory" and rows == [["f"]] and not any(self._possible_holders(call)):
            raise Violation(2, f"{call} was refused a lock that nobody holds")

    # ── locks ──

    def _check_exclusion(self) -> None:
        """A call took its lock at the latest when it was answered, and had it at some time after `until_s`."""
        holds = defaultdict(list)
        for call in self._done:
            for lock in call.statement.locks if call.answer.rows != [["f"]] else ():
                holds[lock.name].append((call, lock, call.trusted_s if lock.is_explicit else call.sent_s))
        for of_name in holds.values():
            for (call, lock, until_s), (rival, wanted, rival_until_s) in combinations(of_name, 2):
                is_shared = call.answered_s < rival_until_s and rival.answered_s < until_s
                is_own = call.transaction.session is rival.transaction.session
                if is_shared and not is_own and lock.conflicts_with(wanted):
                    raise Violation(2, f"a lock has two holders: {call} and {rival}")

    def _others(self, call: Call) -> Iterator[Call]:
        """Yield the calls of other sessions that may have been running or in effect during a call."""
        for other in self._record.calls:
            is_concurrent = other.sent_s < call.answered_s and call.sent_s < other.released_s
            if is_concurrent and other.transaction.session is not call.transaction.session:
                yield other

    def _possible_holders(self, call: Call) -> Iterator[Call]:
        for other in self._others(call):
            holds_nothing = (other.kind == "caught_advisory" and not other.answer.error) or other.answer.rows == [["f"]]
            conflicts = any(one.conflicts_with(held) for one in call.statement.locks for held in other.statement.locks)
            if conflicts and not (holds_nothing and other.answered_s < call.sent_s):
                yield other

    # ── errors and waits ──

    def _may_have_written(self, own: Transaction) -> bool:
        has_written = any(one.kind in sql.WRITES for one in own.calls)
        if self._conditions.concurrent_writers:  # These make a transaction a member of the rounds.
            has_written |= any(one.kind in ("notify", *sql.CURSORS) or "advisory" in one.kind for one in own.calls)
        # In an outage, a read on which replicas differ runs again exclusively.
        return has_written or self._conditions.has_outages or self._conditions.has_large_steps

    def _may_end(self, session: Session) -> bool:
        own = session.transaction
        if session.fatal == "25P03":
            is_late = session.ended_s - own.calls[0].sent_s > self._conditions.idle_s / 2
            others = (one for one in self._record.calls if one.transaction.session is not session)
            recent_s = max(own.calls[0].sent_s, session.ended_s - self._record.slack_s)
            is_awaited = any(one.sent_s < session.ended_s and _may_run_after(one, recent_s) for one in others)
            hinders = is_late and is_awaited and self._may_have_written(own) and _has_explicit_locks(own.kept)
            since_s = max((one.sent_s for one in own.calls if one.answer.status != ENDED), default=math.inf)
            limits_ms = (one.statement.key for one in own.calls if one.kind == "idle_timeout")
            return hinders or any(one - _TIMER_ERROR_MS <= 1000 * (session.ended_s - since_s) for one in limits_ms)
        return session.fatal == LEFT or (
            self._conditions.has_outages and session.fatal in ("08007", "57P01", "57P03", "0A000")
        )

    def _may_fail(self, call: Call) -> bool:
        own, kinds = call.transaction, {one.kind for one in [*call.earlier, call]}
        match call.answer.error:
            case "22012":
                return call.kind == "error"
            case "57014":
                return call.kind == "timeout" or call.is_canceled
            case "55P03" if "large statement" in call.answer.message:
                return self._conditions.has_large_steps and any(self._others(call))
            case "40001" if self._conditions.has_large_steps and self._may_need_resending(call):
                return True
            case "55P03":
                return call.kind == "lock_row_nowait" or "lock_timeout" in kinds
            case "3B001":  # Only these errors cost a transaction its savepoints.
                last = own.calls[own.calls.index(call) - 1]
                is_irreversible = last.kind in ("savepoint", "rollback_to") or self._conditions.has_large_steps
                return last.answer.error == "40001" or (is_irreversible and bool(last.answer.error))
            case "55000":  # A cursor cannot continue after an error.
                return any(one.kind == "fetch" and one.answer.error for one in own.calls[: own.calls.index(call)])
            case "40P01":
                return any(_may_run_after(one, call.sent_s) for one in self._others(call))
            case "40001":
                return self._conditions.has_outages or self._may_conflict(call) or self._may_lose_table(call)
            case "0A000":
                return self._conditions.has_outages or any(one.kind == "unordered_cursor" for one in own.calls)
        return self._conditions.has_outages and call.answer.error == "57P03"

    def _may_need_resending(self, call: Call) -> bool:
        """A step is sent again if the locks of the proxy have changed, or its staging was interrupted."""
        if any(one.answer.error for one in call.transaction.calls if one.sent_s < call.sent_s):
            return True
        return any(
            one.kind in ("lock_table", "unlock") or "advisory" in one.kind for one in [call, *self._others(call)]
        )

    def _may_conflict(self, call: Call) -> bool:
        """Another transaction must have written a row that this one has used, or the order of rows must matter."""
        own = call.transaction
        calls = own.calls[: own.calls.index(call) + own.is_strict]
        reads_latest = self._conditions.concurrent_writers and not own.is_strict
        for other in self._transactions:
            if other is own or other.has_committed is False or not _overlap(own, other):
                continue
            if "SERIALIZABLE" in own.mode and "SERIALIZABLE" in other.mode:  # PostgreSQL then tracks whole pages.
                return True
            if other.calls[-1].sent_s > call.answered_s:
                continue
            passed = [one for one in calls if not reads_latest or one.sent_s < _end_of(other)]
            if any(one.kind in sql.CURSORS for one in passed):
                return True  # A replay could not check all rows (T3).
            written = {
                row for one in other.kept if one.kind in (*sql.APPENDS, "truncate") for row in one.statement.rows
            }
            if any(written.intersection(one.statement.rows) for one in passed):
                return True
        return any(one.kind == "unordered_cursor" for one in calls)

    def _may_lose_table(self, call: Call) -> bool:
        """A reader fails if it has been idle while another session has wanted one of its tables alone (C11)."""
        calls = call.transaction.calls[: call.transaction.calls.index(call) + 1]
        idle_s, session = self._conditions.idle_s, call.transaction.session
        for at, (last, later) in enumerate(pairwise(calls), 1):
            if later.sent_s - last.answered_s < idle_s / 2 or _has_explicit_locks(later.earlier):
                continue
            held = [lock for one in calls[:at] for lock in one.statement.locks if lock.mode == "ACCESS SHARE"]
            for rival in self._record.calls:
                waits = rival.sent_s < later.answered_s and _may_run_after(rival, last.sent_s + idle_s)
                replayed = (one for one in rival.transaction.calls if one.sent_s <= rival.sent_s)
                wanted = (lock for one in replayed for lock in one.statement.locks)
                conflicts = any(one.conflicts_with(lock) for one in wanted for lock in held)
                if waits and conflicts and rival.transaction.session is not session:
                    return True
        return False

    def _check_wait(self, call: Call) -> None:
        """A statement may wait only while others are answered, or a client pauses that may hold a lock."""
        record, excused_s = self._record, call.sent_s
        if call.answered_s - call.sent_s <= record.slack_s or self._conditions.has_outages:
            return
        for start_s, end_s in sorted([*record.pauses, *((one.answered_s, one.answered_s) for one in record.calls)]):
            if start_s - excused_s <= record.slack_s:
                excused_s = max(excused_s, end_s)
        if excused_s < call.answered_s:
            raise Violation(3, f"{call} has waited from {excused_s:.3f} on, although no client was in its way")
