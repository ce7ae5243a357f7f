"""Collects the notifications, signals and plans of one step; see `protocol.sql.extras`. No I/O."""

from collections.abc import Iterable, Iterator
from itertools import chain, groupby

from exec_wrapper.protocol.sql import extras
from exec_wrapper.protocol.sql.kinds import ToClient
from exec_wrapper.protocol.sql.owners import CHANNELS, LOCKS
from exec_wrapper.protocol.sql.requests import PAGE_BYTES
from exec_wrapper.protocol.sql.statements import shape, split
from exec_wrapper.protocol.sql.tables import ACCESS_SHARE, mode_of
from exec_wrapper.protocol.sql.wire import message

REPORT = b"!"
"""Starts a notice of `preload/notifications.c` or `preload/activity.c`. No statement can raise one."""
PLAN_COLUMN = b"\0\1QUERY PLAN\0"
_COMMITTED, _SIGNAL, _TABLE_LOCK, _AWAITED_TABLE, _LOCK_COMMAND = b"C", b"K", b"T", b"L", b"O"
WRITTEN, OPEN_CURSOR, SUBTRANSACTION = b"!W", b"!P", b"%"
"""Start the notices of `preload/digests.c`, the name of a cursor, and those for `TransactionLocks`."""


class Reports:
    """What one step has for the proxy rather than for its client."""

    def __init__(self) -> None:
        self.step = b""
        """The body of its `STEP` message, which no other step has."""
        self.plans: dict[bytes, bytes] = {}
        self.committed: list[bytes] = []
        self.signals: set[bytes] = set()
        self.uses: set[int] = set()
        self.tables: set[str] = set()
        self.awaited_table = ""
        """The table locks that it has taken as a read, and the one at which it has stopped."""
        self._notifications: list[bytes] = []

    def add(self, notice: bytes) -> None:
        """Take a notice that starts with `REPORT`."""
        kind, body = notice[1:2], notice[2:]
        if kind in (ToClient.NOTIFICATION, extras.LISTEN):
            self.uses.add(CHANNELS)
        if kind == _SIGNAL:
            self.signals.add(message(extras.SIGNAL, body))
        elif kind == _TABLE_LOCK:
            self.tables.add(lock := body.decode())
            if mode_of(lock) > ACCESS_SHARE:
                self.uses.add(LOCKS)
        elif kind == _LOCK_COMMAND:
            self.uses.add(LOCKS)
        elif kind == _AWAITED_TABLE:
            self.awaited_table = body.decode()
        elif kind == ToClient.NOTIFICATION:
            self._notifications.append(body)
        elif kind == _COMMITTED:
            distinct, self._notifications = dict.fromkeys(_in_agreed_order(self._notifications)), []
            self.committed += (message(ToClient.NOTIFICATION, payload) for payload in distinct)
        else:
            self.committed.append(message(kind, body.split(b"\0")[1]))

    def withhold_plan(self, pages: Iterable[bytes]) -> bytes:
        """Keep the rows of EXPLAIN, unless no reply could carry them. Return the message that stands for them."""
        key, rows = self.step + b"%d" % len(self.plans), b""
        for page in pages:
            if len(rows := rows + page) > PAGE_BYTES:
                rows = b""
                break
        self.plans[key] = rows
        return message(extras.PLAN, key)


class TransactionLocks:
    """The advisory locks that end with the transaction of a connection, or with one of its subtransactions."""

    def __init__(self) -> None:
        self.held: dict[str, int] = {}
        """Each with the subtransaction that has first taken it."""
        self.may_have_shrunk = self.is_used = False
        self._subtransaction = 0

    def add(self, lock: str) -> None:
        """Note a lock of the subtransaction that was last reported."""
        self.held.setdefault(lock, self._subtransaction)
        self.is_used = True

    def follow(self, notice: bytes) -> None:
        """Take a notice that starts with `SUBTRANSACTION`. A rollback includes all later subtransactions."""
        self._subtransaction = int(notice[2:])
        while notice[1:2] == b"-" and next(reversed(self.held.values()), 0) >= self._subtransaction:
            self.held.popitem()
            self.may_have_shrunk = True


def is_unvoted(text: bytes, index: int) -> bool:
    """Return whether the rows of the statement at `index` in `text` are a plan that only one replica has."""
    return any(extras.UNVOTED_EXPLAIN.match(shape(statement.tokens)) for statement in split(text)[index : index + 1])


def _in_agreed_order(reports: list[bytes]) -> Iterator[bytes]:
    """Sort the rows of each UPDATE or DELETE by what their triggers have sent. All else keeps its order."""
    parsed = (report.split(b"\0", 1) for report in reports)
    for _, of_command in groupby(parsed, lambda pair: pair[0].partition(b" ")[0]):
        rows = {tuple(text for _, text in of_row) for _, of_row in groupby(of_command, lambda pair: pair[0])}
        yield from chain.from_iterable(sorted(rows))
