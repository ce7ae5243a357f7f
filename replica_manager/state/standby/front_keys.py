"""Compares the keys of two PostgreSQL or NFS sites. A standby first uses its key after the promotion."""

from pathlib import Path

from images.services.front_key import front_secrets
from images.services.schema import FRONT_KEY
from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
from replica_manager.records.standby_pair import StandbyError


def require_front_key(primary_file: Path, standby_file: Path) -> None:
    """Raise `StandbyError` if the standby's site lacks a key of the primary's. Raises `ImageError`, `OSError`."""
    own, other = (file.with_name(SECRETS_DIRECTORY_NAME) / FRONT_KEY for file in (primary_file, standby_file))
    if not _keys(own) <= _keys(other):
        message = f"{other} lacks the primary's key, so the promoted cell would refuse every client"
        raise StandbyError(message, f"copy {own} there")


def _keys(file: Path) -> set[bytes]:
    return set(front_secrets(read_secret(file.parent, file.name).encode())) if file.exists() else set()
