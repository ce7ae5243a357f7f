"""The server's side of SCRAM-SHA-256 and SCRAM-SHA-256-PLUS. No I/O.

The library scramp does not fit: it rejects the empty user name that libpq sends.

Source: RFC 5802, sections 3, 6 and 7; RFC 7677; the PostgreSQL manual, "SASL Authentication".
"""

import hashlib
import hmac
import re
from base64 import b64decode, b64encode
from typing import NamedTuple

from exec_wrapper.protocol.sql.wire import SqlError

MECHANISM, MECHANISM_PLUS = b"SCRAM-SHA-256", b"SCRAM-SHA-256-PLUS"
_ITERATIONS, _SALT_BYTES = 4096, 16
"""PostgreSQL's defaults."""
_KEY = rb"([A-Za-z0-9+/]{43}=)"
_EXTENSIONS = rb"(?:,[A-Za-z]=[^,]*)*"
_VERIFIER = re.compile(rb"SCRAM-SHA-256\$([0-9]{1,10}):([A-Za-z0-9+/=]+)\$%b:%b" % (_KEY, _KEY))
_CLIENT_FIRST = re.compile(rb"((?:n|y|p=tls-server-end-point),,)(n=[^,]*,r=([!-+\--~]+)%b)" % _EXTENSIONS)
_CLIENT_FINAL = re.compile(rb"(c=([^,]*),r=([^,]*)%b),p=%b" % (_EXTENSIONS, _KEY))


class Verifier(NamedTuple):
    """What the server knows of a password."""

    iterations: int
    salt_base64: bytes
    stored_key: bytes
    server_key: bytes

    @classmethod
    def of(cls, role: str, stored: str | None, secret: bytes) -> Verifier:
        """Parse `pg_authid.rolpassword`. A role without a SCRAM password gets a verifier that no password matches.

        Its salt depends only on `role` and `secret`, so repeated attempts do not reveal whether the role exists.
        """
        if found := _VERIFIER.fullmatch((stored or "").encode()):
            return cls(int(found[1]), found[2], b64decode(found[3]), b64decode(found[4]))
        # The client chooses the role and sees the salt, so the key must not be one that also signs requests.
        salt = _hmac(hashlib.sha256(b"salts of unknown roles\0" + secret).digest(), role.encode())
        return cls(_ITERATIONS, b64encode(salt[:_SALT_BYTES]), b"", b"")


class Exchange:
    """One login. Call `challenge`, and then `verify`. Both raise `SqlError` if the client breaks the protocol."""

    def __init__(self, verifier: Verifier, nonce: bytes, certificate_hash: bytes) -> None:
        """`nonce` is random text. `certificate_hash`, unless it is empty, can bind the login to its TLS connection."""
        self.mechanisms = [MECHANISM_PLUS, MECHANISM] if certificate_hash else [MECHANISM]
        self._verifier, self._certificate_hash = verifier, certificate_hash
        self._nonce = nonce
        self._binding = self._transcript = b""

    def challenge(self, mechanism: bytes, client_first: bytes) -> bytes:
        """Return the server's first message."""
        if mechanism not in self.mechanisms or not (found := _CLIENT_FIRST.fullmatch(client_first)):
            raise SqlError("08P01", "unsupported SASL mechanism, or malformed SCRAM message")
        header, bare, client_nonce = found.groups()
        is_bound = header.startswith(b"p")
        # With "y", the client says that it saw no offer to bind. If there was one, it was removed in transit.
        if is_bound != (mechanism == MECHANISM_PLUS) or (header.startswith(b"y") and self._certificate_hash):
            raise SqlError("28000", "the client and the server disagree on SCRAM channel binding")
        self._binding = b64encode(header + (self._certificate_hash if is_bound else b""))
        self._nonce = client_nonce + self._nonce
        server_first = b"r=%b,s=%b,i=%d" % (self._nonce, self._verifier.salt_base64, self._verifier.iterations)
        self._transcript = b"%b,%b," % (bare, server_first)
        return server_first

    def verify(self, client_final: bytes) -> bytes | None:
        """Return the server's final message, or None if the password is wrong."""
        assert self._transcript
        if not (found := _CLIENT_FINAL.fullmatch(client_final)) or found[3] != self._nonce:
            raise SqlError("08P01", "malformed SCRAM message")
        if found[2] != self._binding:
            raise SqlError("28000", "SCRAM channel binding failed: the client has seen another TLS certificate")
        signed, verifier = self._transcript + found[1], self._verifier
        client_key = bytes(a ^ b for a, b in zip(b64decode(found[4]), _hmac(verifier.stored_key, signed), strict=True))
        if not hmac.compare_digest(hashlib.sha256(client_key).digest(), verifier.stored_key):
            return None
        return b"v=" + b64encode(_hmac(verifier.server_key, signed))


def _hmac(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, "sha256")
