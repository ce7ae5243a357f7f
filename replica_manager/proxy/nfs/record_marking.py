"""Finds the RPC calls in a TCP stream. No I/O. Source: RFC 5531, section 11."""

from exec_wrapper.protocol.nfs.constants import TRANSFER_BYTES_MAX
from exec_wrapper.protocol.nfs.rpc import CALL, LAST_FRAGMENT

RECORD_BYTES_MIN = 40
"""A call without credentials or arguments."""
RECORD_BYTES_MAX = TRANSFER_BYTES_MAX + 2048
"""The largest WRITE, with the largest header."""
FRAGMENTS_MAX = 1024
"""Empty fragments could otherwise continue for ever."""
_MARK_BYTES = 4


class RecordError(Exception):
    """Raised if a client sends something other than RPC calls of a permitted size. Its connection must end."""


class RecordReader:
    """Joins the fragments of the records on one connection."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._fragments: list[bytearray] = []
        self._record_bytes = 0
        self.missing_bytes = 0
        """What the current fragment lacked at the last `take`, if its size was known."""

    @property
    def is_empty(self) -> bool:
        """Whether no further record has begun."""
        return not self._buffer and not self._fragments

    def feed(self, data: bytes | memoryview) -> None:
        """Add received bytes."""
        self._buffer += data

    def take(self) -> bytes | None:
        """Return the next call if it is complete, or raise `RecordError`."""
        while len(self._buffer) >= _MARK_BYTES:
            is_last, size = divmod(int.from_bytes(self._buffer[:_MARK_BYTES]), LAST_FRAGMENT)
            if self._record_bytes + size > RECORD_BYTES_MAX:
                raise RecordError(f"it does not speak RPC, or has sent a call of more than {RECORD_BYTES_MAX} bytes")
            if len(self._fragments) == FRAGMENTS_MAX:
                raise RecordError(f"it has sent a call in more than {FRAGMENTS_MAX} fragments")
            end = _MARK_BYTES + size
            self.missing_bytes = max(0, end - len(self._buffer))
            if self.missing_bytes:
                break
            self._fragments.append(self._buffer[_MARK_BYTES:end])
            self._record_bytes += size
            del self._buffer[:end]
            if is_last:
                return self._join()
        return None

    def _join(self) -> bytes:
        record, self._fragments, self._record_bytes = b"".join(self._fragments), [], 0
        if len(record) < RECORD_BYTES_MIN or int.from_bytes(record[4:8]) != CALL:
            raise RecordError("it has sent a record that is not an RPC call")
        return record


def marked(record: bytes) -> bytes:
    """Return a record as one fragment."""
    return (LAST_FRAGMENT | len(record)).to_bytes(_MARK_BYTES) + record
