"""Small files that are there, whole, after a power cut: marks, keys, and what a state directory says of itself.

A name is durable when its directory is synced, a content when the file is; what is written without either may come back
as an empty file.
"""

import os
from pathlib import Path

PRIVATE = 0o600


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable, and that others are gone.

    Raises:
        OSError: the disk does not take it.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_mark(path: Path) -> None:
    """Make an empty file that is there for good; one that is there already stays as it is.

    Raises:
        OSError: the disk does not take it.
    """
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE))
    sync_directory(path.parent)


def remove_mark(path: Path) -> None:
    """Remove an empty file for good; nothing happens if there is none.

    Raises:
        OSError: it cannot be removed.
    """
    if path.exists():
        path.unlink()
        sync_directory(path.parent)


def replace_file(path: Path, content: bytes) -> None:
    """Give a file another content, or make it: with mode 0600, and the former or the new content whatever happens.

    Raises:
        OSError: the disk does not take it; the former content stays.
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
