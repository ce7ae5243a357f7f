"""The mounts of lanes and containers. Every function needs root and raises `OSError`.

Source: mount(2), mount_setattr(2), mount_namespaces(7).
"""

import ctypes
import os
from collections.abc import Sequence

NO_LINKS = 0x100
"""A flag for `bind`: no path may lead through a symbolic link on this mount."""
_CLONE_NEWNS = 0x20000
_MS_RDONLY, _MS_REMOUNT, _MS_BIND, _MS_REC, _MS_PRIVATE = 0x1, 0x20, 0x1000, 0x4000, 0x40000
_MNT_DETACH = 0x2
_SYS_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE = 442, -100, 0x8000
_LOCKED_FLAGS = os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC
"""A container may not clear these in a remount. They have the same values as the `MS_` flags."""

_libc = ctypes.CDLL(None, use_errno=True)


def enter_private_namespace() -> None:
    """Give the calling thread, and the processes that it starts, their own mounts."""
    _check(_libc.unshare(_CLONE_NEWNS), "/")
    _mount("none", "/", _MS_REC | _MS_PRIVATE)


def mount_empty(path: str, options: bytes = b"mode=1777,size=25%") -> None:
    """Cover a directory with an empty one in memory."""
    os.makedirs(path, exist_ok=True)
    _mount("tmpfs", path, 0, options)


def mount_processes(path: str) -> None:
    """Cover a directory with a read-only /proc for the caller's namespace of process ids."""
    _mount("proc", path, _MS_RDONLY | _LOCKED_FLAGS)


def mount_terminals(path: str) -> None:
    """Create a directory with a new set of pseudo-terminals."""
    os.mkdir(path)
    _mount("devpts", path, 0, b"newinstance,ptmxmode=666,mode=620")


def bind(source: str, path: str, flags: int = 0) -> None:
    """Show `source` at `path`, without the mounts below it. `flags`, such as `os.ST_RDONLY`, add to its own."""
    _mount_view(path, flags | os.statvfs(source).f_flag & _MS_RDONLY, source)
    _mount("none", path, _MS_PRIVATE)


def mount_read_only(path: str) -> None:
    """Cover a directory with a read-only view of itself. Files that are already open stay writable."""
    _mount_view(path, _MS_RDONLY)


def mount_writable(path: str) -> None:
    """Cover a file or a directory in a read-only view with a writable view of itself."""
    _mount_view(path, 0)


def seal(writable: Sequence[str], devices: Sequence[str]) -> None:
    """Make all mounts but `writable` read-only, and all but `devices` unusable. Only for a private namespace."""
    for path in devices:
        _mount(path, path, _MS_BIND)
    _change("/", added=os.ST_RDONLY | os.ST_NODEV)
    for path in writable:
        _change(path, removed=os.ST_RDONLY)
    for path in devices:
        _change(path, removed=os.ST_NODEV)


def _change(path: str, added: int = 0, removed: int = 0) -> None:
    attributes = (ctypes.c_uint64 * 4)(added, removed)
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    _check(_libc.syscall(_SYS_MOUNT_SETATTR, _AT_FDCWD, os.fsencode(path), _AT_RECURSIVE, attributes, size), path)


def _mount_view(path: str, flags: int, source: str = "") -> None:
    _mount(source or path, path, _MS_BIND)
    try:
        _mount(path, path, _MS_REMOUNT | _MS_BIND | flags | os.statvfs(path).f_flag & _LOCKED_FLAGS)
    except OSError:
        unmount(path, even_if_busy=True)
        raise


def unmount(path: str, even_if_busy: bool = False) -> None:
    """Remove the topmost mount at `path`."""
    _check(_libc.umount2(os.fsencode(path), _MNT_DETACH if even_if_busy else 0), path)


def _mount(source: str, path: str, flags: int, options: bytes = b"") -> None:
    name = os.fsencode(source)  # Also the type of a new file system.
    _check(_libc.mount(name, os.fsencode(path), name, ctypes.c_ulong(flags), options or None), path)


def _check(result: int, path: str) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
