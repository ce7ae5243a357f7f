"""Turns a directory tree into the rows of the NFS service. A file loses its ACL only if nobody gains a right."""

import contextlib
import errno
import fcntl
import itertools
import os
import secrets
import stat
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from exec_wrapper.nfs import layout
from exec_wrapper.nfs.layout import BLOCK_BYTES, Inode, decode_number, encode_number
from exec_wrapper.protocol.nfs.constants import NAME_BYTES_MAX, FileType
from exec_wrapper.protocol.nfs.handles import ROOT_NUMBER, bucket_of, directory_bucket
from exec_wrapper.protocol.nfs.xdr import Reader, XdrError
from exec_wrapper.records.encoding import row_bytes
from replica_manager.services.errors import ServiceError
from replica_manager.state.nfs.table import MODE_BY_TYPE, Table

_TYPE_BY_MODE: Final = {mode: kind for kind, mode in MODE_BY_TYPE.items()}
_OPEN: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
_ACL: Final = "system.posix_acl_access"
_NFS_4_ACL: Final = "system.nfs4_acl"
_DEFAULT_ACL: Final = "system.posix_acl_default"
_HOST_LABEL: Final = "security.selinux"
"""A client labels the files of a mount itself."""
_USER, _OWNING_GROUP, _GROUP = 2, 4, 8
_CLASSES_OF_A_MODE: Final = (b"OWNER@", b"GROUP@", b"EVERYONE@")


def pack_tree(tree: Path, rows: Table, quota_bytes: int, scratch: Path, tell: Callable[[str], None]) -> None:
    """Fill the empty table `rows`. `tell` receives a note if ACLs have become modes.

    Raises:
        ServiceError: the tree exceeds the quota, or a file cannot be read, changes, or has what NFS 3 cannot hold.
    """
    with contextlib.closing(Table(scratch / "walk")) as walk:
        packer = _Packer(tree, rows, quota_bytes, walk)
        try:
            packer.run()
        except OSError as error:
            message = f"{str(tree / os.fsdecode(packer.path))!r} cannot be imported: {error.strerror}."
            raise ServiceError(message, "Stop the programs that write to the tree, and run this as root.") from error
        except AclNeeded as error:
            message = f"{str(tree / os.fsdecode(packer.path))!r} cannot be imported: {error}."
            hint = "The cell keeps no ACLs. Restrict the file with chmod, and remove the entry, as with `setfacl -b`."
            raise ServiceError(message, hint) from error
        except _WouldLose as error:
            reason, hint = error.args
            raise ServiceError(
                f"{str(tree / os.fsdecode(packer.path))!r} cannot be imported: {reason}.", hint
            ) from error
    for loss, count in packer.losses.items():
        tell(f"note: files with {loss}: {count}")


class _WouldLose(Exception):
    """Raised with a reason and a hint if a file has something that the service cannot store."""


