"""What the proxy signs in an SQL request, and where a replica finds the signature and the key."""

import hashlib

PUBLIC_KEY = "front_key.pub"
"""The file among an image's secrets that has the Ed25519 key, in hexadecimal."""
SIGNATURE_HEADER = b"Spare-Signature"


def signed_data(payload: bytes) -> bytes:
    """Return what the proxy signs. It covers the whole body; no header has an effect on the database."""
    return b"SPARE SQL request\0" + hashlib.blake2b(memoryview(payload)[payload.find(b"\r\n\r\n") + 4 :]).digest()
