"""Notices the loss of key files that nothing else refers to, by their marks; see `key_files.MADE`.

The mark of a proxy's, operator's or follower's file holds the id of its key. A lost key can thus still be revoked, and
its holder gets a new one only after that.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from replica_manager.admin.pki.certificates import key_id_of
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.keys import load_certificate, lost
from replica_manager.config.key_files import (
    MADE,
    OPERATORS,
    PROXIES,
    TPMS,
    mark_file,
    mark_of,
    mark_revocations,
    revoked_keys,
)


def mark_key(file: Path) -> None:
    """Record the key in the file of a proxy, operator or follower. Raises `KeysError`."""
    with _writing():
        mark_file(file, key_id_of(load_certificate(file)))


def mark_all(directory: Path) -> None:
    """Mark the files that were copied here, or that an earlier release has made. Raises `KeysError`."""
    for file in (*directory.glob(f"{PROXIES}/*.pem"), *directory.glob(f"{OPERATORS}/*.pem")):
        if not mark_of(file).exists():
            mark_key(file)
    with _writing():
        mark_revocations(directory)
        for file in directory.glob(f"{TPMS}/*.json"):
            mark_file(file)


def mark_revoked(directory: Path) -> None:
    """Like `mark_all`, for the revocations alone, which no damaged key file may hold up."""
    with _writing():
        mark_revocations(directory)


@contextmanager
def _writing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise KeysError(f"{error.filename} cannot be written: {error.strerror}") from error


def last_key(file: Path) -> str:
    """Return the id of the key that `file` has, or had before its loss; empty if it never existed."""
    if file.exists():
        return key_id_of(load_certificate(file))
    return mark_of(file).read_text() if mark_of(file).exists() else ""


def lost_files(directory: Path) -> list[Path]:
    """Return the files of proxies or operators that `directory` has lost, and whose keys are not revoked."""
    files = (directory / mark.name for mark in sorted((directory.parent / MADE / directory.name).glob("*.pem")))
    return [file for file in files if not file.exists() and last_key(file) not in revoked_keys(directory.parent)]


def require_unless_revoked(file: Path, kind: str) -> None:
    """Raise `KeysError` if `file` is lost while its key is valid. `kind` is `proxy` or `operator`."""
    if not file.exists() and (key := last_key(file)) and key not in revoked_keys(file.parent.parent):
        remedy = f"for a new key, first run 'spare keys {kind} revoke {file.stem}'"
        raise KeysError(f"{lost(file, 'its key is still valid')}; {remedy}")
