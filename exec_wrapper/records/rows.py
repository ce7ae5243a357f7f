"""The keys and values as one request sees them."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import wraps
from typing import Any, TypeVar, cast

from exec_wrapper.errors import WrapperError
from exec_wrapper.protocol.buckets import ALL_BUCKETS, BUCKET_COUNT
from exec_wrapper.records.encoding import (
    NO_CHANGE,
    QUOTA_BYTES_MAX,
    Pair,
    Row,
    Update,
    is_uncounted,
    key_bucket,
    row_bytes,
)
from exec_wrapper.records.overlay import View
from exec_wrapper.records.quota import Quota, divide
from exec_wrapper.records.table import BATCH_BYTES, BATCH_ROWS_MAX, Table

_FIRST_BATCH_ROWS = 2
_Method = TypeVar("_Method", bound=Callable[..., Any])


class StoreFull(WrapperError):
    """Raised by a `put` that would exceed the quota. The service may catch it; its earlier changes then remain."""


class OutsideLabel(BaseException):
    """Ends a request that touches the bucket `args[0]`. It is no `Exception`, so that the service lets it pass."""


def _noting_failure(method: _Method) -> _Method:
    """Make a method remember an error of SQLite, which the service may catch; see `Rows.require_no_failure`."""

    @wraps(method)
    def call(rows: "Rows", *arguments: Any, **options: Any) -> Any:
        try:
            return method(rows, *arguments, **options)
        except (sqlite3.Error, MemoryError) as error:
            rows._failure = error
            raise

    return cast("_Method", call)


class Rows:
    """Keys and values are bytes. A request sees its own changes, which are committed together when it returns.

    A range includes its start and excludes its end. An end of None is no limit.
    """

    def __init__(self, table: Table | View, first_quota_bytes: int, buckets: int) -> None:
        """`first_quota_bytes` applies if the state has no quota yet. The request may touch only `buckets`."""
        self._table, self._buckets = table, buckets
        self._quota = table.quota()
        self._quota_bytes = self._former_quota_bytes = self._quota.total_bytes or first_quota_bytes
        self._former_used_bytes: int | None = None
        self._ranges: set[Pair] = set()
        self._values: dict[bytes, bytes | None] = {}
        self._growth: dict[int, int] = {}
        """The bytes that this request has added to each bucket."""
        self._change_count = 0
        self._failure: Exception | None = None
        self._may_have_lost_values = False
        self._missed_bucket: int | None = None
        self.refused_at_bytes: int | None = None
        """The free bytes before this request, if the quota has refused one of its rows."""

    @_noting_failure
    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        return self._table.get(self._checked_key(key))

    @_noting_failure
    def put(self, key: bytes, value: bytes, is_exempt: bool = False) -> None:
        """Set the value of `key`. With `is_exempt`, the row may exceed the quota.

        Raises:
            StoreFull: both this call and the request as a whole add bytes, and the store would exceed its quota.
                An uncounted key always needs `is_exempt`, or a client that chooses keys could fill the disk.
        """
        key, value = self._checked_key(key), _as_bytes(value)
        if is_uncounted(key) and not is_exempt:
            raise StoreFull("an uncounted key needs is_exempt=True")
        added = row_bytes(key, value) - (self._table.key_bytes(key) or 0)
        if added > 0:
            self._require_room(key_bucket(key), added, is_exempt)
        self._write(key, value, added)

    @_noting_failure
    def delete(self, key: bytes) -> None:
        """Delete `key` if it exists."""
        key = self._checked_key(key)
        freed = self._table.key_bytes(key)
        if freed is not None:
            self._write(key, None, -freed)

    def scan(self, start: bytes = b"", end: bytes | None = None) -> Iterator[Row]:
        """Yield the keys and values of a range in order. Each step sees the changes that were made before it."""
        start, end = self._checked_range(start, end)
        count, has_more = _FIRST_BATCH_ROWS, True
        while has_more:
            batch, has_more = self._batch(start, end, count)
            count, change_count = min(4 * count, BATCH_ROWS_MAX), self._change_count
            for row in batch:
                yield row
                start = row[0] + b"\0"
                if self._change_count != change_count:
                    count, has_more = 1, True
                    break

    @_noting_failure
    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range. This is faster than a scan, but its time also grows with them."""
        return self._table.count(*self._checked_range(start, end))

    @_noting_failure
    def delete_range(self, start: bytes, end: bytes | None) -> None:
        """Delete a range. The update contains only its bounds."""
        bounds = self._checked_range(start, end)
        freed = list(self._bytes_by_bucket(*bounds))
        if freed:
            self._table.delete_range(*bounds)
            self._ranges.add(bounds)
            self._may_have_lost_values |= bool(self._values)
            for bucket, freed_bytes in freed:
                self._count_change(bucket, -freed_bytes)

    @_noting_failure
    def discard(self) -> None:
        """Undo the changes of this request."""
        self._table.roll_back()
        self._ranges.clear()
        self._values.clear()
        self._growth.clear()
        self._quota_bytes = self._former_quota_bytes
        self._change_count += 1

    def usage(self) -> tuple[int, int]:
        """Return the used bytes, which may exceed the quota, and the quota. This touches all buckets."""
        self._checked_range(b"", None)
        return self._used_before() + sum(self._growth.values()), self._quota_bytes

    def set_quota(self, quota_bytes: int) -> None:
        """Change the quota, or raise `ValueError`. This touches all buckets."""
        self._checked_range(b"", None)
        self._quota_bytes = checked_quota(quota_bytes)

    def require_within_label(self) -> None:
        """Raise the first `OutsideLabel` again, which a bare `except` in the service may have swallowed."""
        if self._missed_bucket is not None:
            raise OutsideLabel(self._missed_bucket)

    def require_no_failure(self) -> None:
        """Raise an error of SQLite that the service has caught. It may have undone the request's earlier changes."""
        if self._failure is not None:
            raise self._failure

    def as_update(self) -> Update:
        """Return the changes so far."""
        if not self._ranges and not self._values and self._quota_bytes == self._former_quota_bytes:
            return NO_CHANGE
        # A range may have deleted a value that this request wrote.
        value_of = self._table.get if self._may_have_lost_values else self._values.__getitem__
        used = [(bucket, self._used(bucket)) for bucket in sorted(self._growth) if self._growth[bucket]]
        return Update(
            sorted(self._ranges, key=lambda bounds: (bounds[0], bounds[1] or b"")),
            [(key, value_of(key)) for key in sorted(self._values)],
            used,
            self._new_quota(used) if self._buckets == ALL_BUCKETS else None,
        )

    def _new_quota(self, used: list[tuple[int, int]]) -> Quota | None:
        """Return new shares if a growing bucket has exceeded its share, or if the total has changed; see `quota`."""
        exhausted = [bucket for bucket, size in used if size > self._quota.shares[bucket] and self._growth[bucket] > 0]
        if not exhausted and self._quota_bytes == self._quota.total_bytes:
            return None
        return divide(self._quota_bytes, [self._used(bucket) for bucket in range(BUCKET_COUNT)], exhausted)

    def _require_room(self, bucket: int, added_bytes: int, is_exempt: bool) -> None:
        if self._buckets != ALL_BUCKETS:
            if self._used(bucket) + added_bytes > self._quota.shares[bucket]:
                # Only a request with all buckets may exceed a share, so report a bucket that the label lacks.
                raise self._miss(next(other for other in range(BUCKET_COUNT) if not self._buckets >> other & 1))
        elif not is_exempt:
            growth_bytes = sum(self._growth.values()) + added_bytes
            if growth_bytes > 0 and self._used_before() + growth_bytes > self._quota_bytes:
                self.refused_at_bytes = self._former_quota_bytes - self._used_before()
                raise StoreFull(f"the store has reached its quota of {self._quota_bytes} bytes")

    def _miss(self, bucket: int) -> OutsideLabel:
        if self._missed_bucket is None:
            self._missed_bucket = bucket
        return OutsideLabel(bucket)

    def _used_before(self) -> int:
        if self._former_used_bytes is None:
            self._former_used_bytes = self._table.total_bytes()
        return self._former_used_bytes

    def _used(self, bucket: int) -> int:
        return self._table.bucket_bytes(bucket) + self._growth.get(bucket, 0)

    def _bytes_by_bucket(self, start: bytes, end: bytes | None) -> Iterator[tuple[int, int]]:
        """Yield the bucket and the used bytes for each first byte that the keys of a range have."""
        while True:
            found, _ = self._batch(start, end, 1)
            if not found:
                return
            key = found[0][0]
            first_byte = key[0] if key else 0
            if first_byte == 0xFF or (end is not None and end[0] == first_byte):
                yield key_bucket(key), self._table.range_bytes(key, end)
                return
            start = bytes([first_byte + 1])
            yield key_bucket(key), self._table.range_bytes(key, start)

    @_noting_failure
    def _batch(self, start: bytes, end: bytes | None, count: int) -> tuple[list[Row], bool]:
        """Return up to `count` rows from the beginning of a range, and whether more may follow."""
        rows, size = [], 0
        with closing(self._table.scan(start, end)) as found:
            for row in found:
                rows.append(row)
                size += len(row[0]) + len(row[1])
                if len(rows) == count or size >= BATCH_BYTES:
                    return rows, True
        return rows, False

    def _write(self, key: bytes, value: bytes | None, added_bytes: int) -> None:
        self._table.write(key, value)
        self._values[key] = value
        self._count_change(key_bucket(key), added_bytes)

    def _count_change(self, bucket: int, added_bytes: int) -> None:
        self._growth[bucket] = self._growth.get(bucket, 0) + added_bytes
        self._change_count += 1

    def _checked_key(self, key: bytes) -> bytes:
        key = _as_bytes(key)
        if self._buckets != ALL_BUCKETS and not self._buckets >> key_bucket(key) & 1:
            raise self._miss(key_bucket(key))
        return key

    def _checked_range(self, start: bytes, end: bytes | None) -> Pair:
        """Return the bounds as bytes. Raise `OutsideLabel` if the range reaches a bucket that the label lacks."""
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
        raise ValueError(f"the quota is {quota_bytes!r}; set it to a number of bytes from 1 to {QUOTA_BYTES_MAX}")
    return quota_bytes


def _as_bytes(data: bytes) -> bytes:
    """Raise `TypeError` for text and numbers, which SQLite would store and sort differently."""
    return data if type(data) is bytes else bytes(memoryview(data))
