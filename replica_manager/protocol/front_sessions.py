"""The *session* in which a proxy proves to a server that it has the front key, and authenticates requests. No I/O.

    opening = the proxy's X25519 share (32), then one or two times: a public front key (32), its signature (64)
    answer  = the server's X25519 share (32)

Both shares are new for each connection, and each front key signs the proxy's. Whoever has seen an opening lacks the
private half of its share, and so cannot compute the session's key. Only a server that a proxy with a front key connects
to loads this module.

Source: docs/internals/rules.md, N2.
"""

import hashlib
import hmac
from collections.abc import Sequence

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from exec_wrapper.protocol.checked_requests import KEY_BYTES, encode_mark
from replica_manager.protocol.framed_messages import Authenticated, FramedError, Request

_SHARE_BYTES, _PROOF_BYTES, _CODE_BYTES = 32, KEY_BYTES + 64, 16
_CONTEXT = b"SPARE front session\0"
"""Differs from the beginning of everything else that a front key signs."""


class Session:
    """One end of a session. Its *code* for a request is a keyed BLAKE2b hash."""

    def __init__(self, own: X25519PrivateKey, other_share: bytes, opening: bytes, answer: bytes) -> None:
        """Raises `FramedError` if the other end's share is invalid."""
        try:
            secret = own.exchange(X25519PublicKey.from_public_bytes(other_share))
        except ValueError as error:
            raise FramedError("the share of a session's key is invalid") from error
        key = hashlib.blake2b(_CONTEXT + opening + answer, key=secret).digest()
        self._keyed = hashlib.blake2b(key=key, digest_size=_CODE_BYTES)
        keys = [proof[:KEY_BYTES] for proof in _proofs(opening)]
        self.read_mark, self.write_mark = encode_mark(keys, is_read=True), encode_mark(keys, is_read=False)

    def authenticate(self, request: Request) -> Authenticated:
        """Return the message in which the proxy sends a checked request."""
        return Authenticated(request.client, request.number, request.payload, self._code(request))

    def is_authentic(self, message: Authenticated) -> bool:
        """Return whether this session's proxy has sent the message, with a mark that names the keys it has proven."""
        has_mark = message.payload[: len(self.read_mark)] in (self.read_mark, self.write_mark)
        return has_mark and hmac.compare_digest(message.code, self._code(message))

    def _code(self, request: Request | Authenticated) -> bytes:
        code = self._keyed.copy()
        code.update(b"%d %d %b" % (request.number, len(request.client), request.client))
        code.update(request.payload)
        return code.digest()


class Opening:
    """A proxy's half of the handshake, for one connection."""

    def __init__(self, keys: Sequence[Ed25519PrivateKey]) -> None:
        self._own = X25519PrivateKey.generate()
        share = self._own.public_key().public_bytes_raw()
        self.data = share + b"".join(key.public_key().public_bytes_raw() + key.sign(_CONTEXT + share) for key in keys)

    def finish(self, answer: bytes) -> Session:
        """Return the proxy's end. Raises `FramedError` if the answer is invalid."""
        return Session(self._own, answer, self.data, answer)


def accept(opening: bytes) -> tuple[Session, bytes]:
    """Return the server's end, and its answer. Raises `FramedError` unless each key has signed the share."""
    if len(opening) - _SHARE_BYTES not in (_PROOF_BYTES, 2 * _PROOF_BYTES):
        raise FramedError(f"the opening of a session cannot have {len(opening)} bytes")
    opening = bytes(opening)
    share = opening[:_SHARE_BYTES]
    try:
        for proof in _proofs(opening):
            Ed25519PublicKey.from_public_bytes(proof[:KEY_BYTES]).verify(proof[KEY_BYTES:], _CONTEXT + share)
    except (InvalidSignature, ValueError) as error:
        raise FramedError("the opening of a session has a wrong signature") from error
    own = X25519PrivateKey.generate()
    answer = own.public_key().public_bytes_raw()
    return Session(own, share, opening, answer), answer


def _proofs(opening: bytes) -> list[bytes]:
    return [opening[start : start + _PROOF_BYTES] for start in range(_SHARE_BYTES, len(opening), _PROOF_BYTES)]