class _Packer:
    """Walks breadth first. `walk` holds the queue of directories, and the numbers of files with several names."""

    def __init__(self, tree: Path, rows: Table, quota_bytes: int, walk: Table) -> None:
        self._tree, self._rows, self._walk = tree, rows, walk
        self._quota_bytes, self._used_bytes, self._directory_count = quota_bytes, 0, 0
        self._generation = secrets.randbits(64)  # Handles from a former cell must be stale.
        self.path = b""
        self.losses: Counter[str] = Counter()

    def run(self) -> None:
        with _open_directory(self._tree, b"") as descriptor:
            root = self._describe(ROOT_NUMBER, descriptor, b".", os.fstat(descriptor))
        self._enqueue(root._replace(generation=0), ROOT_NUMBER)
        position = 0
        while queued := self._walk.get(b"directory %d" % position):
            number, self.path = layout.decode_cookie_row(queued)
            with _open_directory(self._tree, self.path) as descriptor:
                self._add_entries(self._load(number), descriptor)
            position += 1

    def _enqueue(self, inode: Inode, parent: int) -> None:
        self._store(inode._replace(parent=parent, size=layout.DIRECTORY_BYTES))
        self._walk.put(b"directory %d" % self._directory_count, layout.encode_cookie_row(inode.number, self.path))
        self._directory_count += 1

    def _add_entries(self, directory: Inode, descriptor: int) -> None:
        parent, path, cookie, link_count = directory.number, self.path, layout.FIRST_COOKIE, 2
        before = os.fstat(descriptor)
        _keep_access_time(descriptor)
        with os.scandir(descriptor) as entries:
            for entry in entries:
                name = os.fsencode(entry.name)
                self.path = path + b"/" + name if path else name
                if len(name) > NAME_BYTES_MAX:
                    raise OSError(errno.ENAMETOOLONG, f"its name exceeds {NAME_BYTES_MAX} bytes")
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    number = self._allocate(directory_bucket(parent, name))
                    self._enqueue(self._describe(number, descriptor, name, status), parent)
                    link_count += 1
                else:
                    number = self._add_file(bucket_of(parent), descriptor, name, status)
                self._put(layout.name_key(parent, name), layout.encode_name_row(number, cookie))
                self._put(layout.cookie_key(parent, cookie), layout.encode_cookie_row(number, name))
                cookie += 1
        self.path = path
        self._check(descriptor, before)
        self._store(directory._replace(link_count=link_count, next_cookie=cookie))

    def _add_file(self, bucket: int, directory: int, name: bytes, status: os.stat_result) -> int:
        identity = b"file %d %d" % (status.st_dev, status.st_ino)
        if status.st_nlink > 1 and (known := self._walk.get(identity)):
            inode = self._load(decode_number(known))
            # Names are counted, because `st_nlink` includes those outside the tree.
            self._store(inode._replace(link_count=inode.link_count + 1))
            return inode.number
        inode = self._describe(self._allocate(bucket), directory, name, status)
        if status.st_nlink > 1:
            self._walk.put(identity, encode_number(inode.number))
        if inode.type == FileType.SYMLINK:
            target = os.readlink(name, dir_fd=directory)
            self._put(layout.block_key(inode.number, 0), target)
            inode = inode._replace(size=len(target), block_count=1)
        elif inode.type == FileType.REGULAR:
            block_count = 0
            with open(os.open(name, _OPEN, dir_fd=directory), "rb", buffering=0) as file:
                _keep_access_time(file.fileno())
                for index, block in _blocks(file.fileno(), status):
                    self._put(layout.block_key(inode.number, index), block)
                    block_count += 1
                self._check(file.fileno(), status)
            inode = inode._replace(size=status.st_size, block_count=block_count)
        self._store(inode)
        return inode.number

    def _check(self, descriptor: int, before: os.stat_result) -> None:
        now = os.fstat(descriptor)
        if not os.path.samestat(now, before) or (now.st_size, now.st_ctime_ns) != (before.st_size, before.st_ctime_ns):
            raise OSError(errno.EBUSY, "it changed while it was read")

    def _mode_without_acl(self, directory: int, name: bytes, status: os.stat_result) -> int:
        path, attributes = b"/proc/self/fd/%d/%s" % (directory, name), []
        try:
            attributes = os.listxattr(path, follow_symlinks=False)
        except OSError as error:
            if error.errno != errno.ENOTSUP:
                raise
        if _DEFAULT_ACL in attributes:
            hint = "Set a umask that protects new files on the clients, and remove such ACLs with `setfacl -R -k`."
            raise _WouldLose("the cell keeps no default ACLs", hint)
        if others := sorted(set(attributes) - {_ACL, _NFS_4_ACL, _HOST_LABEL}):
            hint = "Save them with `getfattr -R -d -m -` if you need them, and remove them with `setfattr -x`."
            raise _WouldLose(f"the cell keeps no extended attributes, such as {others[0]!r}", hint)
        if _ACL in attributes or _NFS_4_ACL in attributes:
            self.losses["an ACL, of which only the mode remains"] += 1
        if _NFS_4_ACL in attributes:
            check_nfs_4_acl(os.getxattr(path, _NFS_4_ACL, follow_symlinks=False))
        if _ACL in attributes:
            return mode_without_posix_acl(os.getxattr(path, _ACL, follow_symlinks=False), status)
        return stat.S_IMODE(status.st_mode)

    def _describe(self, number: int, directory: int, name: bytes, status: os.stat_result) -> Inode:
        atime_ns, mtime_ns, ctime_ns = status.st_atime_ns, status.st_mtime_ns, status.st_ctime_ns
        if not all(0 <= time_ns <= layout.TIME_NS_MAX for time_ns in (atime_ns, mtime_ns, ctime_ns)):
            raise _WouldLose("it has a time before 1970 or after 2106", "Give it another time with `touch`.")
        return Inode(
            number,
            _TYPE_BY_MODE[stat.S_IFMT(status.st_mode)],
            self._mode_without_acl(directory, name, status),
            status.st_uid,
            status.st_gid,
            link_count=1,
            atime_ns=atime_ns,
            mtime_ns=mtime_ns,
            ctime_ns=ctime_ns,
            generation=self._generation,
            major=os.major(status.st_rdev),
            minor=os.minor(status.st_rdev),
        )

    def _allocate(self, bucket: int) -> int:
        serial = decode_number(self._rows.get(layout.serial_key(bucket))) or layout.FIRST_SERIAL
        self._put(layout.serial_key(bucket), encode_number(serial + 1))
        return layout.inode_number(bucket, serial)

    def _load(self, number: int) -> Inode:
        return layout.decode_inode(number, self._rows.get(layout.inode_key(number)))

    def _store(self, inode: Inode) -> None:
        self._put(layout.inode_key(inode.number), layout.encode_inode(inode))

    def _put(self, key: bytes, value: bytes) -> None:
        if not self._rows.get(key):  # A row that is replaced keeps its size.
            self._used_bytes += row_bytes(key, value)
        if self._used_bytes > self._quota_bytes:
            message = f"{self._tree} does not fit into the quota of {self._quota_bytes / 2**20:g} MiB."
            raise ServiceError(message, "Raise quota_mib under [nfs] in service.toml, and build the image again.")
        self._rows.put(key, value)


