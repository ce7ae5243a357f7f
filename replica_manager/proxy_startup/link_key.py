"""Finds the key that encrypts the links of a proxy in the mode `spare`, if the operator has named none."""

import os
from pathlib import Path

from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
lazy from replica_manager.admin.pki.proxies import ensure_proxy_key

CREDENTIAL = "keys_link.pem"
"""The name under which systemd passes `/etc/spare/proxy-keys/link.pem` to the unit `spare-proxy`."""
LOCAL = "local"
"""The name of the proxies that run where the cell's keys are."""


def default_link_key(config: Config) -> Path:
    """Return the unit's credential, or else the key of the proxy `LOCAL`, which is issued if necessary.

    Raises:
        ProcessError: there is neither. A proxy never falls back to plain text.
    """
    if (place := os.environ.get("CREDENTIALS_DIRECTORY")) and (given := Path(place, CREDENTIAL)).exists():
        return given
    directory = key_directory(config)
    hint = (
        "where the cell's keys are, run `spare keys proxy add NAME`; pass its file with --link-key, or save it as "
        "/etc/spare/proxy-keys/link.pem for the unit spare-proxy"
    )
    problem = "the proxy has no key to encrypt its links to the servers"
    if not os.access(directory / "authority.key", os.R_OK):
        raise ProcessError(f"{problem}: {directory}/authority.key cannot be read", f"deploy the cell first, or {hint}")
    try:
        return ensure_proxy_key(directory, config.cell.name, LOCAL)
    except (KeysError, OSError) as error:
        raise ProcessError(f"{problem}: {error}", hint) from error
