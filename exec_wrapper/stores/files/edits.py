"""The encoding of a file store's updates and states. No I/O.

An update is a list of edits in the order of their paths, so a directory precedes its content. A state is a series of
edits to an empty directory, one per record. Paths are bytes, relative to the store's directory.

Inode numbers, access times, and the times of symbolic links are not state.
"""

import hashlib
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.store import StoreError

ABSENT, FILE, DIRECTORY, SYMLINK, UNSUPPORTED = b"-", b"f", b"d", b"l", b"?"
PATH_BYTES_MAX = 1024
"""Leaves space for the store's own path within PATH_MAX, and bounds the depth of a tree."""
_METADATA = struct.Struct(">cHIIqIQ")
_OFFSET = struct.Struct(">Q")
_NS_PER_S = 10**9


class Entry(NamedTuple):
    """The type and metadata of a path, without file content."""

    kind: bytes
    mode: int = 0
    uid: int = 0
    gid: int = 0
    mtime_ns: int = 0
    """For a directory, 0 if it is unknown."""
    size: int = 0
    target: bytes = b""
    """The target of a symbolic link. For `UNSUPPORTED`, the reason."""
    born_ns: int = 0
    """When a request has created the file, or 0."""


NO_ENTRY = Entry(ABSENT)


class Edit(NamedTuple):
    """Sets the entry of a path. An entry of another kind is removed recursively; a file keeps its unwritten bytes."""

    path: bytes
    entry: Entry
    extents: Sequence[tuple[int, bytes]] = ()
    """Offsets and bytes to write."""
    source: bytes = b""
    """If not empty, the file's content is that of this path, which the same update removes."""


def encode_edit(edit: Edit) -> bytes:
    """Return the canonical bytes of an edit."""
    entry = edit.entry
    seconds, nanoseconds = divmod(entry.mtime_ns, _NS_PER_S)
    metadata = _METADATA.pack(entry.kind, entry.mode, entry.uid, entry.gid, seconds, nanoseconds, entry.size)
    metadata += _OFFSET.pack(entry.born_ns) if entry.born_ns else b""
    fields = [edit.path, metadata, entry.target or edit.source]
    for offset, data in edit.extents:
        fields += [_OFFSET.pack(offset), data]
    return pack_fields(fields)


def decode_edit(record: bytes) -> Edit:
    """Reverse `encode_edit`.

    Raises:
        StoreError: the record is malformed, or its path leaves the directory.
    """
    fields = unpack_fields(record)
    try:
        path, metadata, link = fields[:3]
        kind, mode, uid, gid, seconds, nanoseconds, size = _METADATA.unpack_from(metadata)
        (born_ns,) = _OFFSET.unpack(metadata[_METADATA.size :] or bytes(_OFFSET.size))
        extents = [(_OFFSET.unpack(fields[index])[0], fields[index + 1]) for index in range(3, len(fields), 2)]
    except (ValueError, IndexError, struct.error) as error:
        raise StoreError("a file edit in an update or snapshot is malformed") from error
    if len(path) > PATH_BYTES_MAX or b"\0" in path or {b"", b".", b".."}.intersection(path.split(b"/")):
        raise StoreError(f"the path {display(path[:200])} is not inside the store")
    is_valid = kind in (ABSENT, FILE, DIRECTORY, SYMLINK) and mode <= 0o7777 and size < 1 << 62 and b"\0" not in link
    if not is_valid or any(offset + len(data) > size for offset, data in extents):
        raise StoreError(f"the edit of {display(path)} is malformed")
    mtime_ns = seconds * _NS_PER_S + nanoseconds
    entry = Entry(kind, mode, uid, gid, mtime_ns, size, link if kind == SYMLINK else b"", born_ns)
    return Edit(path, entry, extents, link if kind == FILE else b"")


def encode_update(edits: Iterable[Edit]) -> bytes:
    """Return the update that consists of `edits`."""
    return pack_fields(map(encode_edit, edits))


def decode_update(update: bytes) -> list[Edit]:
    """Reverse `encode_update`."""
    return [decode_edit(record) for record in unpack_fields(update)]


def parent_of(path: bytes) -> bytes:
    """Return the directory of a path; empty at the top level."""
    return path.rpartition(b"/")[0]


def join(directory: bytes, name: bytes) -> bytes:
    """Reverse `parent_of`."""
    return directory + b"/" + name if directory else name


def display(path: bytes) -> str:
    """Return a path as one line of printable text. Clients choose the names of uploads."""
    text = path.decode(errors="backslashreplace")
    return text if text.isprintable() else text.encode("unicode_escape").decode()


def describe_edits(edits: Iterable[Edit], content_bytes_max: int = 4 << 20) -> Iterator[tuple[str, bytes]]:
    """Yield a label and a value for the metadata of each path, and for the bytes written to each file.

    Bytes beyond `content_bytes_max` in one file are represented by their digest.
    """
    for path, group in groupby(edits, key=lambda edit: edit.path):
        content, rest = bytearray(), hashlib.sha256()
        for edit in group:
            for _, data in edit.extents:
                kept_bytes = content_bytes_max - len(content)
                content += data[:kept_bytes]
                rest.update(data[kept_bytes:])
        if len(content) == content_bytes_max:
            content += b" ... sha256 " + rest.hexdigest().encode()
        if content:
            yield f"file {display(path)}", bytes(content)
        yield f"file {display(path)} (metadata)", _describe_entry(edit.entry, edit.source)


def _describe_entry(entry: Entry, source: bytes) -> bytes:
    if entry.kind == ABSENT:
        return b"removed"
    owner = b"owner=%d:%d" % (entry.uid, entry.gid)
    if entry.kind == SYMLINK:
        return b"symlink %s target=%s" % (owner, entry.target)
    if entry.kind == DIRECTORY:
        return b"directory %s mode=%o%s" % (owner, entry.mode, _describe_time(b"mtime", entry.mtime_ns))
    text = b"%s mode=%o size=%d mtime=%d.%09d" % (owner, entry.mode, entry.size, *divmod(entry.mtime_ns, _NS_PER_S))
    text += _describe_time(b"born", entry.born_ns)
    return text + b" from=" + source if source else text


def _describe_time(name: bytes, time_ns: int) -> bytes:
    return b" %s=%d.%09d" % (name, *divmod(time_ns, _NS_PER_S)) if time_ns else b""
