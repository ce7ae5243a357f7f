"""Turns the rows of the NFS service into a directory tree.

The rows are untrusted, and this code usually runs as root. Each directory is therefore first built as `STAGE/NUMBER` in
a private directory, and moved into its parent at the end, the deepest first. Every path is `STAGE/NUMBER` or
`STAGE/NUMBER/NAME`, where the name is a single component that is created exclusively. No path leads through a symbolic
link, and none grows with the depth of the tree.
"""

import contextlib
import errno
import os
import stat
import struct
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from exec_wrapper.nfs import layout
from exec_wrapper.nfs.layout import BLOCK_BYTES, Inode, decode_number, encode_number
from exec_wrapper.protocol.nfs.constants import NAME_BYTES_MAX, FileType
from exec_wrapper.protocol.nfs.handles import ROOT_NUMBER
from replica_manager.services.errors import ServiceError
from replica_manager.state.nfs.table import MODE_BY_TYPE, Table

_NO_ID: Final = 2**32 - 1
"""`chown` takes this for "unchanged", which would leave a set-user-id program to root."""
_NOBODY: Final = 65534
_REFUSALS: Final = frozenset(
    (
        errno.EFBIG,
        errno.EMLINK,
        errno.ENAMETOOLONG,
        errno.EILSEQ,
        errno.EINVAL,
        errno.EPERM,
        errno.ENOTSUP,
        errno.EEXIST,
    )
)
"""With these errors, a file system refuses one file for its size, name, type or links, and may take the others."""
_Names = tuple[bytes, ...]
_RIGHTS = "owner or mode"


def unpack_tree(rows: Table, tree: Path, scratch: Path, tell: Callable[[str], None], paths: Sequence[str] = ()) -> int:
    """Create `tree`. Its parent and `scratch` must be on one file system, and closed to other users.

    With `paths`, only these paths within the export are written. Return the number of files that are missing from the
    tree, whose names `tell` gets, or that have lost their owner or mode.

    Raises:
        ServiceError: the rows are not a valid file system, or the target takes no more files.
    """
    (scratch / "stage").mkdir(0o700)
    with contextlib.closing(Table(scratch / "walk")) as walk:
        unpacker = _Unpacker(rows, walk, scratch / "stage", tell, paths)
        try:
            _remove_default_acl(scratch / "stage")
            unpacker.run(tree)
        except OSError as error:
            hint = "Owners need root, and the file system must have room. To dump only a part, use --path."
            raise ServiceError(f"{unpacker.path()!r} cannot be dumped: {error.strerror}.", hint) from error
        except (ValueError, OverflowError, struct.error) as error:
            hint = "Nothing was written. Dump another disk or an older backup."
            raise ServiceError(f"The state is damaged at {unpacker.path()!r}: {error}.", hint) from error
    for subject, count in unpacker.losses.items():
        tell(f"warning: files whose {subject} this file system has not kept: {count}; dump to another one to keep it")
    return unpacker.missing_count + unpacker.losses[_RIGHTS]


def _remove_default_acl(directory: Path) -> None:
    """Remove the default ACL. Every file would inherit it, and grant rights that it lacks in the cell."""
    try:
        os.removexattr(directory, "system.posix_acl_default")
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise


