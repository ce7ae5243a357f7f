"""What the two SQL stores share: limits, batches of rows, and the net effect of row changes.

A record is a list of packed fields; the first names its kind. A state is a series of records, and an update is a
list of records.
"""

import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import IO

from exec_wrapper.stores.fields import pack_fields, read_fields
from exec_wrapper.stores.store import CannotResume, UnsupportedChange

BATCH_BYTES = 256 * 1024
"""Rows are grouped into records and statements of about this size."""
SCHEMA_CHANGE_BYTES_MAX = 8 * 1024 * 1024
"""Up to this size, the update of a schema change may also replace tables that the change only mentions."""
REORDERED_TABLE_BYTES_MAX = 512 * 1024
"""Tables up to this size are kept in canonical physical order. Rewriting one takes up to about 20 ms."""
TRANSACTION_END_TIMEOUT_S = 2.0
"""How long to wait for open transactions to end. The rollback after a disconnect can lag behind the reply."""
_SPOOL_READ_BYTES = 8192

Records = Callable[[], Iterator[bytes]]
"""Records that can be read more than once."""


class OutdatedDatabase(CannotResume):
    """The database has returned to the mark and can be dumped, but has the triggers and indexes of another release."""


def batches(rows: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Group rows into batches. A batch ends with the row that brings it to `BATCH_BYTES`."""
    batch: list[bytes] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row) + 4
        if size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def net_effect(removed: Iterable[bytes], added: Iterable[bytes]) -> tuple[list[bytes], list[bytes]]:
    """Return the rows of one table that are gone and those that are new, sorted.

    The result does not depend on the order in which the server visited the rows, which varies with its query plans.
    """
    gone, new = list(removed), list(added)
    if set(gone).isdisjoint(new):
        return sorted(gone), sorted(new)
    balance = Counter(new)
    balance.subtract(gone)
    return sorted((-balance).elements()), sorted((+balance).elements())


def limit_schema_change(records: Iterable[bytes], what: str, bytes_max: int | None = None) -> list[bytes]:
    """Collect the records that represent the schema change `what`, unless they are too large for an update."""
    collected, size = [], 0
    for record in records:
        collected.append(record)
        size += len(record)
        require_fit(size, what, bytes_max or SCHEMA_CHANGE_BYTES_MAX)
    return collected


def require_fit(size: int, what: str, bytes_max: int) -> None:
    """Raise `UnsupportedChange` if the schema change `what` is too large for an update."""
    if size > bytes_max:
        raise UnsupportedChange(
            f"the schema change ({what}) needs an update of more than {bytes_max} bytes; "
            "raise [limits] frame_bytes_max, or run it"
            " with `spare service upgrade`"
        )


class Spool:
    """Keeps lists of records in a temporary file. Any number of them can be read at the same time."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    def add(self, records: Iterable[bytes]) -> Records:
        """Write a list."""
        start = self._file.tell()
        self._file.writelines(map(pack_fields, batches(records)))
        self._file.flush()
        descriptor, end, step = self._file.fileno(), self._file.tell(), _SPOOL_READ_BYTES
        return lambda: read_fields(os.pread(descriptor, min(step, end - at), at) for at in range(start, end, step))


@contextmanager
def spooled(records: Iterable[bytes]) -> Iterator[Iterator[bytes]]:
    """Read all records into a temporary file, and provide an iterator that reads them back."""
    with tempfile.TemporaryFile() as file:
        yield Spool(file).add(records)()


def number_repeats(items: Iterable[tuple[str, bytes]]) -> Iterator[tuple[str, bytes]]:
    """Make labels unique; rows are named by their first column, which need not be a key."""
    seen: dict[str, int] = {}
    for label, value in items:
        count = seen[label] = seen.get(label, 0) + 1
        yield label if count == 1 else f"{label} ({count})", value


def text(data: bytes) -> str:
    """Decode a name or a value for use in a message."""
    return data.decode("utf-8", "replace")
