"""Manages a cell's key directory: one certificate authority, and one short-lived certificate per member.

The directory holds `authority.key`, `authority.crt`, and `<member>.key` and `<member>.crt` for each member, where
`<member>` is `server-0`, `witness-1` and so on. `operators` describes the other files, and `cell_keys` says which
of them a member's host needs.
"""

import datetime
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from agreement.identifiers import MemberId
from replica_manager.admin.pki.certificates import (
    AUTHORITY_DAYS,
    addresses_of,
    authority_certificate,
    identity_of,
    is_due,
    key_id_of,
    leaf_certificate,
    member_certificate,
    names_of,
    subject_names,
)
from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.key_files import (
    DEFAULT_OPERATOR,
    MEMBERSHIP,
    OPERATORS_AUTHORITY,
    PROXIES,
    MemberFiles,
    identity_uri,
    member_files,
    member_name,
    revoked_keys,
)
from replica_manager.system.durable_files import remove_mark, replace_file

AUTHORITY = "authority"
MEMBER_DAYS = 90
"""The lifetime of a member's certificate."""
_OF_THE_AUTHORITY = ("authority.key", "server-*.crt", "witness-*.crt", f"{PROXIES}/*.pem", OPERATORS_AUTHORITY)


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
        KeysError: the directory holds another cell's authority, has lost the authority's key or certificate, or is
            not writable.
    """
    now = now or utc_now()
    refuse_borrowed(directory)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.chmod(0o700)
    except OSError as error:
        raise KeysError(f"key directory {directory} cannot be created: {error.strerror}") from error
    key_path, certificate_path = directory / "authority.key", directory / "authority.crt"
    if certificate_path.exists():
        key, certificate = load_key(key_path), load_certificate(certificate_path)
        require_identity(certificate, certificate_path, f"spare://{cell}")
        if not is_due(certificate, now):
            return False
        write_private(certificate_path, certificate_bytes(authority_certificate(cell, key, now)))
    else:
        with creating(certificate_path, _OF_THE_AUTHORITY):
            write_private(key_path, key_bytes(key := new_key()))
            write_private(certificate_path, certificate_bytes(authority_certificate(cell, key, now)))
    return True


@contextmanager
def creating(certificate: Path, traces: Sequence[str]) -> Iterator[None]:
    """Let the block create an authority, and write its `certificate` last. An interrupted block may run again.

    Raises:
        KeysError: a file matches one of the patterns `traces`, so the authority has existed, and is lost.
    """
    directory, mark = certificate.parent, certificate.with_name(f".{certificate.name}.unfinished")
    if not mark.exists() and (found := [path for trace in traces for path in sorted(directory.glob(trace))]):
        raise lost(certificate, f"{found[0].name} belongs to it")
    write_private(mark, b"")
    yield
    remove_mark(mark)


def lost(file: Path, evidence: str) -> KeysError:
    """Return the error for a key file that has existed, as `evidence` says."""
    return KeysError(f"{file} is missing, although {evidence}: put it back from a backup, or from another copy")


def cell_of(directory: Path) -> str:
    """Return the name of the cell whose authority is in `directory`; empty if there is no readable authority."""
    try:
        return identity_of(load_certificate(directory / "authority.crt")).removeprefix("spare://")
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
    """Issue a certificate valid for `days` days, unless `member` has a usable one. Return whether it did.

    A certificate is usable if this authority issued it for this identity and these `addresses` (host names or IP
    addresses), and at least a third of its lifetime remains. With `always`, it is replaced in any case.

    The member gets a new key only with `always`, or if it has had none, or its key is revoked. Revoking a key therefore
    covers all renewals, wherever they were made.

    Raises:
        KeysError: the authority or the member's key is missing, the authority belongs to another cell, or a file
            cannot be written.
    """
    now = now or utc_now()
    authority_key, authority = load_authority(directory, cell)
    files = member_files(directory, member)
    names = subject_names(cell, member, addresses)
    kept = None if always else _present_key(files)
    if kept is not None and _is_good(files, authority, names, now):
        return False
    key = kept or new_key()
    certificate = member_certificate(member, key, names, authority_key, authority, now, days)
    # Write the certificate last. A crash in between leaves a mismatched pair, which the next call replaces.
    write_private(files.key, key_bytes(key))
    write_private(files.certificate, certificate_bytes(certificate))
    return True


def renew(
    directory: Path, cell: str, *, now: datetime.datetime | None = None, always: bool = False
) -> tuple[MemberId, ...]:
    """Reissue each member certificate that is due, with the same key and addresses. Return those members.

    A revoked key is never renewed or replaced here, so that a replaced host cannot certify itself again.

    Raises:
        KeysError: there is no authority, or as for `init` and `issue`.
    """
    now = now or utc_now()
    # Fail if there is no authority. Otherwise `init` would create one that no member trusts.
    load_authority(directory, cell)
    init(directory, cell, now)
    renewed = []
    for path in sorted(directory.glob("*.crt")):
        if path.stem == AUTHORITY:
            continue
        certificate = load_certificate(path)
        member = _member_of(path)
        require_identity(certificate, path, identity_uri(cell, member))
        if key_id_of(certificate) in revoked_keys(directory):
            continue
        if always:
            write_private(path, certificate_bytes(recertify(directory, cell, member, certificate, now)))
        if always or issue(
            directory, cell, member, addresses=addresses_of(certificate), now=now, days=_days(directory)
        ):
            renewed.append(member)
    return tuple(renewed)


def recertify(
    directory: Path, cell: str, member: MemberId, present: x509.Certificate, now: datetime.datetime
) -> x509.Certificate:
    """Return a new certificate for the key and addresses in `present`, the certificate of `member`.

    Raises:
        KeysError: the authority is missing, or did not issue `present` to this member.
    """
    authority_key, authority = load_authority(directory, cell)
    key, name = present.public_key(), member_name(member)
    try:
        present.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise KeysError(f"the certificate of {name} is from another authority: run 'spare keys issue'") from error
    if identity_of(present) != identity_uri(cell, member) or not isinstance(key, ec.EllipticCurvePublicKey):
        raise KeysError(f"{name} has the certificate of {identity_of(present)}: run 'spare keys issue'")
    return leaf_certificate(name, key, names_of(present), authority_key, authority, now, _days(directory))


def _days(directory: Path) -> int:
    """Return the lifetime of a renewed certificate. The servers of a cell with a membership cannot renew theirs."""
    return AUTHORITY_DAYS if (directory / MEMBERSHIP).exists() else MEMBER_DAYS


def show(directory: Path) -> tuple[CertificateStatus, ...]:
    """Return the certificates in a key directory, the authority first.

    Raises:
        KeysError: a certificate cannot be read.
    """
    found = [
        CertificateStatus(path.stem, identity_of(certificate), certificate.not_valid_after_utc)
        for path in directory.glob("*.crt")
        if (certificate := load_certificate(path))
    ]
    return tuple(sorted(found, key=lambda status: (status.name != AUTHORITY, status.name)))


def _member_of(path: Path) -> MemberId:
    kind, _, number = path.stem.rpartition("-")
    if kind not in ("server", "witness") or not number.isdigit():
        raise KeysError(f"{path} is not the certificate of a member; remove it from the key directory")
    return MemberId.server(int(number)) if kind == "server" else MemberId.witness(int(number))


def _present_key(files: MemberFiles) -> ec.EllipticCurvePrivateKey | None:
    """Return the member's key, or None if it is to get a new one."""
    revoked = revoked_keys(files.key.parent)
    if files.key.exists():
        return None if key_id_of(key := load_key(files.key)) in revoked else key
    if files.certificate.exists() and key_id_of(load_certificate(files.certificate)) not in revoked:
        raise lost_member_key(files, f"{files.certificate.name} belongs to it")
    return None


