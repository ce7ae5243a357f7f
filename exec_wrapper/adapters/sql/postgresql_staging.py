"""The table of staged parts, which belongs to the replicated state. See docs/internals/rules/postgresql.md, T11.

A part has a key and a start. A transcript has a key of its own, and its parts start at their offsets in it. A large
update has the key `HOLD`: part 0 identifies the update, and its content follows in parts 1, 2 and so on.
"""

from collections.abc import Iterator, Sequence

from exec_wrapper.adapters.sql.postgresql_row_capture import SqlRowCapture
from exec_wrapper.adapters.sql.postgresql_session import STAGED, SqlSession
from exec_wrapper.adapters.sql.postgresql_window import Window
from exec_wrapper.protocol.sql.owners import OWNER_KEYS, Owner
from exec_wrapper.protocol.sql.requests import HOLD, PART_BYTES, REVISION_KEY, WINDOW, unpack_part
from exec_wrapper.protocol.sql.wire import SqlError
from exec_wrapper.stores.fields import pack_fields, read_fields, unpack_fields
from exec_wrapper.stores.postgresql.connection import Connection
from exec_wrapper.stores.store import Change

NEVER_ABANDONED_US = 999_999_999_999 * 1_000_000
_UNSTAGED = """
    SELECT ROW(s.*)::text FROM spare_capture.staged s JOIN (
        SELECT key, start, sum(octet_length(data) + 64) OVER (ORDER BY key, start DESC) total FROM spare_capture.staged
        WHERE key = %s OR key IN (SELECT key FROM spare_capture.staged GROUP BY 1 HAVING max(staged_s) < %s)
        AND key <> %s
    ) sizes USING (key, start) WHERE total <= %s ORDER BY key, start
"""


class Staging:
    """Reads the parts, and adds or removes them by ordinary changes of rows."""

    def __init__(self, connection: Connection[SqlSession], rows: SqlRowCapture) -> None:
        self._connection, self._rows = connection, rows
        self.window = Window(connection)
        self.hold = b""
        """Identifies the update that is being staged, on every replica."""
        self._revision: int | None = None
        self._owners: Sequence[Owner] | None = None

    @property
    def revision(self) -> int:
        """The state's revision; see `REVISION`. It is stored as the start of a part that never expires."""
        if (revision := self._revision) is None:
            revision = self._revision = max(self.starts(REVISION_KEY), default=1)
        return revision

    @property
    def owners(self) -> Sequence[Owner]:
        """The proxies that own the locks and the channels (C12). Each is a lasting part whose start is its term."""
        if (owners := self._owners) is None:
            select = "SELECT key, start, data FROM spare_capture.staged WHERE key IN (%s, %s)"
            with self._connection.errors():
                rows = self._session.query(select, [key.hex() for key in OWNER_KEYS])
            found = {key: Owner(term, bytes.fromhex(proxy)) for key, term, proxy in rows}
            owners = self._owners = [found.get(key.hex(), Owner()) for key in OWNER_KEYS]
        return owners

    def plan_owner(self, subject: int, proxy: bytes) -> Change:
        """Return the change that begins the next term of a subject."""
        old = self.owners[subject]
        gone = _row(OWNER_KEYS[subject], old.term, old.proxy.hex().encode(), NEVER_ABANDONED_US)
        new = _row(OWNER_KEYS[subject], old.term + 1, proxy.hex().encode(), NEVER_ABANDONED_US)
        return self._change([gone] if old.term else [], [new])

    def plan_addition(self, key: bytes, start: int, text: bytes, timestamp_us: int) -> Change:
        """Return the change that adds a part. It is empty if the part is there."""
        return self._change([], [] if self._read_part(key, start) else [_row(key, start, text, timestamp_us)])

    def plan_removal(self, key: bytes, timestamp_us: int) -> Change:
        """Return a change that removes as many parts of `key`, and abandoned ones, as fit into one update."""
        abandoned_s = timestamp_us // 1_000_000 - self._session.limits.staged_s_max
        arguments = [key.hex(), abandoned_s, WINDOW.hex(), PART_BYTES * 3 // 2]
        with self._connection.errors():
            return self._change([row.encode() for (row,) in self._session.query(_UNSTAGED, arguments)], [])

    def apply(self, change: Change) -> None:
        """Make a planned change."""
        self._rows.apply(unpack_fields(change.update))
        self.read_hold()

    def starts(self, key: bytes) -> list[int]:
        """Return the starts of the parts of `key`, in ascending order."""
        with self._connection.errors():
            rows = self._session.query("SELECT start FROM spare_capture.staged WHERE key = %s", [key.hex()])
        return sorted(start for (start,) in rows)

    def read_transcript(self, key: bytes, start: int, end: int) -> Iterator[bytes]:
        """Yield a range of a transcript."""
        select = "SELECT start, data FROM spare_capture.staged WHERE key = %s AND start <= %s ORDER BY 1 DESC LIMIT 1"
        while start < end:
            with self._connection.errors():
                found = self._session.query(select, [key.hex(), start])
            data = b"".join(unpack_part(text)[start - first : end - first] for first, text in found)
            if not data:
                raise SqlError("40001", "the transaction has expired; retry it")
            yield data
            start += len(data)

    def read_update(self) -> Iterator[bytes]:
        """Yield the records of the staged update."""
        return read_fields(unpack_part(self._read_part(HOLD, start)) for start in self.starts(HOLD)[1:])

    def read_hold(self) -> None:
        """Bring `hold`, `revision`, `owners` and `window` up to date after the table has changed."""
        self.window.forget()
        self.hold, self._revision, self._owners = self._read_part(HOLD, 0), None, None

    def progress(self) -> str:
        """Return a text that changes with each part of the update, so that others can tell that it is not abandoned."""
        return f"{self.hold.decode()} {len(self.starts(HOLD))}"

    def end_hold(self) -> None:
        """Remove the staged update."""
        self._session.query("DELETE FROM spare_capture.staged WHERE key = %s", [HOLD.hex()])
        self.hold = b""

    def _read_part(self, key: bytes, start: int) -> bytes:
        select = "SELECT data FROM spare_capture.staged WHERE key = %s AND start = %s"
        with self._connection.errors():
            return b"".join(data.encode() for (data,) in self._session.query(select, [key.hex(), start]))

    def _change(self, gone: list[bytes], new: list[bytes]) -> Change:
        return Change(*map(pack_fields, self._rows.change_records([(STAGED, gone, new)])))

    @property
    def _session(self) -> SqlSession:
        return self._connection.session


def _row(key: bytes, start: int, text: bytes, timestamp_us: int) -> bytes:
    return b"(%s,%d,%d,%s)" % (key.hex().encode(), start, timestamp_us // 1_000_000, text)
