"""Revokes the keys that `spare keys issue --always` replaces.

A member stops when its key is revoked. So each former key is first noted, and revoked once its member has the new one.
"""

from contextlib import suppress
from pathlib import Path

from replica_manager.admin.connections import members_of
from replica_manager.admin.pki import operators
from replica_manager.admin.pki.certificates import key_id_of
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.keys import load_certificate, load_key, write_private
from replica_manager.config.key_files import member_files, member_name
from replica_manager.config.schema import Config
from replica_manager.system.durable_files import remove_mark
from replica_manager.system.path_checks import complete_glob

DIRECTORY = "to-revoke"
"""In the key directory: an empty file `MEMBER,KEY` for each such key."""


def note_present_keys(config: Config, directory: Path) -> None:
    """Note the members' keys before they are replaced. Raises `KeysError`."""
    for member in members_of(config):
        files = member_files(directory, member)
        for file, load in ((files.certificate, load_certificate), (files.key, load_key)):
            with suppress(KeysError):  # The loss of either file may be the reason for the replacement.
                key = key_id_of(load(file))
                break
        else:
            continue
        write_private(directory / DIRECTORY / f"{member_name(member)},{key}", b"")


def revoke_former_keys(directory: Path, cell: str) -> bool:
    """Revoke the noted keys that were replaced. Return whether there were any. Raises `KeysError`."""
    has_revoked = False
    for mark in complete_glob(directory, f"{DIRECTORY}/[sw]*,*"):
        name, _, key = mark.name.partition(",")
        present = directory / f"{name}.crt"
        if present.exists() and key_id_of(load_certificate(present)) != key:  # Or else the command was interrupted.
            operators.init_operators(directory, cell, "admin")  # A one-machine cell has had no need of that authority.
            operators.revoke(directory, cell, key, name)
            remove_mark(mark)
            has_revoked = True
    return has_revoked
