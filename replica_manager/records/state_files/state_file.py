"""The state file format, and the only code that parses it. No I/O: the bytes come from a `ByteSource`.

docs/internals/formats/state-files.md describes the layout byte by byte. Two digests protect each part. The part's own
digest also covers its index and length, so an error can name the first damaged part. The digest in the end record is
the content digest of the whole state, which `spare checkpoint` also prints.
"""

from array import array
from dataclasses import dataclass
from hashlib import sha256
from struct import Struct
from typing import Final, NamedTuple, Protocol

import msgspec

from exec_wrapper.protocol.wire import StatePart
from replica_manager.protocol.state_digest import StateOrderError, StateReader
from replica_manager.records.state_files.errors import NotAStateFile, StateFileDamaged

MAGIC: Final = b"\xf5SPST\r\n\x1a"
"""Not valid text, and altered by any line-ending conversion, so that both mistakes are detected."""
VERSION: Final = 1
HEAD_BYTES_MAX: Final = 64 * 1024
PART_BYTES_MAX: Final = 1 << 30
"""Larger than any frame in use, and small enough that a part's length never starts with the end mark's 0xff."""
IMPORT_POINT: Final = 1
"""The snapshot position of an imported state: just before the first log entry of the new cell."""

_HEAD: Final = Struct(">8sHI32s")
_PART: Final = Struct(">I32s")
_PLACE: Final = Struct(">II")
_END: Final = Struct(">4sI32s32s")
_END_MARK: Final = b"\xff\xff\xff\xff"


