"""The operations of a file system on rows. Checks are in Linux's order, which decides between two possible errors."""

from collections.abc import Iterator

from exec_wrapper.nfs import contents, layout, permissions
from exec_wrapper.nfs.errors import NfsError, require
from exec_wrapper.nfs.layout import Inode
from exec_wrapper.nfs.permissions import EXECUTE, READ, WRITE, Changes, can
from exec_wrapper.protocol.nfs.constants import LINKS_MAX, NAME_BYTES_MAX, TARGET_BYTES_MAX, FileType, Status
from exec_wrapper.protocol.nfs.handles import ROOT_NUMBER, bucket_of, decode_handle, directory_bucket
from exec_wrapper.protocol.nfs.rpc import Credentials
from exec_wrapper.records import Rows
from exec_wrapper.service_adapter import RequestContext

DOTS = (b".", b"..")
# A client deletes an open file by renaming it to such a name first. Linux adds 24 digits to the prefix.
HIDDEN_PREFIX = b".nfs"
HIDDEN_NAME_BYTES_MAX = 28


class FileSystem:
    """The files as one call of one user sees them. After `NfsError` or `StoreFull`, discard it and its changes."""

    def __init__(self, rows: Rows, context: RequestContext, user: Credentials) -> None:
        self.rows = rows
        self.user = user
        self.now_ns = min(context.timestamp_us * 1000, layout.TIME_NS_MAX)
        self._seed = context.seed
        self._inodes: dict[int, Inode] = {}

    def resolve(self, handle: bytes) -> Inode:
        decoded = decode_handle(handle)
        if decoded is None:
            raise NfsError(Status.BADHANDLE)
        inode = self.inode(decoded.number, Status.STALE)
        require(inode.generation == decoded.generation, Status.STALE)
        return inode

    def inode(self, number: int, if_missing: Status = Status.IO) -> Inode:
        if number not in self._inodes:
            value = self.rows.get(layout.inode_key(number))
            require(value is not None or number == ROOT_NUMBER, if_missing)
            self._inodes[number] = layout.EMPTY_ROOT if value is None else layout.decode_inode(number, value)
        return self._inodes[number]

    def save(self, inode: Inode) -> Inode:
        """Store a changed inode, and return it with its new change time."""
        inode = self._inodes[inode.number] = inode._replace(ctime_ns=self.now_ns)
        self.rows.put(layout.inode_key(inode.number), layout.encode_inode(inode))
        return inode

    def find(self, directory: Inode, name: bytes) -> Inode | None:
        require(directory.type == FileType.DIRECTORY, Status.NOTDIR)
        require(can(self.user, EXECUTE, directory), Status.ACCES)
        require(len(name) <= NAME_BYTES_MAX, Status.NAMETOOLONG)
        require(name != b"" and b"/" not in name and b"\0" not in name, Status.ACCES)
        if name in DOTS:
            return directory if name == b"." else self.inode(directory.parent)
        value = self.rows.get(layout.name_key(directory.number, name))
        return None if value is None else self.inode(layout.decode_name_row(value)[0])

    def lookup(self, directory: Inode, name: bytes) -> Inode:
        inode = self.find(directory, name)
        if inode is None:
            raise NfsError(Status.NOENT)
        return inode

    def entries(self, directory: Inode, after: int) -> Iterator[tuple[int, int, bytes]]:
        """Yield the cookie, the inode number and the name of each entry behind the cookie `after`."""
        require(directory.type == FileType.DIRECTORY, Status.NOTDIR)
        require(can(self.user, READ, directory), Status.ACCES)
        require(after < directory.next_cookie, Status.BAD_COOKIE)
        yield from ((1, directory.number, b"."), (2, directory.parent, b".."))[after:]
        for key, value in self.rows.scan(*layout.cookie_range(directory.number, after + 1)):
            number, name = layout.decode_cookie_row(value)
            yield layout.decode_number(key[-8:]), number, name

    def read(self, inode: Inode, offset: int, count: int) -> bytes:
        permissions.check_content(self.user, READ, inode)
        return contents.read(self.rows, inode, offset, count)

    def read_link(self, inode: Inode) -> bytes:
        require(inode.type == FileType.SYMLINK, Status.INVAL)
        return contents.read(self.rows, inode, 0, inode.size)

    def write(self, inode: Inode, offset: int, data: bytes) -> None:
        permissions.check_content(self.user, WRITE, inode)
        if data:
            self.save(self._modified(contents.write(self.rows, inode, offset, data)))

    def set_attributes(self, inode: Inode, changes: Changes) -> Inode:
        if changes == Changes():
            return inode
        if changes.size is not None:
            permissions.check_content(self.user, WRITE, inode)
            inode = self._modified(contents.resize(self.rows, inode, changes.size))
        return self.save(permissions.changed(self.user, inode, changes)._replace(has_verifier=False))

    def create(self, directory: Inode, name: bytes, file_type: int, changes: Changes) -> Inode:
        self._check_new_entry(directory, name)
        require(file_type not in (FileType.BLOCK, FileType.CHARACTER) or self.user.uid == permissions.ROOT, Status.PERM)
        inode = permissions.new_inode(self.user, directory, file_type, changes, self.now_ns)
        bucket = bucket_of(directory.number)
        if file_type == FileType.DIRECTORY:
            bucket = directory_bucket(directory.number, name)
            inode = inode._replace(link_count=2, size=layout.DIRECTORY_BYTES, parent=directory.number)
        elif file_type == FileType.REGULAR and changes.size:
            inode = contents.resize(self.rows, inode, changes.size)
        inode = inode._replace(number=self._new_number(bucket), generation=layout.decode_number(self._seed[:8]))
        self._add_entry(directory.number, name, inode)
        return self.save(inode)

    def create_or_truncate(self, directory: Inode, name: bytes, changes: Changes) -> Inode:
        """Act like `open` with `O_CREAT`: of an existing file, only the size can change.

        After a success, Linux believes that it has created the file, and opens it without checking any right. The call
        does not say which rights it wants, and many kernels pass EXIST on to the program, so one right must suffice.
        Source: `nfs_atomic_open_v23` in fs/nfs/dir.c, and `nfsd3_create_file` in fs/nfsd/nfs3proc.c.
        """
        inode = self.find(directory, name)
        if inode is None:
            return self.create(directory, name, FileType.REGULAR, changes)
        require(inode.type == FileType.REGULAR, Status.EXIST)
        can_read, can_write = can(self.user, READ, inode), can(self.user, WRITE, inode)
        require(can_write or (can_read and changes.size is None), Status.ACCES)
        return self.set_attributes(inode, Changes(size=changes.size))

    def create_exclusively(self, directory: Inode, name: bytes, verifier: bytes) -> Inode:
        """Create a file, or return the one that an earlier attempt with this verifier has created."""
        inode = self.find(directory, name)
        if inode is not None and inode.has_verifier and (inode.verifier, inode.uid) == (verifier, self.user.uid):
            return inode
        inode = self.create(directory, name, FileType.REGULAR, Changes())
        return self.save(inode._replace(has_verifier=True, verifier=verifier))

    def symlink(self, directory: Inode, name: bytes, changes: Changes, target: bytes) -> Inode:
        require(len(target) <= TARGET_BYTES_MAX, Status.NAMETOOLONG)
        require(target != b"" and b"\0" not in target, Status.INVAL)
        return self.save(contents.write(self.rows, self.create(directory, name, FileType.SYMLINK, changes), 0, target))

    def link(self, inode: Inode, directory: Inode, name: bytes) -> Inode:
        self._check_new_entry(directory, name)
        require(inode.type != FileType.DIRECTORY, Status.PERM)
        require(inode.link_count < LINKS_MAX, Status.MLINK)
        self._add_entry(directory.number, name, inode)
        return self.save(inode._replace(link_count=inode.link_count + 1))

    def remove(self, directory: Inode, name: bytes, is_directory: bool) -> None:
        inode = self.lookup(directory, name)
        if name in DOTS:
            require(is_directory, Status.ISDIR)
            raise NfsError(Status.INVAL if name == b"." else Status.NOTEMPTY)
        permissions.check_removal(self.user, directory, inode, is_directory)
        self._drop_link(inode)
        self._remove_entry(directory.number, name, inode)

    def rename(self, source: Inode, old_name: bytes, target: Inode, new_name: bytes) -> None:
        inode, replaced = self.lookup(source, old_name), self.find(target, new_name)
        require(old_name not in DOTS and new_name not in DOTS, Status.INVAL)
        if replaced is not None and replaced.number == inode.number:
            return
        self._check_rename(source, inode, target, replaced)
        # An entry keeps its place where it can. Otherwise, a program that renames or replaces each file that it lists
        # would meet the file again at the end of the listing, without end.
        old_cookie = self._remove_entry(source.number, old_name, inode)
        cookie = old_cookie if source.number == target.number else None
        if replaced is not None:
            self._drop_link(replaced)
            cookie = self._remove_entry(target.number, new_name, replaced)
        is_deletion = new_name.startswith(HIDDEN_PREFIX) and len(new_name) <= HIDDEN_NAME_BYTES_MAX
        self._add_entry(target.number, new_name, inode, cookie, is_exempt=is_deletion)
        self.save(inode._replace(parent=target.number) if inode.type == FileType.DIRECTORY else inode)

    def _check_rename(self, source: Inode, inode: Inode, target: Inode, replaced: Inode | None) -> None:
        is_directory, is_move = inode.type == FileType.DIRECTORY, source.number != target.number
        if is_move:
            require(not self._is_within(target, inode), Status.INVAL)
            require(replaced is None or not self._is_within(source, replaced), Status.NOTEMPTY)
        permissions.check_removal(self.user, source, inode, is_directory)
        require(can(self.user, WRITE, target), Status.ACCES)
        if replaced is not None:
            permissions.check_removal(self.user, target, replaced, is_directory)
        if is_move and is_directory:
            require(can(self.user, WRITE, inode), Status.ACCES)  # Its entry ".." changes.

    def _is_within(self, directory: Inode, ancestor: Inode) -> bool:
        if ancestor.type != FileType.DIRECTORY:
            return False
        number = directory.number
        while number not in (ancestor.number, ROOT_NUMBER):
            number = self.inode(number).parent
        return number == ancestor.number

    def _check_new_entry(self, directory: Inode, name: bytes) -> None:
        require(self.find(directory, name) is None, Status.EXIST)
        require(can(self.user, WRITE, directory), Status.ACCES)

    def _modified(self, inode: Inode) -> Inode:
        mode = permissions.mode_after_write(self.user, inode)
        return inode._replace(mode=mode, mtime_ns=self.now_ns, has_verifier=False)

    def _new_number(self, bucket: int) -> int:
        value = self.rows.get(layout.serial_key(bucket))
        serial = layout.FIRST_SERIAL if value is None else layout.decode_number(value)
        self.rows.put(layout.serial_key(bucket), layout.encode_number(serial + 1))
        return layout.inode_number(bucket, serial)

    def _add_entry(
        self, parent: int, name: bytes, inode: Inode, cookie: int | None = None, is_exempt: bool = False
    ) -> None:
        directory = self.inode(parent)
        link_count = directory.link_count + (inode.type == FileType.DIRECTORY)
        require(link_count <= LINKS_MAX, Status.MLINK)
        cookie = cookie or directory.next_cookie
        for key, value in (
            (layout.name_key(parent, name), layout.encode_name_row(inode.number, cookie)),
            (layout.cookie_key(parent, cookie), layout.encode_cookie_row(inode.number, name)),
        ):
            self.rows.put(key, value, is_exempt=is_exempt)
        next_cookie = max(directory.next_cookie, cookie + 1)
        self.save(directory._replace(link_count=link_count, next_cookie=next_cookie, mtime_ns=self.now_ns))

    def _remove_entry(self, parent: int, name: bytes, inode: Inode) -> int:
        """Remove an entry that exists, and return its cookie."""
        directory, key = self.inode(parent), layout.name_key(parent, name)
        value = self.rows.get(key)
        assert value is not None
        _, cookie = layout.decode_name_row(value)
        self.rows.delete(key)
        self.rows.delete(layout.cookie_key(parent, cookie))
        link_count = directory.link_count - (inode.type == FileType.DIRECTORY)
        self.save(directory._replace(link_count=link_count, mtime_ns=self.now_ns))
        return cookie

    def _drop_link(self, inode: Inode) -> None:
        if inode.type == FileType.DIRECTORY:
            require(not any(self.rows.scan(*layout.cookie_range(inode.number))), Status.NOTEMPTY)
        elif inode.link_count > 1:
            self.save(inode._replace(link_count=inode.link_count - 1))
            return
        contents.resize(self.rows, inode, 0)
        self.rows.delete(layout.inode_key(inode.number))
        del self._inodes[inode.number]
