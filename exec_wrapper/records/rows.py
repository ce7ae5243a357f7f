"""The keys and values as one request sees them."""

from typing import Dict, Iterator, Optional, Set, Tuple

from exec_wrapper.errors import WrapperError
from exec_wrapper.protocol.buckets import ALL_BUCKETS, BUCKET_COUNT
from exec_wrapper.records.encoding import QUOTA_BYTES_MAX, Pair, Row, Update, is_uncounted, row_bytes
from exec_wrapper.records.table import BATCH_ROWS_MAX, Table

_FIRST_BATCH_ROWS = 2


class StoreFull(WrapperError):
    """Raised by a `put` that would exceed the quota. The service may catch it; its earlier changes then remain."""


class OutsideLabel(BaseException):
    """Ends a request that touches the bucket `args[0]`. It is no `Exception`, so that the service lets it pass."""


class Rows:
    """Keys and values are bytes. A request sees its own changes, which are committed together when it returns.

    A range includes its start and excludes its end. An end of None is no limit.
    """

    def __init__(self, table: Table, first_quota_bytes: int, buckets: int) -> None:
        """`first_quota_bytes` applies if the state has no quota yet. The request may touch only `buckets`."""
        self._table, self._buckets = table, buckets
        self._quota_bytes = self._former_quota_bytes = table.head.quota_bytes or first_quota_bytes
        self._ranges: Set[Pair] = set()
        self._values: Dict[bytes, Optional[bytes]] = {}
        self._growth_bytes = self._change_count = 0

    def get(self, key: bytes) -> Optional[bytes]:
        """Return the value of `key`, or None."""
        return self._table.get(self._checked_key(key))

    def put(self, key: bytes, value: bytes, is_exempt: bool = False) -> None:
        """Set the value of `key`. With `is_exempt`, the row may exceed the quota.

        Raises:
            StoreFull: both this call and the request as a whole add bytes, and the store would exceed its quota.
                An uncounted key always needs `is_exempt`, or a client that chooses keys could fill the disk.
        """
        key, value = self._checked_key(key), _as_bytes(value)
        if is_uncounted(key) and not is_exempt:
            raise StoreFull("an uncounted key needs is_exempt=True")
        added = row_bytes(key, value) - (self._table.used_bytes(key, key + b"\0") or 0)
        room = max(0, self._quota_bytes - self._table.head.used_bytes) - self._growth_bytes
        if added > max(0, room) and not is_exempt:
            raise StoreFull("the store has reached its quota of %d bytes" % self._quota_bytes)
        self._write(key, value, added)

    def delete(self, key: bytes) -> None:
        """Delete `key` if it exists."""
        key = self._checked_key(key)
        freed = self._table.used_bytes(key, key + b"\0")
        if freed is not None:
            self._write(key, None, -freed)

    def scan(self, start: bytes = b"", end: Optional[bytes] = None) -> Iterator[Row]:
        """Yield the keys and values of a range in order. Each step sees the changes that were made before it."""
        start, end = self._checked_range(start, end)
        count, has_more = _FIRST_BATCH_ROWS, True
        while has_more:
            batch, has_more = self._table.batch(start, end, count)
            count, change_count = min(4 * count, BATCH_ROWS_MAX), self._change_count
            for row in batch:
                yield row
                start = row[0] + b"\0"
                if self._change_count != change_count:
                    count, has_more = 1, True
                    break

    def delete_range(self, start: bytes, end: Optional[bytes]) -> None:
        """Delete a range. The update contains only its bounds."""
        bounds = self._checked_range(start, end)
        freed = self._table.used_bytes(*bounds)
        if freed is not None:
            self._table.delete_range(*bounds)
            self._ranges.add(bounds)
            self._growth_bytes -= freed
            self._change_count += 1

    def discard(self) -> None:
        """Undo the changes of this request."""
        self._table.roll_back()
        self._ranges.clear()
        self._values.clear()
        self._growth_bytes, self._quota_bytes = 0, self._former_quota_bytes
        self._change_count += 1

    def usage(self) -> Tuple[int, int]:
        """Return the used bytes, which may exceed the quota, and the quota. This touches all buckets."""
        self._checked_range(b"", None)
        return self._table.head.used_bytes + self._growth_bytes, self._quota_bytes

    def set_quota(self, quota_bytes: int) -> None:
        """Change the quota, or raise `ValueError`. This touches all buckets."""
        self._checked_range(b"", None)
        self._quota_bytes = checked_quota(quota_bytes)

    def as_update(self) -> Update:
        """Return the changes so far. A store's first change also records its quota."""
        if not self._ranges and not self._values and self._quota_bytes == self._former_quota_bytes:
            return Update([], [])
        # A range may have deleted a value that this request wrote.
        value_of = self._table.get if self._ranges else self._values.__getitem__
        return Update(
            sorted(self._ranges, key=lambda bounds: (bounds[0], bounds[1] or b"")),
            [(key, value_of(key)) for key in sorted(self._values)],
            self._growth_bytes,
            0 if self._quota_bytes == self._table.head.quota_bytes else self._quota_bytes,
        )

    def _write(self, key: bytes, value: Optional[bytes], added_bytes: int) -> None:
        self._table.write(key, value)
        self._values[key] = value
        self._growth_bytes += added_bytes
        self._change_count += 1

    def _checked_key(self, key: bytes) -> bytes:
        key = _as_bytes(key)
        bucket = key[0] % BUCKET_COUNT if key else 0
        if not self._buckets >> bucket & 1:
            raise OutsideLabel(bucket)
        return key

    def _checked_range(self, start: bytes, end: Optional[bytes]) -> Pair:
        start, end = _as_bytes(start), None if end is None else _as_bytes(end)
        if self._buckets != ALL_BUCKETS:
            for first_byte in range(start[0] if start else 0, 256):
                lowest = max(start, bytes([first_byte])) if first_byte else start
                if end is not None and lowest >= end:
                    break
                self._checked_key(lowest)
        return start, end


def checked_quota(quota_bytes: int) -> int:
    """Return `quota_bytes`, or raise `ValueError`."""
    if not isinstance(quota_bytes, int) or not 1 <= quota_bytes <= QUOTA_BYTES_MAX:
        raise ValueError("the quota is %r; set it to a number of bytes from 1 to %d" % (quota_bytes, QUOTA_BYTES_MAX))
    return quota_bytes


def _as_bytes(data: bytes) -> bytes:
    """Raise `TypeError` for text and numbers, which SQLite would store and sort differently."""
    return data if type(data) is bytes else bytes(memoryview(data))
