"""Reads the release and the functions of a Go program. Even a stripped one has both, because its runtime needs them.

Source: Go's packages `debug/buildinfo` and `debug/gosym`.
"""

import mmap
import re
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

Data = bytes | bytearray | mmap.mmap
LOAD, INTERPRETER = 1, 3
EXECUTABLE, WRITABLE = 1, 2
_HEAD = re.compile(rb"\x7fELF\x02\x01.{10}[\x02\x03]\0\x3e\0.{44}", re.DOTALL)
"""The ELF header of a program for x86-64."""
_BUILD_INFO = re.compile(rb"\xff Go buildinf:\x08(.).{16}(.)", re.DOTALL)
_NOTE = b"\x04\0\0\0Go\0\0"
"""Most Go programs have this note in their first `_NOTES_BYTES`, even if they hide their release."""
_NOTES_BYTES = 8192
_NAME_BYTES_MAX = 200
_TABLE = re.compile(rb"\xf1\xff\xff\xff\0\0\x01\x08")
_EXIT = re.compile(re.escape(bytes.fromhex("8b7c2408 b8e7000000 0f05 c3")))
"""The code of `runtime.exit`."""


class Unrecognized(Exception):
    """A Go program cannot run in a cell. The text gives the reason, as a sentence that lacks the program's name."""


class Segment(NamedTuple):
    """A part of an ELF file."""

    kind: int
    flags: int
    start: int
    end: int


class Function(NamedTuple):
    """A function, and where its code is in the file."""

    name: str
    start: int
    end: int


@contextmanager
def mapped(path: str) -> Iterator[Data]:
    """Provide the content of a file, or nothing if it is not an ELF program. Raises `OSError`."""
    with open(path, "rb") as file:
        if not _HEAD.match(file.read(64)):
            yield b""
            return
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            yield data


def segments(data: Data) -> list[Segment]:
    """Return the segments of a program for x86-64, and an empty list for any other data."""
    if not _HEAD.match(data[:64]):
        return []
    table, size, count = struct.unpack_from("<Q14xHH", data, 32)  # e_phoff, e_phentsize, e_phnum
    places = (table + size * index for index in range(count))
    found = (struct.unpack_from("<IIQ16xQ", data, place) for place in places if place + 40 <= len(data))
    return [
        Segment(kind, flags, min(start, len(data)), min(start + size, len(data))) for kind, flags, start, size in found
    ]


def release_of(data: Data) -> str:
    """Return the release that has built a program, such as `go1.24.3`. The result is empty if it is not in Go."""
    for place in _data_sections(data):
        found = _BUILD_INFO.match(data, place)
        if not found:
            continue
        flags, length = found[1][0], found[2][0]
        if not flags & 2:  # The text does not follow here.
            return "go1.17 or earlier"
        text = data[found.end() : found.end() + length][:60].decode("latin-1")
        return re.sub(r"[^ -~]", "?", text) or "?"
    return "an unknown release" if _NOTE in data[:_NOTES_BYTES] else ""


def _data_sections(data: Data) -> list[int]:
    """Return where the build information may begin. A program without sections has it first among its data."""
    places = [segment.start for segment in segments(data) if segment.kind == LOAD and segment.flags & WRITABLE]
    # e_shoff, e_shentsize, e_shnum
    table, size, count = struct.unpack_from("<Q10xHH", data, 40) if places else (0, 0, 0)
    heads = (table + size * index for index in range(count))
    found = (struct.unpack_from("<8xQ8xQ", data, head) for head in heads if head + 32 <= len(data))
    return places + [start for flags, start in found if flags & 1 and start < len(data)]  # The writable sections.


def functions(data: Data) -> list[Function]:
    """Return all functions. Raises `Unrecognized`."""
    code = [segment for segment in segments(data) if segment.kind == LOAD and segment.flags & EXECUTABLE]
    exits = [found.start() for segment in code for found in _EXIT.finditer(data, segment.start, segment.end)]
    tables = [table for found in _TABLE.finditer(data) if (table := _read_table(data, found.start()))]
    if len(tables) != 1 or len(exits) != 1:
        raise Unrecognized("has no table of its functions, or several; it may be obfuscated, or embed another program")
    # The table's offsets count from the start of Go's code. The file may have that address only in a relocation, so
    # derive it from where `runtime.exit` is.
    start = next((exits[0] - function.start for function in tables[0] if function.name == "runtime.exit"), -1)
    if start < 0 or start + tables[0][-1].end > len(data):
        raise Unrecognized("has a table of functions that does not match its code")
    return [Function(name, start + first, start + end) for name, first, end in tables[0]]


def _read_table(data: Data, head: int) -> list[Function]:
    """Parse the function table (`pclntab`) at `head`. Return nothing if the bytes only happen to look like one."""
    if head + 72 > len(data):
        return []
    count, _, _, names, _, _, _, table = struct.unpack_from("<8Q", data, head + 8)
    names, table = head + names, head + table
    if not (head < names < table and table + 8 * count + 4 <= len(data)):
        return []
    words = struct.unpack_from(f"<{2 * count + 1}I", data, table)
    found = []
    for start, place, end in zip(words[::2], words[1::2], words[2::2], strict=False):
        name = names + int.from_bytes(data[table + place + 4 : table + place + 8], "little")
        if end < start or name >= table:
            return []
        found.append(Function(data[name : name + _NAME_BYTES_MAX].partition(b"\0")[0].decode("latin-1"), start, end))
    return found
