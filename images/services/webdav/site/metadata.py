"""Everything that is not a file's content, in one SQLite database. As a program, sets the password of a user."""

import ast
import functools
import hashlib
import hmac
import os
import sqlite3
import sys
from collections.abc import Iterator, MutableMapping
from contextlib import closing
from typing import Any

DATABASE = "/var/lib/webdav/metadata/metadata.sqlite"
_SCHEMA = "CREATE TABLE IF NOT EXISTS item (kind, key, value, PRIMARY KEY (kind, key)) WITHOUT ROWID"


def _query(statement: str, *values: str) -> list[Any]:
    # No connection stays open, because reads run in parallel only while no file of a store is.
    with closing(sqlite3.connect(DATABASE, isolation_level=None)) as database:
        database.execute("PRAGMA synchronous = OFF")  # SPARE flushes the store before it replies.
        return database.execute(statement, values).fetchall()


class Table(MutableMapping[str, Any]):
    """A stored dictionary of Python literals."""

    def __init__(self, kind: str) -> None:
        self._kind = kind

    def __getitem__(self, key: str) -> Any:
        for (value,) in _query("SELECT value FROM item WHERE kind = ? AND key = ?", self._kind, key):
            return ast.literal_eval(value)
        raise KeyError(key)

    def __setitem__(self, key: str, value: Any) -> None:
        _query("REPLACE INTO item VALUES (?, ?, ?)", self._kind, key, repr(value))

    def __delitem__(self, key: str) -> None:
        _query("DELETE FROM item WHERE kind = ? AND key = ?", self._kind, key)

    def __iter__(self) -> Iterator[str]:
        return iter(self.starting_with(""))

    def __len__(self) -> int:
        return len(self.starting_with(""))

    def starting_with(self, prefix: str) -> list[str]:
        """Return the keys that have a prefix, sorted."""
        statement = "SELECT key FROM item WHERE kind = ? AND key >= ? AND key < ? ORDER BY key"
        return [key for (key,) in _query(statement, self._kind, prefix, prefix + chr(sys.maxunicode))]


_USERS = Table("user")


@functools.lru_cache(maxsize=64)  # Clients send the password with every request.
def _hash(password: str, salt: bytes) -> bytes:
    return hashlib.scrypt(password.encode(errors="replace"), salt=salt, n=2**14, r=8, p=1)


def is_password_of(user: str, password: str) -> bool:
    """Return whether the user exists and has this password."""
    salt, expected = _USERS.get(user, (b"", b""))
    return hmac.compare_digest(_hash(password, salt), expected)


def set_password(user: str, password: str) -> None:
    """Create or change a user. An empty password removes the user."""
    _query(_SCHEMA)
    if password:
        salt = os.urandom(16)
        _USERS[user] = (salt, _hash(password, salt))
    else:
        del _USERS[user]


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("Give one user name, and the password on standard input.")
    set_password(sys.argv[1], sys.stdin.readline().rstrip("\n"))
