"""Manages a cell's key directory: one certificate authority, and one short-lived certificate per member.

The directory holds `authority.key`, `authority.crt`, and `<member>.key` and `<member>.crt` for each member, where
`<member>` is `server-0`, `witness-1` and so on. A member needs only `authority.crt` and its own two files. Keep
`authority.key` only on the machine where the operator issues certificates.
"""

import datetime
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from agreement.identifiers import MemberId
from replica_manager.admin.pki.certificates import (
    addresses_of,
    authority_certificate,
    identity_of,
    is_due,
    member_certificate,
    names_of,
    subject_names,
)
from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.key_files import MemberFiles, identity_uri, member_files
from replica_manager.system.durable_files import replace_file

AUTHORITY = "authority"
MEMBER_DAYS = 90
"""The lifetime of a member's certificate.

There is no revocation. A leaked key becomes useless when its certificate expires, or as soon as the member is removed
from the configuration.
"""


@dataclass(frozen=True, slots=True)
class CertificateStatus:
    """One certificate in the key directory."""

    name: str
    """`authority` or the member's name."""
    identity: str
    """`spare://<cell>/<member>` for a member, `spare://<cell>` for the authority."""
    expires: datetime.datetime
    """In UTC."""

    def remaining(self, now: datetime.datetime) -> datetime.timedelta:
        """Return the time until expiry; negative if the certificate has expired."""
        return self.expires - now


def init(directory: Path, cell: str, now: datetime.datetime | None = None) -> bool:
    """Create or renew the authority of `cell` in `directory` (mode 0700). Return whether files were written.

    An existing authority is renewed when less than a third of its lifetime remains. It keeps its key, so the
    certificates that it has issued stay valid.

    Raises:
        KeysError: the directory holds another cell's authority, holds the certificate without its key, or is not
            writable.
    """
    now = now or _utc_now()
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.chmod(0o700)
    except OSError as error:
        raise KeysError(f"key directory {directory} cannot be created: {error.strerror}") from error
    key_path, certificate_path = directory / "authority.key", directory / "authority.crt"
    if certificate_path.exists():
        key, certificate = _load_key(key_path), _load_certificate(certificate_path)
        _require_identity(certificate, certificate_path, f"spare://{cell}")
        if not is_due(certificate, now):
            return False
    else:
        key = ec.generate_private_key(ec.SECP256R1())
    _write_private(key_path, _key_bytes(key))
    _write_private(certificate_path, _certificate_bytes(authority_certificate(cell, key, now)))
    return True


def cell_of(directory: Path) -> str:
    """Return the name of the cell whose authority is in `directory`; empty if there is no readable authority."""
    try:
        return identity_of(_load_certificate(directory / "authority.crt")).removeprefix("spare://")
    except KeysError:
        return ""


def issue(
    directory: Path,
    cell: str,
    member: MemberId,
    *,
    addresses: Sequence[str] = (),
    now: datetime.datetime | None = None,
    days: float = MEMBER_DAYS,
    always: bool = False,
) -> bool:
    """Issue a new key and a certificate valid for `days` days, unless `member` has usable ones. Return whether it did.

    A certificate is usable if this authority issued it for this identity and these `addresses` (host names or IP
    addresses), and at least a third of its lifetime remains. With `always`, it is replaced in any case.

    Raises:
        KeysError: the authority is missing or belongs to another cell, or a file cannot be written.
    """
    now = now or _utc_now()
    authority_key, authority = _load_authority(directory, cell)
    files = member_files(directory, member)
    names = subject_names(cell, member, addresses)
    if not always and _is_good(files, authority, names, now):
        return False
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = member_certificate(member, key, names, authority_key, authority, now, days)
    # Write the certificate last. A crash in between leaves a mismatched pair, which the next call replaces.
    _write_private(files.key, _key_bytes(key))
    _write_private(files.certificate, _certificate_bytes(certificate))
    return True


def renew(
    directory: Path, cell: str, *, now: datetime.datetime | None = None, always: bool = False
) -> tuple[MemberId, ...]:
    """Reissue each member certificate that is due, with the same addresses. Return the renewed members.

    Raises:
        KeysError: there is no authority, or as for `init` and `issue`.
    """
    now = now or _utc_now()
    # Fail if there is no authority. Otherwise `init` would create one that no member trusts.
    _load_authority(directory, cell)
    init(directory, cell, now)
    renewed = []
    for path in sorted(directory.glob("*.crt")):
        if path.stem == AUTHORITY:
            continue
        certificate = _load_certificate(path)
        member = _member_of(path)
        _require_identity(certificate, path, identity_uri(cell, member))
        if issue(directory, cell, member, addresses=addresses_of(certificate), now=now, always=always):
            renewed.append(member)
    return tuple(renewed)


def show(directory: Path) -> tuple[CertificateStatus, ...]:
    """Return the certificates in a key directory, the authority first.

    Raises:
        KeysError: a certificate cannot be read.
    """
    found = [
        CertificateStatus(path.stem, identity_of(certificate), certificate.not_valid_after_utc)
        for path in directory.glob("*.crt")
        if (certificate := _load_certificate(path))
    ]
    return tuple(sorted(found, key=lambda status: (status.name != AUTHORITY, status.name)))


def _utc_now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


def _member_of(path: Path) -> MemberId:
    kind, _, number = path.stem.rpartition("-")
    if kind not in ("server", "witness") or not number.isdigit():
        raise KeysError(f"{path} is not the certificate of a member; remove it from the key directory")
    return MemberId.server(int(number)) if kind == "server" else MemberId.witness(int(number))


def _is_good(
    files: MemberFiles, authority: x509.Certificate, names: x509.SubjectAlternativeName, now: datetime.datetime
) -> bool:
    if not files.key.exists() or not files.certificate.exists():
        return False
    certificate = _load_certificate(files.certificate)
    try:
        certificate.verify_directly_issued_by(authority)
        has_names = set(names_of(certificate)) == set(names)
    except (ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound):
        return False
    return has_names and certificate.public_key() == _load_key(files.key).public_key() and not is_due(certificate, now)


def _load_authority(directory: Path, cell: str) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    path = directory / "authority.crt"
    if not path.exists():
        raise KeysError(f"there is no certificate authority in {directory}: run 'spare keys init' first")
    certificate = _load_certificate(path)
    _require_identity(certificate, path, f"spare://{cell}")
    return _load_key(directory / "authority.key"), certificate


def _require_identity(certificate: x509.Certificate, path: Path, identity: str) -> None:
    found = identity_of(certificate)
    if found != identity:
        raise KeysError(f"{path} belongs to {found or 'no SPARE cell'}, not to {identity}: use another key directory")


def _load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (OSError, ValueError, TypeError) as error:
        raise KeysError(f"private key {path} cannot be read: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise KeysError(f"private key {path} is not an elliptic-curve key")
    return key


def _load_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError) as error:
        raise KeysError(f"certificate {path} cannot be read: {error}") from error


def _key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _certificate_bytes(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _write_private(path: Path, content: bytes) -> None:
    try:
        replace_file(path, content)
    except OSError as error:
        raise KeysError(f"{path} cannot be written: {error.strerror}") from error