def lost_member_key(files: MemberFiles, evidence: str) -> KeysError:
    """Like `lost`, for a member's key."""
    return KeysError(f"{lost(files.key, evidence)}; 'spare keys issue --always' gives all members new keys")


def _is_good(
    files: MemberFiles, authority: x509.Certificate, names: x509.SubjectAlternativeName, now: datetime.datetime
) -> bool:
    if not files.certificate.exists():
        return False
    certificate = load_certificate(files.certificate)
    try:
        certificate.verify_directly_issued_by(authority)
        has_names = set(names_of(certificate)) == set(names)
    except ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound:
        return False
    return has_names and certificate.public_key() == load_key(files.key).public_key() and not is_due(certificate, now)


def load_authority(directory: Path, cell: str) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    """Return the key and certificate of the members' authority. Raises `KeysError` if either is missing."""
    refuse_borrowed(directory)
    path = directory / "authority.crt"
    if not path.exists():
        if (directory / "authority.key").exists():
            raise lost(path, "authority.key belongs to it")
        raise KeysError(f"there is no certificate authority in {directory}: run 'spare keys init' first")
    certificate = load_certificate(path)
    require_identity(certificate, path, f"spare://{cell}")
    return load_key(directory / "authority.key"), certificate


# -- reading and writing PEM files; every failure raises `KeysError` -------------------------------------------


def new_key() -> ec.EllipticCurvePrivateKey:
    """Return a new P-256 key."""
    return ec.generate_private_key(ec.SECP256R1())


def utc_now() -> datetime.datetime:
    """Return the current time."""
    return datetime.datetime.now(datetime.UTC)


def refuse_borrowed(directory: Path) -> None:
    """Refuse a directory that has only an operator's certificate. No member would trust an authority created there."""
    is_own = any((directory / name).exists() for name in ("authority.crt", "authority.key"))
    if (directory / DEFAULT_OPERATOR).exists() and not is_own:
        raise KeysError(f"{directory} has only an operator's certificate: run this where the cell's keys were created")


def require_identity(certificate: x509.Certificate, path: Path, identity: str) -> None:
    """Check that the certificate from `path` has this identity."""
    found = identity_of(certificate)
    if found != identity:
        raise KeysError(f"{path} belongs to {found or 'no SPARE cell'}, not to {identity}: use another key directory")


def load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Return the private key in a file."""
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (OSError, ValueError, TypeError) as error:
        raise KeysError(f"private key {path} cannot be read: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise KeysError(f"private key {path} is not an elliptic-curve key")
    return key


def load_certificate(path: Path) -> x509.Certificate:
    """Return the first certificate in a file."""
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError) as error:
        raise KeysError(f"certificate {path} cannot be read: {error}") from error


def key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return an unencrypted private key in PEM form."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def certificate_bytes(certificate: x509.Certificate) -> bytes:
    """Return a certificate in PEM form."""
    return certificate.public_bytes(serialization.Encoding.PEM)


def write_private(path: Path, content: bytes) -> None:
    """Replace a file atomically. Only its owner can read it."""
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(path, content)
    except OSError as error:
        raise KeysError(f"{path} cannot be written: {error.strerror}") from error