@contextlib.contextmanager
def _open_directory(tree: Path, path: bytes) -> Iterator[int]:
    """Descend name by name: the path may exceed PATH_MAX, and a user may replace a directory with a link meanwhile."""
    descriptor = os.open(tree, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in filter(None, path.split(b"/")):
            parent, descriptor = descriptor, os.open(name, _OPEN | os.O_DIRECTORY, dir_fd=descriptor)
            os.close(parent)
        yield descriptor
    finally:
        os.close(descriptor)


def _keep_access_time(descriptor: int) -> None:
    """Read without changing the access time. A repeated import would otherwise find the times of the first."""
    with contextlib.suppress(PermissionError):  # Only root and the owner may ask for this.
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_NOATIME | os.O_NONBLOCK)


def _blocks(descriptor: int, status: os.stat_result) -> Iterator[tuple[int, bytes]]:
    """Yield the index and the content of each block, up to the end of its data.

    Written zeros are kept, because programs reserve space with them. Only where a file system does not say where the
    holes of a sparse file are, as on an NFS 3 mount, is a block of zeros taken for one.
    """
    size = status.st_size
    hides_holes = status.st_blocks * 512 < size and os.lseek(descriptor, 0, os.SEEK_HOLE) == size
    for index, ends in itertools.groupby(_data_ends(descriptor, size), lambda end: (end - 1) // BLOCK_BYTES):
        block, start, end = b"", index * BLOCK_BYTES, max(ends)
        while (missing := end - start - len(block)) > 0:  # A read is short before an I/O error.
            if not (piece := os.pread(descriptor, missing, start + len(block))):
                raise OSError(errno.EBUSY, "it changed while it was read")
            block += piece
        if not hides_holes or block != bytes(len(block)):
            yield index, block


def _data_ends(descriptor: int, size: int) -> Iterator[int]:
    """Yield each offset at which data reaches a hole, the end of a block or the end of the file."""
    end = 0
    while end < size:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # The rest is a hole.
                return
            raise
        end = min(os.lseek(descriptor, start, os.SEEK_HOLE), size)
        yield from range(start - start % BLOCK_BYTES + BLOCK_BYTES, end, BLOCK_BYTES)
        yield end


class AclNeeded(Exception):
    """Raised if a file's mode cannot replace its ACL. The operator must decide which rights it gets."""


def mode_without_posix_acl(acl: bytes, status: os.stat_result) -> int:
    """Return a mode that grants no more than the ACL does, or raise `AclNeeded`.

    With an ACL, the mode's group bits are its mask, which may grant more than the group has. Source: acl(5).
    """
    entries, mode = list(struct.iter_unpack("<HHI", acl[4:])), stat.S_IMODE(status.st_mode)
    mask, others = mode >> 3 & 7, mode & 7
    group = mask & next((rights for tag, rights, _ in entries if tag == _OWNING_GROUP), 0)
    for tag, rights, number in entries:
        withheld = ~(rights & mask)
        # Only the clients know who is in the owning group.
        if tag == _USER and number != status.st_uid and (group | others) & withheld:
            raise AclNeeded(f"without its ACL, user {number} could gain access")
        if tag == _GROUP and number != status.st_gid and others & withheld:
            raise AclNeeded(f"without its ACL, group {number} could gain access")
    return mode & ~stat.S_IRWXG | group << 3


def check_nfs_4_acl(acl: bytes) -> None:
    """Raise `AclNeeded` for a named entry. It may deny access, or widen the group's bits as the server sees fit."""
    reader = Reader(acl)
    try:
        for _ in range(reader.uint32()):
            reader.fixed(12)  # The type, the flags and the rights.
            if (name := reader.opaque()) not in _CLASSES_OF_A_MODE:
                raise AclNeeded(f"without its ACL's entry for {os.fsdecode(name)!r}, someone could gain access")
    except XdrError as error:
        raise AclNeeded("its ACL is malformed") from error