class _Unpacker:
    """Walks breadth first. `walk` holds the queue of directories, and the first parent and name of each inode."""

    def __init__(
        self, rows: Table, walk: Table, stage: Path, tell: Callable[[str], None], paths: Sequence[str]
    ) -> None:
        self._rows, self._walk, self._stage, self._tell = rows, walk, stage, tell
        self._directory_count = self.missing_count = 0
        wanted = [tuple(name for name in os.fsencode(path).split(b"/") if name not in (b"", b".")) for path in paths]
        self._wanted: dict[int, list[_Names]] = {ROOT_NUMBER: wanted}
        """The wanted paths below each directory on the way to one."""
        self.losses: Counter[str] = Counter()
        self._entry = (ROOT_NUMBER, b"")
        """The parent and the name that are being dumped."""

    def run(self, tree: Path) -> None:
        if (root := self._load(ROOT_NUMBER)).type != FileType.DIRECTORY:
            raise ValueError("the root is not a directory")
        self._add(root)
        position = 0
        while position < self._directory_count:
            self._fill(self._directory_at(position))
            position += 1
        for position in reversed(range(self._directory_count)):
            number = self._directory_at(position)
            self._entry = self._first_entry(number)
            path = self._staged(*self._entry) if position else tree
            self._staged(number).rename(path)
            self._set_attributes(path, self._load(number))

    def path(self) -> str:
        """Return the path in the export that is being dumped."""
        parent, path = self._entry
        while parent != ROOT_NUMBER:
            parent, name = self._first_entry(parent)
            path = name + b"/" + path
        return "/" + os.fsdecode(path)

    def _fill(self, directory: int) -> None:
        """Dump the wanted entries of a directory. A wanted path is a tuple of names, and `()` means everything."""
        wanted = self._wanted.pop(directory, None) or [()]
        absent = set(filter(None, wanted))
        for key, value in self._rows.scan(*layout.cookie_range(directory)):
            number, name = layout.decode_cookie_row(value)
            if not (below := [path[1:] for path in wanted if path[:1] in ((), (name,))]):
                continue
            self._entry = (directory, name[:NAME_BYTES_MAX])
            if name in (b"", b".", b"..") or b"/" in name or b"\0" in name or len(name) > NAME_BYTES_MAX:
                raise ValueError("the name is invalid")
            inode = self._load(number)
            if inode.type != FileType.DIRECTORY:
                below = [path for path in below if not path]
            elif any(below):
                self._wanted[number] = below
            absent -= {(name, *path) for path in below}
            if below:
                self._dump_entry(inode, decode_number(key[-8:]))
        for path in sorted(absent):
            self._entry = (directory, b"/".join(path))
            self._leave_out("The export has no such path; give it without the export's own path, and without links")

    def _dump_entry(self, inode: Inode, cookie: int) -> None:
        path, is_link = self._staged(*self._entry), bool(self._walk.get(b"entry %d" % inode.number))
        if is_link and inode.type == FileType.DIRECTORY:
            raise ValueError("the directory has a second name")
        try:
            if is_link:
                os.link(self._staged(*self._first_entry(inode.number)), path, follow_symlinks=False)
                return
            self._create(path, inode)
        except OSError as error:
            if error.errno not in _REFUSALS:
                raise
            if error.errno != errno.EEXIST:
                if os.path.lexists(path):
                    path.unlink()  # An empty file would pass for the real one.
            elif self._rows.get(layout.name_key(*self._entry)) != layout.encode_name_row(inode.number, cookie):
                raise  # The state has the name twice. Otherwise, this file system ignores case.
            self._leave_out(str(error.strerror))
            return
        if inode.type != FileType.DIRECTORY:
            self._set_attributes(path, inode)
        self._add(inode)

    def _leave_out(self, reason: str) -> None:
        self.missing_count += 1
        self._tell(f"warning: {self.path()!r} is not in the dump: {reason}")

    def _add(self, inode: Inode) -> None:
        self._walk.put(b"entry %d" % inode.number, layout.encode_cookie_row(*self._entry))
        if inode.type == FileType.DIRECTORY:
            self._staged(inode.number).mkdir(0o700)
            self._walk.put(b"directory %d" % self._directory_count, encode_number(inode.number))
            self._directory_count += 1

    def _create(self, path: Path, inode: Inode) -> None:
        if inode.type == FileType.DIRECTORY:
            path.mkdir(0o700)  # It reserves the name for the staged directory.
        elif inode.type == FileType.REGULAR:
            self._write(path, inode)
        elif inode.type == FileType.SYMLINK:
            path.symlink_to(os.fsdecode(self._rows.get(layout.block_key(inode.number, 0))))
        elif inode.type in MODE_BY_TYPE:
            if max(inode.major, inode.minor) >= 2**31:
                raise OSError(errno.EINVAL, "The device number is too large")
            os.mknod(path, MODE_BY_TYPE[inode.type], os.makedev(inode.major, inode.minor))
        else:
            raise ValueError(f"the file type {inode.type} is unknown")

    def _write(self, path: Path, inode: Inode) -> None:
        with path.open("xb") as file:
            file.truncate(inode.size)
            for key, block in self._rows.scan(*layout.block_range(inode.number)):
                offset = decode_number(layout.split_key(key)[2]) * BLOCK_BYTES
                if len(block) > min(BLOCK_BYTES, inode.size - offset):
                    raise ValueError(f"the block at byte {offset} does not fit the file")
                file.seek(offset)
                file.write(block)

    def _set_attributes(self, path: Path, inode: Inode) -> None:
        if _NO_ID in (inode.uid, inode.gid):
            self._tell(f"note: {self.path()!r} belongs to the invalid id {_NO_ID}, which becomes {_NOBODY}")
        uid, gid = (_NOBODY if number == _NO_ID else number for number in (inode.uid, inode.gid))
        os.chown(path, uid, gid, follow_symlinks=False)  # First, because it clears the set-user-id bit.
        if inode.type != FileType.SYMLINK:
            path.chmod(inode.mode)
        os.utime(path, ns=(inode.atime_ns, inode.mtime_ns), follow_symlinks=False)
        # These calls also succeed on a file system that ignores owners, or whose times end in 2038.
        kept = path.lstat()
        is_mode_kept = inode.type == FileType.SYMLINK or stat.S_IMODE(kept.st_mode) == inode.mode
        if (kept.st_uid, kept.st_gid) != (uid, gid) or not is_mode_kept:
            self.losses[_RIGHTS] += 1
        if (kept.st_atime_ns, kept.st_mtime_ns) != (inode.atime_ns, inode.mtime_ns):
            self.losses["exact time"] += 1

    def _load(self, number: int) -> Inode:
        if value := self._rows.get(layout.inode_key(number)):
            return layout.decode_inode(number, value)
        if number != ROOT_NUMBER:
            raise ValueError(f"inode {number} is missing")
        return layout.EMPTY_ROOT

    def _directory_at(self, position: int) -> int:
        return decode_number(self._walk.get(b"directory %d" % position))

    def _first_entry(self, number: int) -> tuple[int, bytes]:
        return layout.decode_cookie_row(self._walk.get(b"entry %d" % number))

    def _staged(self, directory: int, name: bytes = b"") -> Path:
        return self._stage / str(directory) / os.fsdecode(name)
