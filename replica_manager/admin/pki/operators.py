"""Operators' certificates, and the revocation of operators' and members' keys.

Operators have an authority of their own, whose key stays on the workstation. Each operator has one file,
`operators/<name>.pem`, with all that a command needs: certificate, private key, and the members' authority.
`operator.pem` is the file that commands use by default.
"""

import datetime
import re
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from replica_manager.admin.pki import made
from replica_manager.admin.pki.certificates import (
    AUTHORITY_DAYS,
    NO_EXPIRY_DAYS,
    authority_certificate,
    identity_of,
    is_due,
    key_id_of,
    leaf_certificate,
)
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.keys import (
    certificate_bytes,
    creating,
    key_bytes,
    load_certificate,
    load_key,
    new_key,
    refuse_borrowed,
    require_identity,
    utc_now,
    write_private,
)
from replica_manager.config.key_files import (
    DEFAULT_OPERATOR,
    MADE,
    OPERATORS,
    OPERATORS_AUTHORITY,
    REVOKED,
    revoked_keys,
    stored_revocations,
)
from replica_manager.protocol.control_roles import ADMIN, FOLLOWER, VIEWER

OPERATORS_KEY = "operator-authority.key"
OPERATOR_DAYS = 365
REVOCATIONS_MAX = 1000
"""The ids of all revoked keys must fit into one control request."""
NAME = re.compile(r"(?!(server|witness)-\d+$)[a-z0-9][a-z0-9._@-]{0,63}")


@dataclass(frozen=True, slots=True)
class Operator:
    """One operator's certificate."""

    name: str
    role: str
    expires: datetime.datetime
    key_id: str
    file: Path


def init_operators(directory: Path, cell: str, name: str) -> bool:
    """Create the operators' authority and the admin `name` as the default operator. Return whether it did.

    Nothing happens if the authority's certificate exists. On a member's host it does so without its key.

    Raises:
        KeysError: the certificate is lost, or a file cannot be read or written.
    """
    if (directory / OPERATORS_AUTHORITY).exists():
        return False
    with creating(directory / OPERATORS_AUTHORITY, (OPERATORS_KEY, f"{OPERATORS}/*.pem", f"{REVOKED}/*.pem")):
        key_path = directory / OPERATORS_KEY
        key = load_key(key_path) if key_path.exists() else new_key()
        write_private(key_path, key_bytes(key))
        authority = authority_certificate(cell, key, utc_now(), of_operators=True)
        file = directory / OPERATORS / f"{name}.pem"
        _write_operator(file, cell, name, ADMIN, new_key(), (key, authority), utc_now(), OPERATOR_DAYS)
        if not (directory / DEFAULT_OPERATOR).is_symlink() and not (directory / DEFAULT_OPERATOR).exists():
            (directory / DEFAULT_OPERATOR).symlink_to(file.relative_to(directory))
        write_private(directory / OPERATORS_AUTHORITY, certificate_bytes(authority))
    return True


def add_operator(
    directory: Path,
    cell: str,
    name: str,
    role: str,
    *,
    days: float = OPERATOR_DAYS,
    now: datetime.datetime | None = None,
) -> Path:
    """Issue a certificate to the operator `name`, and return its file.

    An operator who exists keeps the key, so that one revocation covers all of that operator's certificates.

    Raises:
        KeysError: the name or role is invalid, the operator has another role, or the authority is missing.
    """
    if not NAME.fullmatch(name):
        raise KeysError(f"{name!r} is not a valid name: use up to 64 of a-z, 0-9 and ._@-, and not a member's name")
    if role not in (VIEWER, ADMIN):
        raise KeysError(f"{role!r} is not a role: use {VIEWER} or {ADMIN}")
    authority, file, key = _load_authority(directory, cell), directory / OPERATORS / f"{name}.pem", new_key()
    made.require_unless_revoked(file, "operator")
    if file.exists() and (present := read_operator(file)).key_id not in revoked_keys(directory):
        if present.role != role:
            raise KeysError(f"{name} has the role {present.role}: run 'spare keys operator revoke {name}' first")
        key = load_key(file)
    _write_operator(file, cell, name, role, key, authority, now or utc_now(), days)
    return file


def follower_file(directory: Path, standby: str) -> Path:
    """Return the certificate with which the follower of `standby` reaches this cell. No operator has such a name."""
    return directory / OPERATORS / f"_follower-{standby}.pem"


def ensure_follower(directory: Path, cell: str, standby: str) -> Path:
    """Return the file of the follower's certificate. Issue one if it is new, revoked or due.

    A follower cannot renew it, and its expiry would stop a cell whose replies wait. So it lasts as long as a proxy's.

    Raises:
        KeysError: the authority is missing, or a file cannot be read or written.
    """
    file, key = follower_file(directory, standby), new_key()
    made.require_unless_revoked(file, "operator")
    if file.exists() and read_operator(file).key_id not in revoked_keys(directory):
        members = certificate_bytes(load_certificate(directory / "authority.crt"))
        if not is_due(load_certificate(file), utc_now()) and file.read_bytes().endswith(members):
            return file
        key = load_key(file)
    _write_operator(file, cell, file.stem, FOLLOWER, key, _load_authority(directory, cell), utc_now(), AUTHORITY_DAYS)
    return file


def revoke_follower(directory: Path, cell: str, standby: str) -> None:
    """Revoke the follower's certificate, if there is one. Raises as `revoke`."""
    if key_id := made.last_key(file := follower_file(directory, standby)):
        revoke(directory, cell, key_id, file.stem)
        file.unlink(missing_ok=True)


