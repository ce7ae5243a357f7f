"""What the clients have sent and received, and when. It knows nothing of the proxy."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.simulation.sql.statements import READ_COMMITTED, Statement

IDLE, IN_BLOCK, ABORTED, ENDED = "IDLE", "INTRANS", "INERROR", "UNKNOWN"
"""The states of a connection, as libpq names them."""
LEFT = "left"
"""In place of an SQLSTATE: the client has closed the connection."""


class Answer(NamedTuple):
    status: str
    error: str
    rows: list[list[str]]
    message: str = ""


NO_ANSWER = Answer(ENDED, LEFT, [])


@dataclass(eq=False)
class Call:
    """One statement. All times of a record are distinct."""

    statement: Statement
    transaction: Transaction
    earlier: list[Call]
    """The calls of its transaction that were in effect when it was sent."""
    sent_s: float
    answered_s: float = math.inf
    answer: Answer = NO_ANSWER
    trusted_s: float = math.inf
    """Until then, the client could rely on its locks."""
    released_s: float = math.inf
    """From then on, it knew that they were released."""
    is_canceled: bool = False

    @property
    def kind(self) -> str:
        return self.statement.kind

    def __repr__(self) -> str:
        return f"{self.transaction.session.name}: {self.statement.text} (sent at {self.sent_s:.3f})"


@dataclass(eq=False)
class Transaction:
    session: Session
    mode: str
    calls: list[Call] = field(default_factory=list)
    kept: list[Call] = field(default_factory=list)
    """The calls that have succeeded, and that no rollback to a savepoint has undone."""
    failure: Call | None = None
    """The call that has aborted it."""
    has_committed: bool | None = False
    """None if the client cannot know."""

    @property
    def is_strict(self) -> bool:
        return not self.mode.startswith(READ_COMMITTED)

    def __repr__(self) -> str:
        return repr(self.calls[0])


class Record:
    def __init__(self, clock: Callable[[], float], log: Callable[[str], None] | None, slack_s: float) -> None:
        """`slack_s` bounds the time that the server needs for what does not depend on a client."""
        self._clock, self._log, self.slack_s = clock, log, slack_s
        self._started_s, self._latest_s = clock(), 0.0
        self.calls: list[Call] = []
        self.sessions: list[Session] = []
        self.pauses: list[tuple[float, float]] = []
        """When clients were idle with a session's lock, or in a transaction that could still commit."""
        self.values: dict[str, str] = {}
        self.copies: list[list[str]] = []
        """Like `values`, what the database has at the end."""
        self.payloads: list[list[str]] | None = None
        """None if the listener's session has ended."""

    def now(self) -> float:
        self._latest_s = max(self._latest_s + 1e-9, self._clock() - self._started_s)
        return self._latest_s

    def log(self, *words: object) -> None:
        if self._log:
            self._log(" ".join([f"{self._clock() - self._started_s:.3f}", *map(str, words)]))


class Session:
    """Follows the transactions, savepoints and locks of one connection."""

    def __init__(self, record: Record) -> None:
        record.sessions.append(self)
        self._record, self.name, self.status = record, f"s{len(record.sessions)}", IDLE
        self.transaction = Transaction(self, READ_COMMITTED)
        self.locking: list[Call] = []
        """The calls whose locks outlast their transactions."""
        self.ended_s = math.inf
        self.fatal = ""

    def send(self, statement: Statement) -> Call:
        self._note_pause()
        if self.status == IDLE:
            self.transaction = Transaction(self, statement.mode if statement.kind == "begin" else READ_COMMITTED)
        own = self.transaction
        own.calls.append(call := Call(statement, own, list(own.kept), self._record.now()))
        self._record.calls.append(call)
        self._record.log(f"{self.name}:", statement.text)
        return call

    def receive(self, call: Call, answer: Answer) -> None:
        own, call.answer, call.answered_s = self.transaction, answer, self._record.now()
        self._record.log("   ", self.name, "gets", answer.error or answer.rows or "ok", answer.message)
        if (self.status == IN_BLOCK and call.kind == "commit") or (self.status == IDLE and call.kind != "begin"):
            own.has_committed = None if answer.error in (LEFT, "08007") else not answer.error
        if not answer.error or own.has_committed is None:
            own.kept.append(call)
        if call.kind == "session_advisory":
            self.locking.append(call)
        if answer.status == ENDED:
            self.end(answer.error, call.sent_s)
            return
        self.status = answer.status
        if call.kind == "unlock":
            unlocked, self.locking = self.locking, self.locking if answer.error else []
            self._release(unlocked, call.sent_s, call.answered_s)
        if answer.status == IDLE:
            self._release(own.calls, (own.failure or call).sent_s, call.answered_s)
        elif answer.error or call.kind == "rollback_to":
            own.failure = (own.failure or call) if answer.error else None
            while own.kept and own.kept[-1].kind != "savepoint":
                own.kept.pop()
            self._release([one for one in own.calls if one not in own.kept], call.sent_s, call.answered_s)

    def end(self, fatal: str, trusted_s: float = math.inf) -> None:
        """The client has left, or has been told that its session has ended."""
        self._note_pause()
        own, locking, self.locking = self.transaction, self.locking, []
        self.status, self.fatal, self.ended_s = ENDED, fatal, self._record.now()
        self._record.log("   ", self.name, "ends:", fatal)
        # A server notices that a client has left only when it has answered the running statement.
        released_s = math.inf if fatal == LEFT and trusted_s < math.inf else self.ended_s + self._record.slack_s
        self._release(locking, min(trusted_s, self.ended_s), released_s)
        self._release(own.calls, own.failure.sent_s if own.failure else min(trusted_s, self.ended_s), released_s)

    def _note_pause(self) -> None:
        if self.locking or (self.status != IDLE and self.transaction.kept):
            self._record.pauses.append((self.transaction.calls[-1].answered_s, self._record.now()))

    def _release(self, calls: list[Call], trusted_s: float, released_s: float) -> None:
        for call in calls:
            if call not in self.locking:
                call.trusted_s, call.released_s = min(call.trusted_s, trusted_s), min(call.released_s, released_s)
