"""The files that the modes `pbft` and `rebft` add to a key directory.

| File | Content | Who has it |
| --- | --- | --- |
| `membership.json` | the membership of epoch 0, whose digest is the cell id; public | everyone |
| `handovers` | the chain up to the newest epoch that the operator has seen, in msgpack; public | everyone |
| `signing/NAME/HEX.key` | the 32 bytes of an Ed25519 private key; `HEX` is the public key | only `NAME` |
| `signing/NAME/tls.pem` | a client's TLS key and certificate; a server uses `server-N.crt` | only `NAME` |
| `signing/sN/bootstrapped` | the id of the cell in which the server's first key is in use | that server |
| `signing/sN/admit` | a public key in hexadecimal that has never begun a log; see `--admit` | that server |

`NAME` is a client's name, `operator`, or `sN` for server `N`. Everyone also needs `authority.crt`.
"""

import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from agreement.pbft.membership import Membership
from agreement.pbft.messages import AnyHandover, Handover, SignedHandover
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.protocol.control_errors import ControlError
from replica_manager.system.durable_files import remove_mark, replace_file, sync_directory
from replica_manager.system.path_checks import complete_glob

SECRET_BYTES = 32
_COPY_HINT = "copy it from the key directory of the operator's machine, or from a backup"


class SigningFileError(ControlError):
    """Raised when a membership or a signing key is missing, damaged or not writable. The operator must fix that."""


def party_directory(directory: Path, name: str) -> Path:
    """Return the directory with the secrets of one server or client, below the key directory."""
    return directory / "signing" / name


def client_certificate(directory: Path, name: str) -> Path:
    """Return the file with the TLS key and certificate of a client."""
    return party_directory(directory, name) / "tls.pem"


def bootstrap_mark(directory: Path, name: str) -> Path:
    """Return the marker that keeps a server from beginning a second log with its first key."""
    return party_directory(directory, name) / "bootstrapped"


def admission_ticket(directory: Path, name: str) -> Path:
    """Return the file that lets a server begin one log with a key that the workstation has created."""
    return party_directory(directory, name) / "admit"


def secret_file(directory: Path, name: str, key: bytes) -> Path:
    """Return the file with the private half of `key`."""
    return party_directory(directory, name) / f"{key.hex()}.key"


def read_membership(directory: Path) -> Membership:
    """Return the membership of epoch 0.

    Raises:
        SigningFileError: the file is missing or damaged.
    """
    file = directory / MEMBERSHIP
    hint = "copy it from where the cell's keys were created, or from a backup; for a new cell, run `spare keys init`"
    try:
        membership = msgspec.json.decode(file.read_bytes(), type=Membership)
    except OSError as error:
        raise SigningFileError(f"the membership {file} cannot be read: {error.strerror}", hint) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise SigningFileError(f"the membership {file} is damaged: {error}", hint) from error
    if objection := "it is not that of epoch 0" if membership.epoch else membership.objection():
        raise SigningFileError(f"the membership {file} is invalid: {objection}", hint)
    return membership


def write_membership(directory: Path, membership: Membership) -> None:
    """Store the membership of a new cell, which has no handovers. Raises `SigningFileError` on failure."""
    write_handovers(directory, ())  # First, so that no crash leaves a membership without them.
    _write(directory / MEMBERSHIP, msgspec.json.encode(membership) + b"\n")


def read_trust(directory: Path, first: Membership) -> list[Handover]:
    """Return the trusted handovers of the cell that began with `first`.

    Raises:
        SigningFileError: the file is missing, unreadable or damaged, or belongs to another cell.
    """
    if (trust := _stored_trust(directory, first)) is None:
        hint = f"{_COPY_HINT}; if there is no copy, run `spare keys migrate` there"
        raise SigningFileError(f"{directory / HANDOVERS} is missing, or belongs to another cell", hint)
    return trust


def migrate_handovers(directory: Path) -> bool:
    """Begin the file of handovers, unless this cell has one already. Return whether it has changed.

    Raises:
        SigningFileError: the membership is missing, or a file is damaged or not writable.
    """
    if _stored_trust(directory, read_membership(directory)) is not None:
        return False
    write_handovers(directory, ())
    return True


def _stored_trust(directory: Path, first: Membership) -> list[Handover] | None:
    """Return None if this cell has no file. Release 0.2.0 wrote none, and left that of a former cell in place."""
    file = directory / HANDOVERS
    try:
        handovers: list[Handover] | None = msgspec.msgpack.decode(file.read_bytes(), type=list[AnyHandover] | None)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise SigningFileError(f"{file} cannot be read: {error.strerror}", _COPY_HINT) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise SigningFileError(f"{file} is damaged: {error}", _COPY_HINT) from error
    if handovers is None:
        return []  # `spare keys migrate` of the releases 0.3.0 to 0.5.0 could write nil.
    if handovers and handovers[0].state.membership.cell_id != first.cell_id:
        return None
    return handovers


def has_unsigned_keys(directory: Path) -> bool:
    """Return whether the operator has not signed the newest change of keys. Raises `SigningFileError`."""
    if handovers := read_trust(directory, read_membership(directory)):
        return not isinstance(handovers[-1], SignedHandover)
    return (directory / HANDOVERS).read_bytes() == msgspec.msgpack.encode(None)


def trusted_membership(directory: Path) -> Membership:
    """Return the newest membership that the key directory vouches for. Raises `SigningFileError`."""
    first = read_membership(directory)
    handovers = read_trust(directory, first)
    return handovers[-1].state.membership if handovers else first


def write_handovers(directory: Path, handovers: Sequence[Handover]) -> None:
    """Store the trusted handovers. Raises `SigningFileError` on failure."""
    _write(directory / HANDOVERS, msgspec.msgpack.encode(handovers))


def read_secrets(directory: Path, name: str) -> list[bytes]:
    """Return the private keys of a server or client; there may be none.

    Raises:
        SigningFileError: a key is unreadable or damaged.
    """
    own = party_directory(directory, name)
    try:
        secrets = {file: file.read_bytes() for file in complete_glob(own, "*.key")}
    except OSError as error:
        raise SigningFileError(f"{error.filename} cannot be read: {error.strerror}") from error
    for file, secret in secrets.items():
        if len(secret) != SECRET_BYTES:
            raise SigningFileError(f"the signing key {file} is damaged", f"delete it, and give {name} a new key")
    return list(secrets.values())


def write_secret(directory: Path, name: str, key: bytes, secret: bytes) -> None:
    """Store the private half of `key`. Raises `SigningFileError` on failure."""
    _write(secret_file(directory, name, key), secret)


def erase_secret(directory: Path, name: str, key: bytes) -> None:
    """Overwrite and delete the private half of `key`, if it is there. Raises `OSError` on failure."""
    file = secret_file(directory, name, key)
    if file.exists():
        with file.open("r+b") as opened:
            remove_mark(file)
            opened.write(bytes(SECRET_BYTES))
            opened.flush()
            os.fsync(opened.fileno())


def _write(file: Path, content: bytes) -> None:
    try:
        for parent in reversed(file.parents):
            if not parent.exists():
                parent.mkdir(mode=0o700, exist_ok=True)
                sync_directory(parent.parent)
        replace_file(file, content)
    except OSError as error:
        raise SigningFileError(f"{file} cannot be written: {error.strerror}") from error
