"""What the proxy signs in an SQL request, and where a replica finds the signature and the key."""

import hashlib

from exec_wrapper.protocol.sql.requests import WRITE_PREFIX, decode_request

PUBLIC_KEY = "front_key.pub"
"""The file among an image's secrets that has the Ed25519 key, in hexadecimal."""
SIGNATURE_HEADER = b"Spare-Signature"
REFUSAL = "Only `spare proxy --postgres-listen` with this site's front_key is served."
"""The text of the reply to a request without a valid signature."""


def signed_data(payload: bytes) -> bytes:
    """Return what the proxy signs. It covers the whole body; no header has an effect on the database."""
    return b"SPARE SQL request\0" + hashlib.blake2b(memoryview(payload)[payload.find(b"\r\n\r\n") + 4 :]).digest()


def is_refused_write(payload: bytes, reply: bytes) -> bool:
    """Return whether a replica has refused a write that an image with another key may have executed."""
    is_write = payload.startswith(WRITE_PREFIX) and decode_request(payload) is not None
    return is_write and reply.startswith(b"HTTP/1.1 403 ") and REFUSAL.encode() in reply
