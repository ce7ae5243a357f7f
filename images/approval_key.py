"""The Ed25519 key with which an operator approves images. The private key is kept in a file with mode 0600.

The configuration holds the 32 bytes of the public key in hexadecimal.

Source: RFC 8032.
"""

import os
import stat
from pathlib import Path

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from images.errors import ApprovalKeyRefused
from replica_manager.system.durable_files import replace_file

KEY_BYTES_MAX = 16 * 1024
SIGNED_FOR = b"spare image approval\0"
"""Prefix of all signed data, so that a signature cannot be reused for another purpose."""


class ApprovalKey:
    """A private key."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key

    @property
    def public(self) -> str:
        """The public key in hexadecimal."""
        return self._key.public_key().public_bytes_raw().hex()

    def sign(self, content: bytes) -> bytes:
        """Return the signature of `content`."""
        return self._key.sign(SIGNED_FOR + content)


def make_key(path: Path) -> ApprovalKey:
    """Generate a key and write it to `path`.

    Raises:
        ApprovalKeyRefused: the file already exists or cannot be written.
    """
    if path.exists() or path.is_symlink():
        raise ApprovalKeyRefused(f"{path} already exists and is not overwritten.", "Choose another file with --key.")
    key = Ed25519PrivateKey.generate()
    content = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, content)
    except OSError as error:
        raise ApprovalKeyRefused(f"{path} cannot be written: {error.strerror}.") from error
    return ApprovalKey(key)


def read_key(path: Path) -> ApprovalKey:
    """Read the private key from `path`.

    Raises:
        ApprovalKeyRefused: the file cannot be read, contains no Ed25519 key, or is accessible to other users.
    """
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            content = file.read(KEY_BYTES_MAX)
    except FileNotFoundError as error:
        raise ApprovalKeyRefused(f"The key {path} does not exist.", "Generate one with: spare image keygen") from error
    except OSError as error:
        raise ApprovalKeyRefused(f"The key {path} cannot be read: {error.strerror}.") from error
    if mode & 0o077:
        raise ApprovalKeyRefused(
            f"The key {path} has mode {mode:04o}, so other users can access it.",
            f"Run chmod 600 {path}. If another user may have read the key, generate a new one.",
        )
    try:
        key = serialization.load_pem_private_key(content, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ApprovalKeyRefused(f"{path} does not contain an unencrypted private key.") from error
    if not isinstance(key, Ed25519PrivateKey):
        raise ApprovalKeyRefused(f"{path} contains a key that is not Ed25519.", "Generate one with: spare image keygen")
    return ApprovalKey(key)


def is_signed_by(public: str, content: bytes, signature: bytes) -> bool:
    """Return whether `signature` is a valid signature of `content` by the key `public` (64 hexadecimal digits)."""
    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(public)).verify(signature, SIGNED_FOR + content)
    except InvalidSignature, ValueError:
        return False
    return True
