"""What has happened to a PostgreSQL database since each of its marks, in a form that survives a crash.

A *mark* is an earlier content to which a start can return; see `ResumableStore`.

Invariant: a row changes in the same transaction as its record. The triggers record the service's changes in
`changed_rows`, from where a capture moves them to `history`. The store records its own changes there directly. After a
crash, the net effect of the records since a mark is therefore exactly what separates the content from that mark.
"""

import json
import os
from typing import Any, NamedTuple

from exec_wrapper.stores.postgresql.session import Session
from exec_wrapper.stores.store import CannotResume

# Each row has the number of the latest mark. The mark itself is a row without a relation.
_CREATE = """
    CREATE TABLE IF NOT EXISTS spare_capture.history (mark bigint, relation oid, is_new boolean, image text);
    SELECT coalesce(max(mark), 0) FROM spare_capture.history
"""
_TAKE_LOG = """
    WITH taken AS (DELETE FROM spare_capture.changed_rows RETURNING *),
    kept AS (INSERT INTO spare_capture.history SELECT %s, relation, is_new, image FROM taken WHERE %s)
    TABLE taken
"""
_SINCE = "SELECT relation, is_new, image FROM spare_capture.history WHERE mark >= %s ORDER BY mark, 1 NULLS FIRST"
_SIZE_SINCE = "SELECT coalesce(sum(octet_length(image) + 200), 0) FROM spare_capture.history WHERE mark >= %s"
_UNDONE_BYTES_MAX = 64 * 1024 * 1024
"""The way back to a mark is computed in memory. A rebuild needs less."""


class Past(NamedTuple):
    """The history from one mark on."""

    sequences: dict[str, str]
    fingerprint: str
    """Both as they were at the mark."""
    rows: dict[int, tuple[list[bytes], list[bytes]]]
    """The rows that were removed and those that were added, by the OID of their table."""


class History:
    """Reads and writes the table `spare_capture.history`. It records nothing while it has no mark."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.number = int(session.query(_CREATE)[0][0])
        """The number of the latest mark; 0 without one."""

    def mark(self, sequences: dict[str, str], fingerprint: str) -> str:
        """Add a mark. A random token tells it from the marks of other databases."""
        token, self.number = os.urandom(16).hex(), self.number + 1
        insert = "INSERT INTO spare_capture.history (mark, image) VALUES (%s, %s)"
        self._session.query(insert, [self.number, json.dumps([token, sequences, fingerprint])])
        return f"{self.number} {token} {self._session.version}"

    def take_log(self) -> list[tuple[Any, ...]]:
        """Empty the log of the triggers into the history, and return its rows."""
        return self._session.query(_TAKE_LOG, [self.number, self.number > 0])

    def add(self, relation: int, is_new: bool, rows: list[bytes]) -> None:
        """Record rows that the store inserts or deletes in the current transaction."""
        if self.number:
            insert = "INSERT INTO spare_capture.history SELECT %s, %s, %s, unnest(%s::text[])"
            self._session.query(insert, [self.number, relation, is_new, [row.decode() for row in rows]])

    def release_before(self, mark: str) -> None:
        """Forget the earlier marks."""
        self._session.query("DELETE FROM spare_capture.history WHERE mark < %s", [int(mark.split()[0])])

    def shrink(self) -> None:
        """Give back the space of what is forgotten. An ordinary vacuum cannot, because the latest mark comes last."""
        self._session.query("VACUUM FULL spare_capture.history")

    def clear(self) -> None:
        """Forget all marks. Call this outside a transaction, before a change that the history cannot describe."""
        if self.number:
            self._session.query("DELETE FROM spare_capture.history")
            self.number = 0

    def since(self, mark: str) -> Past:
        """Read the history, including the changes that were never captured."""
        number, token = mark.split()[:2]
        self._session.query(_TAKE_LOG + "LIMIT 0", [self.number, self.number > 0])
        if self._session.query(_SIZE_SINCE, [int(number)])[0][0] > _UNDONE_BYTES_MAX:
            raise CannotResume("too many rows of PostgreSQL have changed since the last sync")
        rows = self._session.query(_SINCE, [int(number)])
        if not rows or rows[0][0] is not None or json.loads(rows[0][2])[0] != token:
            raise CannotResume("PostgreSQL's tables were replaced after the last sync")
        _, sequences, fingerprint = json.loads(rows[0][2])
        past = Past(sequences, fingerprint, {})
        for relation, is_new, image in rows:
            if image is None:
                raise CannotResume("a table of PostgreSQL was truncated after the last sync")
            if relation is not None:
                past.rows.setdefault(relation, ([], []))[is_new].append(image.encode())
        return past
