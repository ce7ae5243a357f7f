"""The arguments and results of the procedures of NFS 3. Source: RFC 1813, section 3.3."""

import struct
from collections.abc import Callable
from itertools import zip_longest

from exec_wrapper.nfs import permissions
from exec_wrapper.nfs.attributes import after, attributes, before, encode_time, handle_of, read_changes
from exec_wrapper.nfs.errors import NfsError, require
from exec_wrapper.nfs.file_system import FileSystem
from exec_wrapper.nfs.layout import BLOCK_BYTES, Inode
from exec_wrapper.protocol.nfs import constants
from exec_wrapper.protocol.nfs.constants import TRANSFER_BYTES_MAX, CreateMode, FileType, Procedure, Stability, Status
from exec_wrapper.protocol.nfs.xdr import FALSE, TRUE, Reader, XdrError, boolean, opaque, uint32, uint64
from exec_wrapper.records import StoreFull

# The verifier of writes and of cookies. It never changes, because no write is lost and no cookie expires.
VERIFIER = bytes(8)
# Hard links, symbolic links, one PATHCONF for all files, and times that a client can set.
PROPERTIES = 0x1B
PREFERRED_LISTING_BYTES = 32 * 1024
# About what an empty file takes of the quota. FSSTAT derives its numbers of files from it.
EMPTY_FILE_BYTES = 256


def run(procedure: int, arguments: Reader, files: FileSystem) -> bytes:
    """Return the results of a procedure other than NULL. After `XdrError`, the caller must discard the changes."""
    method, failure_parts = _PROCEDURES[procedure]
    call = _Call(arguments, files)
    try:
        return uint32(Status.OK) + method(call)
    except NfsError as error:
        status = error.status
    except StoreFull:
        status = Status.NOSPC
    files.rows.discard()
    return uint32(status) + b"".join(part(inode) for part, inode in zip_longest(failure_parts, call.resolved))