class StateHead(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The header of a state file. It is not voted on, and the content digest covers only the parts."""

    cell: str
    """The name of the cell that exported the state."""
    service: str
    """The service name that the domains report; empty if unknown."""
    state_format: int
    part_bytes_max: int
    """The part size at which the service had to split its snapshot. Invariant: no part is longer."""
    point: int
    """The snapshot position: the state includes all entries below this sequence number."""
    at_us: int
    """The time of the export on the exporting server's clock, in microseconds since 1970-01-01 UTC."""
    service_time_us: int = 0
    """The agreed time of the newest request in the state, in the same unit; 0 if there was no request."""


class ByteSource(Protocol):
    """Random access to a file of fixed size."""

    @property
    def size(self) -> int:
        """The size of the file in bytes."""

    def read(self, offset: int, count: int) -> bytes:
        """Return `count` bytes at `offset`, or fewer if the file ends first.

        Raises:
            OSError: the file cannot be read.
        """


class _End(NamedTuple):
    part_count: int
    content_digest: bytes


@dataclass(frozen=True, slots=True)
class StateFile:
    """A state file that was intact when it was verified."""

    head: StateHead
    content_digest: bytes
    part_digests: list[bytes]
    """The digest of each part, computed for a snapshot at `IMPORT_POINT`."""
    byte_count: int
    """The total size of all parts."""
    _source: ByteSource
    _offsets: array[int]

    @property
    def part_count(self) -> int:
        """The number of parts; at least 1."""
        return len(self.part_digests)

    def part(self, index: int) -> bytes:
        """Read a part, counted from 0. The file may have changed since it was verified, so check the part's digest.

        Raises:
            OSError: the file cannot be read.
        """
        begin, end = self._offsets[index : index + 2]
        return self._source.read(begin + _PART.size, end - begin - _PART.size)


# -- writing -----------------------------------------------------------------------------------------------------


def encode_head(head: StateHead) -> bytes:
    """Encode the file header."""
    body = msgspec.json.encode(head)
    return _HEAD.pack(MAGIC, VERSION, len(body), sha256(body).digest()) + body


def encode_part_head(index: int, data: bytes) -> bytes:
    """Encode the length and digest that precede the part with `index`, counted from 0."""
    return _PART.pack(len(data), _part_check(index, data))


def encode_end(part_count: int, content_digest: bytes) -> bytes:
    """Encode the end record."""
    return _END.pack(_END_MARK, part_count, content_digest, _end_check(part_count, content_digest))


def _part_check(index: int, data: bytes) -> bytes:
    return sha256(_PLACE.pack(index, len(data)) + data).digest()


def _end_check(part_count: int, content_digest: bytes) -> bytes:
    return sha256(b"end of a state file" + part_count.to_bytes(4) + content_digest).digest()


# -- reading -----------------------------------------------------------------------------------------------------


def read_state_file(source: ByteSource, name: str) -> StateFile:
    """Read and verify a whole state file.

    `name` is for error messages.

    Raises:
        NotAStateFile: the file is not a state file, or has another format version.
        StateFileDamaged: the file fails verification. The error names the damaged part.
        OSError: the file cannot be read.
    """
    return _Reading(source, name).read()


def read_summary(source: ByteSource, name: str) -> tuple[StateHead, bytes]:
    """Return the header and the stated content digest, without reading the parts. Raises like `read_state_file`."""
    return _Reading(source, name).read_summary()


class _Reading:
    """One verification pass over a file."""

    def __init__(self, source: ByteSource, name: str) -> None:
        self._source = source
        self._name = name
        self._end = self._read_end()
        self._limit = source.size if self._end is None else source.size - _END.size
        """The offset that no part may extend beyond."""

    def _read_end(self) -> _End | None:
        """Return the end record, ignoring its mark; None if the file is truncated or the record is damaged.

        Reading it first distinguishes a truncated file from a modified one, and provides the part count for errors.
        """
        record = self._source.read(max(0, self._source.size - _END.size), _END.size)
        if len(record) < _END.size:
            return None
        _, part_count, content_digest, check = _END.unpack(record)
        return _End(part_count, content_digest) if check == _end_check(part_count, content_digest) else None

    def read_summary(self) -> tuple[StateHead, bytes]:
        head, _ = self._read_head()
        if self._end is None:
            raise StateFileDamaged(self._name, "the end record is missing or damaged")
        return head, self._end.content_digest

    def read(self) -> StateFile:
        head, offset = self._read_head()
        reader, offsets = StateReader(IMPORT_POINT), array("Q", [offset])
        byte_count = 0
        while not self._is_at_end(offset, len(reader.part_digests)):
            index = len(reader.part_digests)
            data = self._read_part(offset, index)
            offset += _PART.size + len(data)
            byte_count += len(data)
            self._take(reader, StatePart(IMPORT_POINT, index, offset == self._limit, data))
            offsets.append(offset)
            if len(data) > head.part_bytes_max:
                raise self._damaged(index, f"has {len(data)} bytes, but the header allows {head.part_bytes_max}")
        self._compare_end(reader)
        return StateFile(head, reader.content_digest, reader.part_digests, byte_count, self._source, offsets)

    def _take(self, reader: StateReader, part: StatePart) -> None:
        try:
            reader.take(part)
        except StateOrderError as error:
            raise self._damaged(part.index, "exceeds the maximum number of parts in a state") from error

    def _read_head(self) -> tuple[StateHead, int]:
        fixed = self._source.read(0, _HEAD.size)
        if fixed[: len(MAGIC)] != MAGIC[: len(fixed)] or not fixed:
            raise NotAStateFile(f"{self._name} is not a state file")
        if len(fixed) < _HEAD.size:
            raise StateFileDamaged(self._name, "the header is truncated")
        _, version, length, check = _HEAD.unpack(fixed)
        if version != VERSION:
            raise NotAStateFile(
                f"{self._name} is a state file of version {version}, but this release reads only version {VERSION}"
            )
        is_long = length > HEAD_BYTES_MAX or _HEAD.size + length > self._limit
        if is_long and self._end is None:
            raise StateFileDamaged(self._name, "the header is truncated")
        body = b"" if is_long else self._source.read(_HEAD.size, length)
        if sha256(body).digest() != check:
            raise StateFileDamaged(self._name, "the header does not match its digest")
        try:
            return msgspec.json.decode(body, type=StateHead), _HEAD.size + length
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StateFileDamaged(self._name, f"the header cannot be decoded: {error}") from error

    def _is_at_end(self, offset: int, part_count: int) -> bool:
        """Return whether the end record starts at `offset`. Raise `StateFileDamaged` if the file ends incorrectly."""
        mark = self._source.read(offset, len(_END_MARK))
        rest = self._source.size - offset
        if self._end is not None and offset == self._limit:
            if mark != _END_MARK:
                raise StateFileDamaged(self._name, "the end record is damaged")
            return True
        if not mark:
            raise StateFileDamaged(self._name, f"the file ends after part {part_count}: the end record is missing")
        if mark != _END_MARK[: len(mark)]:
            return False
        if rest > _END.size:
            raise StateFileDamaged(self._name, f"{rest - _END.size} bytes follow the end record")
        raise StateFileDamaged(self._name, "the end record is " + ("damaged" if rest == _END.size else "truncated"))

    def _read_part(self, offset: int, index: int) -> bytes:
        fixed = self._source.read(offset, min(_PART.size, self._limit - offset))
        length, check = _PART.unpack(fixed) if len(fixed) == _PART.size else (0, b"")
        is_long = len(fixed) < _PART.size or length > PART_BYTES_MAX or offset + _PART.size + length > self._limit
        if is_long and self._end is None:
            raise self._damaged(index, "is truncated")
        data = b"" if is_long else self._source.read(offset + _PART.size, length)
        if is_long or _part_check(index, data) != check:
            raise self._damaged(index, "does not match its digest")
        return data

    def _damaged(self, index: int, what: str) -> StateFileDamaged:
        of = "" if self._end is None else f" of {self._end.part_count}"
        return StateFileDamaged(self._name, f"part {index + 1}{of} {what}", index + 1)

    def _compare_end(self, reader: StateReader) -> None:
        assert self._end is not None
        found = len(reader.part_digests)
        if found != self._end.part_count or not found:
            message = f"the end record counts {self._end.part_count} parts, but the file has {found}"
            raise StateFileDamaged(self._name, message)
        if reader.content_digest != self._end.content_digest:
            raise StateFileDamaged(self._name, "the digest in the end record does not match the parts")
