"""The secret `front_key`, from which the proxy derives its Ed25519 key. An image gets only the public half.

During a rotation, the one line of the file also has the former secret. The proxy then signs with both, so that the
images before and after the rotation accept the same request.
"""

import hashlib
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

SEPARATOR: Final = b" replaces:"
VERIFYING_PACKAGE: Final = "libsodium23"
"""Lets an image verify the signatures faster; see `exec_wrapper.adapters.outside.signatures`."""


def front_secrets(line: bytes) -> list[bytes]:
    """Return the current secret, and then the former one if a rotation is under way."""
    return [secret.strip() for secret in line.split(SEPARATOR, 1)]


def signing_key(secret: bytes) -> Ed25519PrivateKey:
    """Derive the private key. A secret may be any text."""
    return Ed25519PrivateKey.from_private_bytes(hashlib.sha256(b"SPARE SQL front\0" + secret).digest())


def signing_keys(line: bytes) -> list[Ed25519PrivateKey]:
    """Return the keys with which a proxy signs each request."""
    return [signing_key(secret) for secret in front_secrets(line)]


def public_half(line: bytes) -> bytes:
    """Return the public key of the current secret, in hexadecimal."""
    return signing_key(front_secrets(line)[0]).public_key().public_bytes_raw().hex().encode()