class _Call:
    """Each public method reads the arguments of a procedure, and returns the results that follow the status OK."""

    def __init__(self, arguments: Reader, files: FileSystem) -> None:
        self._arguments = arguments
        self._files = files
        self.resolved: list[Inode] = []  # The files of the call's handles, before any change.

    def getattr(self) -> bytes:
        return attributes(self._inode())

    def setattr(self) -> bytes:
        inode, changes = self._inode(), self._changes()
        if self._arguments.boolean():
            require(self._arguments.fixed(8) == encode_time(inode.ctime_ns), Status.NOT_SYNC)
        self._files.set_attributes(inode, changes)
        return self._change_of(inode)

    def lookup(self) -> bytes:
        directory, name = self._entry()
        inode = self._files.lookup(directory, name)
        return handle_of(inode) + after(inode) + after(directory)

    def access(self) -> bytes:
        inode, wanted = self._inode(), self._arguments.uint32()
        return after(inode) + uint32(wanted & permissions.granted_access(self._files.user, inode))

    def readlink(self) -> bytes:
        inode = self._inode()
        return after(inode) + opaque(self._files.read_link(inode))

    def read(self) -> bytes:
        inode, offset, count = self._extent()
        data = self._files.read(inode, offset, min(count, TRANSFER_BYTES_MAX))
        return after(inode) + uint32(len(data)) + boolean(offset + len(data) >= inode.size) + opaque(data)

    def write(self) -> bytes:
        inode, offset, count = self._extent()
        self._arguments.uint32(Stability.FILE_SYNC)  # The log makes every write durable, whatever the client asks for.
        data = self._arguments.opaque()
        if count != len(data):
            raise XdrError(f"a WRITE of {count} bytes carries {len(data)}")
        data = data[:TRANSFER_BYTES_MAX]
        self._files.write(inode, offset, data)
        return self._change_of(inode) + uint32(len(data)) + uint32(Stability.FILE_SYNC) + VERIFIER

    def create(self) -> bytes:
        directory, name = self._entry()
        how = self._arguments.uint32(CreateMode.EXCLUSIVE)
        if how == CreateMode.EXCLUSIVE:
            return self._created(self._files.create_exclusively(directory, name, self._arguments.fixed(8)))
        if how == CreateMode.GUARDED:
            return self._created(self._files.create(directory, name, FileType.REGULAR, self._changes()))
        return self._created(self._files.create_or_truncate(directory, name, self._changes()))

    def mkdir(self) -> bytes:
        return self._created(self._files.create(*self._entry(), FileType.DIRECTORY, self._changes()))

    def symlink(self) -> bytes:
        return self._created(self._files.symlink(*self._entry(), self._changes(), self._arguments.opaque()))

    def mknod(self) -> bytes:
        directory, name = self._entry()
        file_type = self._arguments.uint32()
        is_device = file_type in (FileType.BLOCK, FileType.CHARACTER)
        require(is_device or file_type in (FileType.SOCKET, FileType.FIFO), Status.BADTYPE)
        changes = self._changes()
        major, minor = (self._arguments.uint32(), self._arguments.uint32()) if is_device else (0, 0)
        inode = self._files.create(directory, name, file_type, changes)
        return self._created(self._files.save(inode._replace(major=major, minor=minor)))

    def remove(self) -> bytes:
        self._files.remove(*self._entry(), is_directory=False)
        return self._change_of(self.resolved[0])

    def rmdir(self) -> bytes:
        self._files.remove(*self._entry(), is_directory=True)
        return self._change_of(self.resolved[0])

    def rename(self) -> bytes:
        self._files.rename(*self._entry(), *self._entry())
        return b"".join(map(self._change_of, self.resolved))

    def link(self) -> bytes:
        inode, (directory, name) = self._inode(), self._entry()
        return after(self._files.link(inode, directory, name)) + self._change_of(directory)

    def readdir(self) -> bytes:
        return self._listing(is_plus=False)

    def readdirplus(self) -> bytes:
        return self._listing(is_plus=True)

    def fsstat(self) -> bytes:
        inode, (used, quota) = self._inode(), self._files.rows.usage()
        free = max(quota - used, 0)
        sizes = (quota, free, free)
        return after(inode) + struct.pack(">6QI", *sizes, *(size // EMPTY_FILE_BYTES for size in sizes), 0)

    def fsinfo(self) -> bytes:
        transfers = (TRANSFER_BYTES_MAX, TRANSFER_BYTES_MAX, BLOCK_BYTES)
        limits = struct.pack(">7IQ", *transfers, *transfers, PREFERRED_LISTING_BYTES, constants.FILE_BYTES_MAX)
        return after(self._inode()) + limits + encode_time(1) + uint32(PROPERTIES)

    def pathconf(self) -> bytes:
        # Long names are refused, only root gives files away, and case is neither ignored nor changed.
        flags = TRUE + TRUE + FALSE + TRUE
        return after(self._inode()) + uint32(constants.LINKS_MAX) + uint32(constants.NAME_BYTES_MAX) + flags

    def commit(self) -> bytes:
        return _unchanged(self._extent()[0]) + VERIFIER

    def _listing(self, is_plus: bool) -> bytes:
        directory, start, _ = self._inode(), self._arguments.uint64(), self._arguments.fixed(len(VERIFIER))
        # A `dircount` of 0 sets no limit. RFC 8881, section 18.23, says so for NFS 4.
        room_for_names = (self._arguments.uint32() if is_plus else 0) or TRANSFER_BYTES_MAX
        head = after(directory) + VERIFIER
        room = min(self._arguments.uint32(), TRANSFER_BYTES_MAX) - len(head) - 2 * len(FALSE)
        can_search = permissions.can(self._files.user, permissions.EXECUTE, directory)
        entries: list[bytes] = []
        for cookie, number, name in self._files.entries(directory, start):
            entry = TRUE + uint64(number) + opaque(name) + uint64(cookie)
            room_for_names -= len(entry) - len(TRUE)
            if is_plus and can_search:
                inode = self._files.inode(number)
                entry += after(inode) + TRUE + handle_of(inode)
            elif is_plus:
                entry += FALSE + FALSE  # A handle would give access to a file that LOOKUP denies.
            room -= len(entry)
            if room < 0 or room_for_names < 0:
                break
            entries.append(entry)
        is_complete = room >= 0 and room_for_names >= 0
        require(is_complete or bool(entries), Status.TOOSMALL)
        return head + b"".join(entries) + FALSE + boolean(is_complete)

    def _inode(self) -> Inode:
        self.resolved.append(self._files.resolve(self._arguments.opaque(constants.HANDLE_BYTES_MAX)))
        return self.resolved[-1]

    def _entry(self) -> tuple[Inode, bytes]:
        return self._inode(), self._arguments.opaque()

    def _extent(self) -> tuple[Inode, int, int]:
        return self._inode(), self._arguments.uint64(), self._arguments.uint32()

    def _changes(self) -> permissions.Changes:
        return read_changes(self._arguments, self._files.now_ns)

    def _change_of(self, old: Inode) -> bytes:
        return before(old) + after(self._files.inode(old.number))

    def _created(self, inode: Inode) -> bytes:
        return TRUE + handle_of(inode) + after(inode) + self._change_of(self.resolved[0])


def _unchanged(inode: Inode | None) -> bytes:
    return before(inode) + after(inode)


# Each procedure's method, and what its failure says about the file of each handle among its arguments.
_PROCEDURES: dict[int, tuple[Callable[[_Call], bytes], list[Callable[[Inode | None], bytes]]]] = {
    Procedure.GETATTR: (_Call.getattr, []),
    Procedure.SETATTR: (_Call.setattr, [_unchanged]),
    Procedure.LOOKUP: (_Call.lookup, [after]),
    Procedure.ACCESS: (_Call.access, [after]),
    Procedure.READLINK: (_Call.readlink, [after]),
    Procedure.READ: (_Call.read, [after]),
    Procedure.WRITE: (_Call.write, [_unchanged]),
    Procedure.CREATE: (_Call.create, [_unchanged]),
    Procedure.MKDIR: (_Call.mkdir, [_unchanged]),
    Procedure.SYMLINK: (_Call.symlink, [_unchanged]),
    Procedure.MKNOD: (_Call.mknod, [_unchanged]),
    Procedure.REMOVE: (_Call.remove, [_unchanged]),
    Procedure.RMDIR: (_Call.rmdir, [_unchanged]),
    Procedure.RENAME: (_Call.rename, [_unchanged, _unchanged]),
    Procedure.LINK: (_Call.link, [after, _unchanged]),
    Procedure.READDIR: (_Call.readdir, [after]),
    Procedure.READDIRPLUS: (_Call.readdirplus, [after]),
    Procedure.FSSTAT: (_Call.fsstat, [after]),
    Procedure.FSINFO: (_Call.fsinfo, [after]),
    Procedure.PATHCONF: (_Call.pathconf, [after]),
    Procedure.COMMIT: (_Call.commit, [_unchanged]),
}
