"""The certificates with which the adapter answers for outside hosts. No I/O.

An image has the library `cryptography` only if it may call any public host, so a guest imports this module only then.
"""

import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
# The agreed time of a request may be any time. The end is what RFC 5280 prescribes for "does not expire".
_VALID_FROM = datetime(1970, 1, 2, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
_KEY_END = b"-----END PRIVATE KEY-----\n"


def new_chain(names: Sequence[str], keeps_authority: bool) -> bytes:
    """Return a new key, its certificate for these hosts, the authority's key if that is kept, and its certificate.

    A kept key is for RSA, whose signatures are not random, so that all replicas issue equal certificates.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    authority: Key = rsa.generate_private_key(65537, 3072) if keeps_authority else ec.generate_private_key(key.curve)
    kept = _pem(authority) if keeps_authority else b""
    return _pem(key) + _sign(authority, key, names) + kept + _sign(authority, authority, ())


class Issuer:
    """Issues certificates with the keys of a `new_chain` that has kept its authority's."""

    def __init__(self, chain: bytes) -> None:
        """Raises `ValueError` if a key is missing or damaged."""
        key, authority = (
            serialization.load_pem_private_key(part + _KEY_END, None) for part in chain.split(_KEY_END)[:-1]
        )
        if not (isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(authority, rsa.RSAPrivateKey)):
            raise ValueError("a key has the wrong type")
        self._key, self._authority = key, authority

    def chain_for(self, name: str) -> bytes:
        """Return the key and its certificate for one host."""
        return _pem(self._key) + _sign(self._authority, self._key, [name])


def _pem(key: Key) -> bytes:
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())


def _sign(authority: Key, key: Key, names: Sequence[str]) -> bytes:
    """Return the certificate of `key`. From 3.13, Python needs the key identifiers and the authority's key usage."""
    is_ca, own_id = key is authority, x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    issuer, subject = (
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "SPARE authority" if is_authority else "SPARE adapter")])
        for is_authority in (True, is_ca)
    )
    serial = int.from_bytes(hashlib.sha256(own_id.digest + " ".join(names).encode()).digest()[:16], "big")
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), serial, _VALID_FROM, _VALID_UNTIL)
    usage = x509.KeyUsage(not is_ca, False, False, False, False, is_ca, is_ca, False, False)
    for critical in (x509.BasicConstraints(is_ca, 0 if is_ca else None), usage):
        builder = builder.add_extension(critical, critical=True)
    others = [own_id, x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())]
    if not is_ca:
        others.append(x509.SubjectAlternativeName([x509.DNSName(name) for name in names]))
        others.append(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]))
    for other in others:
        builder = builder.add_extension(other, critical=False)
    return builder.sign(authority, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
