"""Ed25519 signatures: the `Signer` of real servers and clients.

It also verifies the quotes of a TPM, which has no Ed25519.

Source: RFC 8032.
"""

from collections.abc import Callable, Iterable
from functools import lru_cache

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
lazy from cryptography.hazmat.primitives import hashes
lazy from cryptography.hazmat.primitives.asymmetric import ec, utils

_load_public_key = lru_cache(maxsize=256)(Ed25519PublicKey.from_public_bytes)
ATTESTATION_KEY_BYTES = 65


@lru_cache(maxsize=64)
def _quote_verifier(key: bytes) -> Callable[[bytes, bytes], None]:
    """Return a function that checks ECDSA with P-256 and SHA-256. It takes `r` and `s` with 32 bytes each, and data."""
    public, scheme = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), key), ec.ECDSA(hashes.SHA256())

    def verify(signature: bytes, data: bytes) -> None:
        r, s = int.from_bytes(signature[:32]), int.from_bytes(signature[32:])
        public.verify(utils.encode_dss_signature(r, s), data, scheme)

    return verify


def public_key_of(secret: bytes) -> bytes:
    """Return the public half of a private key. Any 32 random bytes are a private key."""
    return Ed25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()


class Ed25519Signer:
    """The private keys of one process. Without any, it only verifies. Implements `Signer`."""

    def __init__(self, secrets: Iterable[bytes] = ()) -> None:
        self._private: dict[bytes, Ed25519PrivateKey] = {}
        self.barred: set[bytes] = set()
        """Keys that may have made votes which the log lacks. They still prove links, but must not vote."""
        for secret in secrets:
            self.add(secret)

    @property
    def keys(self) -> set[bytes]:
        """The public halves of all private keys, including the barred ones."""
        return set(self._private)

    def add(self, secret: bytes) -> bytes:
        """Add a private key, and return its public half."""
        key = public_key_of(secret)
        self._private[key] = Ed25519PrivateKey.from_private_bytes(secret)
        return key

    def remove(self, key: bytes) -> None:
        """Forget a private key."""
        self._private.pop(key, None)

    def can_sign(self, key: bytes) -> bool:
        return key in self._private and key not in self.barred

    def bar(self, key: bytes) -> None:
        self.barred.add(key)

    def sign(self, key: bytes, data: bytes) -> bytes:
        """Sign with one of `keys`."""
        return self._private[key].sign(data)

    def verify(self, key: bytes, data: bytes, signature: bytes) -> bool:
        try:
            verify = _quote_verifier(key) if len(key) == ATTESTATION_KEY_BYTES else _load_public_key(key).verify
            verify(signature, data)
        except InvalidSignature, ValueError:
            return False
        return True
