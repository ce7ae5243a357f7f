"""Translates operating system errors into a message and a hint, whichever exception carries them."""

import errno
import os
import sqlite3
import subprocess
import sys

_SPACE = "free some space on that file system; `df -h` and `df -i` show what is full"
_ACCESS = "check the owner and mode of the file and of the directories above it, or run as their owner"
_HINTS = {
    errno.ENOSPC: _SPACE,
    errno.EDQUOT: "free some space, or raise this user's disk quota",
    errno.EFBIG: "raise the file size limit (`ulimit -f`), or use another file system",
    errno.EACCES: _ACCESS,
    errno.EROFS: "use a directory on a writable file system",
    errno.ENOTDIR: "a component of this path is a file; move it away, or use another path",
    errno.EEXIST: "move it away, or use another path",
    errno.EMFILE: "raise the limit on open files (`ulimit -n`, or LimitNOFILE= in a unit)",
    errno.EADDRINUSE: "another process uses this address; `ss -ltnp` shows which",
    errno.EIO: "the device may be failing; see `dmesg`",
}


def system_failure(error: BaseException) -> tuple[str, str] | None:
    """Return a message and a hint if `error` was caused by the environment. Return `None` otherwise."""
    if isinstance(error, OSError):
        return _of_system_call(error)
    if isinstance(error, UnicodeEncodeError) and error.encoding == sys.getfilesystemencoding() != "utf-8":
        return f"{error.object} cannot be written in this locale's encoding, {error.encoding}", "set LANG=C.UTF-8"
    if isinstance(error, MemoryError):
        return "out of memory", ""
    if isinstance(error, RuntimeError) and str(error).startswith(("Symlink loop", "can't start new thread")):
        return str(error), ""
    if isinstance(error, subprocess.SubprocessError):
        return str(error), ""
    database_error = getattr(error, "orig", error)  # SQLAlchemy wraps it
    if isinstance(database_error, sqlite3.OperationalError):
        is_full = getattr(database_error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL
        return f"a database file cannot be used: {database_error}", _SPACE if is_full else ""
    earlier: BaseException | None = error
    while earlier is not None:  # when a resource runs out, a cleanup error may hide the original one
        if isinstance(earlier, OSError) and earlier.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC):
            return _of_system_call(earlier)
        earlier = earlier.__context__
    return None


def _of_system_call(error: OSError) -> tuple[str, str]:
    if error.errno == errno.ENOENT and not _has_working_directory():
        return "the working directory no longer exists", "change to another directory"
    if str(error) == "AF_UNIX path too long":
        return "the path of a socket is longer than 107 bytes", "use a shorter runtime_dir, --directory or TMPDIR"
    place = f"{error.filename}: " if error.filename else ""
    return f"{place}{error.strerror or error}", _HINTS.get(error.errno or 0, "")


def _has_working_directory() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return False
    return True