def read_operator(file: Path) -> Operator:
    """Return the operator whose certificate is in `file`.

    Raises:
        KeysError: it cannot be read, or is not an operator's.
    """
    certificate = load_certificate(file)
    found = re.fullmatch(f"spare://[^/]+/operator/({VIEWER}|{ADMIN}|{FOLLOWER})/(.+)", identity_of(certificate))
    if found is None:
        raise KeysError(f"{file} is not an operator's certificate: create one with 'spare keys operator add'")
    return Operator(found[2], found[1], certificate.not_valid_after_utc, key_id_of(certificate), file)


def list_operators(directory: Path) -> list[Operator]:
    """Return the operators in a key directory, by name, including revoked ones."""
    files = {file.resolve() for file in (*directory.glob(f"{OPERATORS}/*.pem"), *directory.glob(DEFAULT_OPERATOR))}
    return sorted((read_operator(file) for file in files if file.exists()), key=lambda operator: operator.name)


def renew_operator(directory: Path, cell: str, now: datetime.datetime | None = None) -> list[str]:
    """Renew the default operator's certificate if it is due and the authority is here. Return the renewed names.

    Other operators' certificates expire unless they are added again, so that forgotten access ends by itself.
    """
    file = (directory / DEFAULT_OPERATOR).resolve()
    if not ((directory / OPERATORS_KEY).exists() and file.exists()):
        return []
    operator = read_operator(file)
    if operator.key_id in revoked_keys(directory) or not is_due(load_certificate(file), now or utc_now()):
        return []
    authority = _load_authority(directory, cell)
    _write_operator(
        file, cell, operator.name, operator.role, load_key(file), authority, now or utc_now(), OPERATOR_DAYS
    )
    return [operator.name]


def state_of(operator: Operator, directory: Path) -> str:
    """Return `valid`, `expired` or `revoked`."""
    if operator.key_id in revoked_keys(directory):
        return "revoked"
    return "expired" if operator.expires < utc_now() else "valid"


def revoke_operator(directory: Path, cell: str, name: str, *, in_use: Path) -> None:
    """Revoke the key of the operator `name`, unless it is the one in the file `in_use`, which must deliver this.

    Raises:
        KeysError: there is no such operator, the key is in use, or as for `revoke`.
    """
    listed = {operator.name: operator.key_id for operator in list_operators(directory)}
    marked = {mark.stem: mark.read_text() for mark in directory.glob(f"{MADE}/{OPERATORS}/*.pem")}
    if not (key_id := (marked | listed).get(name)):
        raise KeysError(f"there is no operator {name!r}: see 'spare keys operator list'")
    if in_use.exists() and read_operator(in_use).key_id == key_id:
        raise KeysError(f"this command acts as {name}: add another admin, and select it with SPARE_OPERATOR=NAME")
    revoke(directory, cell, key_id, name)


def revoke(directory: Path, cell: str, key_id: str, holder: str) -> None:
    """Sign and store the revocation of a key of `holder`, unless it exists. `distribution` takes it to the members.

    Raises:
        KeysError: the operators' authority is missing, or there are too many revocations.
    """
    revoked = stored_revocations(directory)
    if key_id in revoked:
        return
    if len(revoked) >= REVOCATIONS_MAX:
        raise KeysError(f"{directory} has {REVOCATIONS_MAX} revocations, which is the limit: create new authorities")
    # Backdated, so that a member whose clock is behind accepts it.
    key, since = new_key(), utc_now() - datetime.timedelta(days=365)
    names = _uri(f"spare://{cell}/revoked/{key_id}/{holder}")
    signed = leaf_certificate(
        "revocation", key.public_key(), names, *_load_authority(directory, cell), since, NO_EXPIRY_DAYS
    )
    write_private(directory / REVOKED / f"{key_id}.pem", certificate_bytes(signed) + key_bytes(key))
    made.mark_revoked(directory)


def restore_revocations(directory: Path, cell: str) -> None:
    """Make the deleted revocations again, if the authority is here. A member fetches its own from the others.

    Raises:
        KeysError: a file cannot be read or written.
    """
    if not (directory / OPERATORS_KEY).exists():
        return
    for mark in directory.glob(f"{MADE}/{REVOKED}/[!.]*"):
        if (file := directory / REVOKED / mark.name).exists():
            continue
        if file.suffix == ".pem":
            revoke(directory, cell, file.stem, "unknown")
        else:
            write_private(file, b"")


def _write_operator(
    file: Path,
    cell: str,
    name: str,
    role: str,
    key: ec.EllipticCurvePrivateKey,
    authority: tuple[ec.EllipticCurvePrivateKey, x509.Certificate],
    now: datetime.datetime,
    days: float,
) -> None:
    names = _uri(f"spare://{cell}/operator/{role}/{name}")
    certificate = leaf_certificate(name, key.public_key(), names, *authority, now, days)
    directory = file.parent.parent if file.parent.name == OPERATORS else file.parent
    members = load_certificate(directory / "authority.crt")
    write_private(file, certificate_bytes(certificate) + key_bytes(key) + certificate_bytes(members))
    if file.parent.name == OPERATORS:
        made.mark_key(file)


def _uri(identity: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(identity)])


def _load_authority(directory: Path, cell: str) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    refuse_borrowed(directory)
    path = directory / OPERATORS_AUTHORITY
    if not path.exists():
        raise KeysError(f"there is no operators' authority in {directory}: run 'spare keys init' first")
    if not (directory / OPERATORS_KEY).exists():
        raise KeysError(f"{OPERATORS_KEY} is not in {directory}: run this on the workstation that created the keys")
    certificate = load_certificate(path)
    require_identity(certificate, path, f"spare://{cell}/operators")
    return load_key(directory / OPERATORS_KEY), certificate
