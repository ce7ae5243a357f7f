"""Reads and writes keys and certificates as PEM files. Every failure raises `KeysError`."""

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from replica_manager.admin.pki.certificates import identity_of
from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.key_files import DEFAULT_OPERATOR
from replica_manager.system.durable_files import replace_file


def new_key() -> ec.EllipticCurvePrivateKey:
    """Return a new P-256 key."""
    return ec.generate_private_key(ec.SECP256R1())


def utc_now() -> datetime.datetime:
    """Return the current time."""
    return datetime.datetime.now(datetime.UTC)


def refuse_borrowed(directory: Path) -> None:
    """Refuse a directory that has only an operator's certificate. No member would trust an authority created there."""
    if (directory / DEFAULT_OPERATOR).exists() and not (directory / "authority.crt").exists():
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
