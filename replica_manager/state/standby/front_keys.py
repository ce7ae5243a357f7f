"""Compares the keys with which two sites sign requests. A standby first uses its keys after the promotion."""

from pathlib import Path

from images.errors import ImageNotApproved, ImageUnknown
from images.services.front_key import front_secrets
from images.services.schema import FRONT_KEY
from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
from replica_manager.config.schema import Config
from replica_manager.records.standby_pair import StandbyError
from replica_manager.services.cell_gateway import configured_gateway


def require_front_key(primary_file: Path, standby_file: Path) -> None:
    """Raise `StandbyError` if the standby's site lacks a key of the primary's. Raises `ImageError`, `OSError`."""
    own, other = (file.with_name(SECRETS_DIRECTORY_NAME) / FRONT_KEY for file in (primary_file, standby_file))
    if not _keys(own) <= _keys(other):
        message = f"{other} lacks the primary's key, so the promoted cell would refuse every client"
        raise StandbyError(message, f"copy {own} there")


def require_gateway_key(primary: Config, standby: Config) -> None:
    """Raise `StandbyError` if the cells' gateways sign with different keys. Raises `ConfigError`, `ImageError`."""
    if not standby.gateway.service:
        return  # Its start compares the key with the image.
    try:
        own, other = configured_gateway(primary), configured_gateway(standby)
    except ImageUnknown, ImageNotApproved:
        return  # A workstation need not have the image, and then does not manage the primary's gateway.
    if own and other and own.signing_key != other.signing_key:
        raise StandbyError(
            f"the gateway of cell {standby.cell.name} has another signing key, so mail and calls would fail there",
            f"copy the primary's secrets/gateway to the site that `service` in [gateway] of {standby.path} names",
        )


def _keys(file: Path) -> set[bytes]:
    return set(front_secrets(read_secret(file.parent, file.name).encode())) if file.exists() else set()
