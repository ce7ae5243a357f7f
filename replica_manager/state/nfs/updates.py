"""Names the NFS call behind an archived update. No I/O.

The name comes from the changed rows, because only those are archived in every mode. They do not say whether a deleted
entry was a directory, so RMDIR appears as REMOVE.
"""

import struct
from collections import defaultdict

from exec_wrapper.nfs import layout
from exec_wrapper.nfs.recent_replies import results_in
from exec_wrapper.protocol.nfs.constants import FileType, Status
from exec_wrapper.protocol.nfs.handles import ROOT_NUMBER
from exec_wrapper.records.encoding import decode_update, is_uncounted

_CREATED_BY: dict[int, str] = {FileType.REGULAR: "CREATE", FileType.DIRECTORY: "MKDIR", FileType.SYMLINK: "SYMLINK"}
# The results of WRITE, and how those of any change of a file begin: the status, and the former size.
_WRITTEN, _BEFORE = struct.Struct(">120xI12x"), struct.Struct(">8xQ")
_SETATTR_BYTES = 120
_Rows = defaultdict[bytes, list[tuple[int, bytes, bytes]]]


def describe_update(update: bytes) -> str:
    """Return a line such as `NFS: REMOVE 'report' in inode 135`; empty if this is no update of the NFS service."""
    written: _Rows = defaultdict(list)
    deleted: _Rows = defaultdict(list)
    try:
        for key, value in decode_update(update).values:
            kind, number, rest = layout.split_key(key)
            if kind != layout.REPLY or is_uncounted(key):
                (deleted if value is None else written)[kind].append((number, rest, value or b""))
        return f"NFS: {_call(written, deleted)}" if written[layout.REPLY] else ""
    except ValueError, LookupError, struct.error:
        return ""


def _call(written: _Rows, deleted: _Rows) -> str:
    """Infer the call from the names that it has added and removed, or else from the size of its stored reply."""
    results = results_in(written[layout.REPLY][0][2])
    inodes = {number: layout.decode_inode(number, value) for number, _, value in written[layout.INODE]}
    new, old = ([_entry(*row[:2]) for row in rows[layout.NAME]] for rows in (written, deleted))
    if not inodes:
        status = Status(int.from_bytes(results[:4]))
        return "a call that changed no file" + (f" ({status.name})" if status else "")
    if old:
        return f"RENAME {old[0]} to {new[0]}" if new else f"REMOVE {old[0]}"
    if new:
        inode = inodes[layout.decode_name_row(written[layout.NAME][0][2])[0]]
        if not written[layout.SERIAL]:
            return f"LINK {_file(inode.number)} as {new[0]}"
        return f"{_CREATED_BY.get(inode.type, 'MKNOD')} {new[0]} as {_file(inode.number)}"
    (inode,) = inodes.values()
    if len(results) == _WRITTEN.size:
        return f"WRITE {_file(inode.number)}, length {_WRITTEN.unpack(results)[0]}"
    if len(results) != _SETATTR_BYTES:
        return f"CREATE over {_file(inode.number)}, size {inode.size}"
    if _BEFORE.unpack_from(results)[0] != inode.size:
        return f"SETATTR {_file(inode.number)}, size {inode.size}"
    return f"SETATTR {_file(inode.number)}, mode {inode.mode:o}, owner {inode.uid}:{inode.gid}"


def _entry(directory: int, name: bytes) -> str:
    return f"{name.decode(errors='replace')!r} in {_file(directory)}"


def _file(number: int) -> str:
    return "/" if number == ROOT_NUMBER else f"inode {number}"
