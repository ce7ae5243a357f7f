"""The keys of the unit `spare-proxy`. Its user cannot read a key directory, so systemd passes them as credentials."""

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.signing_files import SigningFileError, party_directory

SOURCE, PREFIX = "/etc/spare/proxy-keys", "keys_"
"""The unit's `LoadCredential=`. systemd puts the prefix before the name of each file in that directory."""
_SHARED = (MEMBERSHIP, "authority.crt")
_SIGNING_KEY = re.compile(r"[0-9a-f]{64}\.key")


@contextlib.contextmanager
def client_keys(client: str, usual: Path) -> Iterator[Path]:
    """Yield a key directory with links to the credentials, or `usual` if the process is not given its keys that way.

    Raises:
        SigningFileError: a credential is missing.
    """
    place = os.environ.get("CREDENTIALS_DIRECTORY")
    given = {path.name.removeprefix(PREFIX): path for path in Path(place).glob(f"{PREFIX}*")} if place else {}
    if not place or (not given and os.access(usual / MEMBERSHIP, os.R_OK)):
        yield usual
        return
    signing = list(filter(_SIGNING_KEY.fullmatch, given))
    if missing := [name for name in (*_SHARED, "tls.pem") if name not in given] + ["a signing key"] * (not signing):
        hint = f"copy {', '.join(_SHARED)} and the files in signing/{client} there from the cell's key directory"
        raise SigningFileError(f"{SOURCE} lacks {', '.join(missing)}", hint)
    with tempfile.TemporaryDirectory(prefix="proxy-keys-") as temporary:
        directory = Path(temporary)
        (own := party_directory(directory, client)).mkdir(parents=True)
        for name in (*_SHARED, "tls.pem", *signing):
            ((directory if name in _SHARED else own) / name).symlink_to(given[name])
        if HANDOVERS in given:
            (directory / HANDOVERS).symlink_to(given[HANDOVERS])
        yield directory
