"""Who may do what to a file, and what becomes of its set-id bits. The rules and the errors are those of Linux.

Source: path_resolution(7), inode(7), chmod(2), chown(2) and utimensat(2).
"""

from functools import lru_cache
from stat import S_ISGID, S_ISUID, S_ISVTX, S_IXGRP
from typing import NamedTuple

from exec_wrapper.nfs.errors import require
from exec_wrapper.nfs.layout import Inode
from exec_wrapper.protocol.nfs.constants import Access, FileType, Status
from exec_wrapper.protocol.nfs.rpc import Credentials

READ, WRITE, EXECUTE = 4, 2, 1
ROOT = 0
NOBODY = 65534
NO_ID = 0xFFFFFFFF  # The -1 of chown(2), which is no user and no group.


class Changes(NamedTuple):
    """The attributes that a client wants to set. None leaves an attribute as it is."""

    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None
    has_client_time: bool = False  # Whether the client chose a time, instead of asking for the current one.


@lru_cache(maxsize=256)
def effective_user(claimed: Credentials | None, squashes_root: bool) -> Credentials:
    if claimed is None:
        return Credentials(NOBODY, NOBODY)
    squashed = (NO_ID, ROOT) if squashes_root else (NO_ID,)
    uid, gid, *groups = [NOBODY if each in squashed else each for each in (claimed.uid, claimed.gid, *claimed.groups)]
    return Credentials(uid, gid, tuple(groups))


def is_owner(user: Credentials, inode: Inode) -> bool:
    return user.uid in (ROOT, inode.uid)


def can(user: Credentials, wanted: int, inode: Inode) -> bool:
    """Tell whether the mode grants all the rights in `wanted`."""
    if user.uid == ROOT:
        return not wanted & EXECUTE or inode.type == FileType.DIRECTORY or inode.mode & 0o111 != 0
    shift = 6 if user.uid == inode.uid else 3 if _is_in_group(user, inode.gid) else 0
    return (inode.mode >> shift) & wanted == wanted


def granted_access(user: Credentials, inode: Inode) -> int:
    """Return the bits of an ACCESS reply, from which the client decides whether a file may be opened."""
    if inode.type == FileType.DIRECTORY:
        rights = {EXECUTE: Access.LOOKUP, WRITE | EXECUTE: Access.MODIFY | Access.EXTEND | Access.DELETE}
    else:
        rights = {EXECUTE: Access.EXECUTE, WRITE: Access.MODIFY | Access.EXTEND}
    return sum(bits for wanted, bits in {READ: Access.READ, **rights}.items() if can(user, wanted, inode))


def check_content(user: Credentials, wanted: int, inode: Inode) -> None:
    """Check a READ, a WRITE or a truncation.

    The server never sees `open`. An owner may therefore do all three whatever the mode is, as with a file that is
    already open, and whoever may execute a file may read it. Source: RFC 1813, section 4.4.
    """
    require(inode.type != FileType.DIRECTORY, Status.ISDIR)
    require(inode.type == FileType.REGULAR, Status.INVAL)
    if not is_owner(user, inode):
        require(can(user, wanted, inode) or (wanted == READ and can(user, EXECUTE, inode)), Status.ACCES)


def check_removal(user: Credentials, directory: Inode, inode: Inode, is_directory: bool) -> None:
    """Check that the user may remove an entry, and that the entry is of the expected kind."""
    require(can(user, WRITE, directory), Status.ACCES)
    require(not directory.mode & S_ISVTX or is_owner(user, inode) or is_owner(user, directory), Status.PERM)
    require((inode.type == FileType.DIRECTORY) == is_directory, Status.NOTDIR if is_directory else Status.ISDIR)


def mode_after_write(user: Credentials, inode: Inode) -> int:
    return inode.mode if user.uid == ROOT else _mode_without_set_id(user, inode)


def changed(user: Credentials, inode: Inode, changes: Changes) -> Inode:
    """Check and apply the changes of the owner, the group, the mode and the times."""
    owns = is_owner(user, inode)
    uid, gid, mode = _given(changes.uid, inode.uid), _given(changes.gid, inode.gid), inode.mode
    if changes.uid is not None or changes.gid is not None:
        require(owns and (uid == inode.uid or user.uid == ROOT), Status.PERM)
        require(gid == inode.gid or _is_in_group(user, gid), Status.PERM)
        if inode.type != FileType.DIRECTORY:
            mode = _mode_without_set_id(user, inode)
    if changes.mode is not None and inode.type != FileType.SYMLINK:
        require(owns, Status.PERM)
        mode = changes.mode if _is_in_group(user, gid) else changes.mode & ~S_ISGID
    if not owns and (changes.atime_ns is not None or changes.mtime_ns is not None):
        require(not changes.has_client_time, Status.PERM)
        require(can(user, WRITE, inode), Status.ACCES)
    atime_ns, mtime_ns = _given(changes.atime_ns, inode.atime_ns), _given(changes.mtime_ns, inode.mtime_ns)
    return inode._replace(uid=uid, gid=gid, mode=mode, atime_ns=atime_ns, mtime_ns=mtime_ns)


def new_inode(user: Credentials, directory: Inode, file_type: int, changes: Changes, now_ns: int) -> Inode:
    """Return a new file, still without a number. As on Linux's server, only root can choose its owner and group."""
    uid, gid = user.uid, directory.gid if directory.mode & S_ISGID else user.gid
    if user.uid == ROOT:
        uid, gid = _given(changes.uid, uid), _given(changes.gid, gid)
    if file_type == FileType.DIRECTORY:
        mode = (_given(changes.mode, 0o700) & 0o1777) | (directory.mode & S_ISGID)
    elif file_type == FileType.SYMLINK:
        mode = 0o777
    else:
        mode = _given(changes.mode, 0o600)
        if mode & S_IXGRP and not _is_in_group(user, gid):
            mode &= ~S_ISGID
    atime_ns, mtime_ns = _given(changes.atime_ns, now_ns), _given(changes.mtime_ns, now_ns)
    return Inode(0, file_type, mode, uid, gid, 1, atime_ns=atime_ns, mtime_ns=mtime_ns)


def _is_in_group(user: Credentials, gid: int) -> bool:
    return user.uid == ROOT or gid == user.gid or gid in user.groups


def _mode_without_set_id(user: Credentials, inode: Inode) -> int:
    """A member of the group keeps the set-group-id bit of a file that the group cannot execute."""
    if inode.mode & S_IXGRP or not _is_in_group(user, inode.gid):
        return inode.mode & ~(S_ISUID | S_ISGID)
    return inode.mode & ~S_ISUID


def _given(value: int | None, default: int) -> int:
    return default if value is None else value
