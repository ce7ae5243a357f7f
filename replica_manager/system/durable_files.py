"""Writes small files so that they survive a power failure intact: markers, keys and state directory metadata.

A file's name is durable once its directory is synced, and its content once the file is synced. Without both, the file
may be missing or empty after a power failure.
"""

import os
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


def replace_file(path: Path, content: bytes) -> None:
    """Atomically and durably create or replace a file, with mode 0600.

    Raises:
        OSError: the file cannot be written, and keeps its previous content; or its directory cannot be synced.
    """
    unfinished = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        with os.fdopen(os.open(unfinished, flags, PRIVATE), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(path)
    except OSError:
        unfinished.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)
