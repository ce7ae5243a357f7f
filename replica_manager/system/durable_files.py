"""Writes small files so that they survive a power failure intact: markers, keys and state directory metadata.

A file's name is durable once its directory is synced, and its content once the file is synced. Without both, the file
may be missing or empty after a power failure.
"""

import os
import stat
import threading
from contextlib import suppress
from pathlib import Path

PRIVATE = 0o600


def sync_directory(directory: Path) -> None:
    """Make the creation, renaming and removal of files in a directory durable.

    Raises:
        OSError: the directory cannot be opened or synced.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_mark(path: Path) -> None:
    """Durably create an empty marker file. An existing file is left unchanged.

    Raises:
        OSError: the file cannot be created or synced.
    """
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE))
    sync_directory(path.parent)


def remove_mark(path: Path) -> None:
    """Durably remove a marker file, if it exists.

    Raises:
        OSError: the file cannot be removed.
    """
    if path.exists():
        path.unlink()
        sync_directory(path.parent)


def replace_file(path: Path, content: bytes, mode: int = PRIVATE, *, owner: tuple[int, int] | None = None) -> None:
    """Atomically and durably create or replace a file.

    Args:
        owner: the file's user and group, as far as this process may give it away.

    Raises:
        OSError: the file cannot be written, and keeps its previous content; or its directory cannot be synced.
    """
    unfinished = path.with_name(f".{path.name}.{threading.get_native_id()}")
    try:
        unfinished.unlink(missing_ok=True)  # A killed process may have left it.
        with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE), "wb") as file:
            file.write(content)
            file.flush()
            if owner is not None:
                with suppress(PermissionError):  # A member of the group may keep that, though not the user.
                    os.fchown(file.fileno(), -1, owner[1])
                    os.fchown(file.fileno(), owner[0], -1)
            if mode != PRIVATE:
                os.fchmod(file.fileno(), mode)
            os.fsync(file.fileno())
        unfinished.replace(path)
    except OSError:
        unfinished.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def rewrite_file(path: Path, content: bytes) -> None:
    """Like `replace_file`, for an operator's existing file, which keeps its mode and, under sudo, its owner."""
    status = path.stat()
    replace_file(path, content, stat.S_IMODE(status.st_mode), owner=(status.st_uid, status.st_gid))
