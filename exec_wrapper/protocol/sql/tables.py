"""What the proxy and the domains exchange about table locks, from revision 2 on. No I/O.

A lock is the OID of a table, a colon, and the number of its mode. See docs/internals/rules/postgresql-concurrency.md,
C11.
"""

from typing import NamedTuple

MODES = (
    b"access share",
    b"row share",
    b"row exclusive",
    b"share update exclusive",
    b"share",
    b"share row exclusive",
    b"exclusive",
    b"access exclusive",
)
"""PostgreSQL numbers them from 1."""
ACCESS_SHARE, ROW_SHARE, SHARE, ACCESS_EXCLUSIVE = 1, 2, 5, 8
ABOVE_LOCKED_PARTITION = 0
"""A mode without conflicts. The transaction has locked a partition of this table against writers."""
BY_NAME = 9
"""Like `ACCESS_EXCLUSIVE`, with a hash in place of the OID. Only reads check it."""
_NAME_HASH_FACTOR = 65599
_CONFLICTS = ("", "8", "78", "5678", "45678", "34678", "345678", "2345678", "12345678")
"""For each mode, the numbers of the modes that conflict with it."""

CHECK, REPORT, HOLD = "c", "r", "h"
"""The duties of a step, each of which includes those before it.

CHECK: end with `LOCKED` at a conflict.
REPORT: a read also reports its locks in the fact `tables`.
HOLD: a read also accepts LOCK TABLE in any mode, because the proxy holds the lock.
"""


class TableView(NamedTuple):
    """The part of a step's context that `preload/table_locks.c` reads."""

    duty: str = CHECK
    others: tuple[str, ...] = ()
    """The locks that the proxy holds for other transactions."""

    def added_to(self, context: bytes) -> bytes:
        """Return a context that starts with the view, unless the step has nothing to do."""
        if self.duty == CHECK and not self.others:
            return context
        return b'{"tables":"%s",%s' % (" ".join([self.duty, *self.others]).encode(), context[1:])


def lock_by_name(word: bytes) -> str:
    """Return a lock on all tables whose names, in lower case, have this as their last word."""
    digest = 0
    for letter in word:
        digest = (_NAME_HASH_FACTOR * digest + letter) % 2**32
    return f"{digest}:{BY_NAME}"


def is_table_lock(lock: str) -> bool:
    """Tell a table lock from an advisory lock, whose name ends with a letter."""
    return lock[-1:].isdigit()


def table_of(lock: str) -> str:
    """Return the OID of the locked table."""
    return lock[:-2]


def mode_of(lock: str) -> int:
    """Return the number of the lock's mode."""
    return int(lock[-1])


def conflicting(lock: str) -> tuple[str, ...]:
    """Return the locks that another transaction cannot have at the same time."""
    return tuple(lock[:-1] + mode for mode in _CONFLICTS[mode_of(lock)])
