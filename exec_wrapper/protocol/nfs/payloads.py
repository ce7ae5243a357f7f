"""The request in which the front passes one RPC call to the NFS service. No I/O.

    `R` or `W` | number of signatures (1) | Ed25519 signatures (64 each) |
    stamp (8) | since (8) | address size (1) | first stamp (8, optional) | address | call

The *front* is the NFS side of the proxy, and a *stamp* is its time when it signs; see `Call` for the fields. The
highest bit of the address size says whether there is a first stamp. After the mark of `checked_requests`, a request has
no signatures and no label, and its stamps have the same meaning.

The service answers with the RPC reply, with `REFUSED`, or with `encode_too_old`. The last two have had no effect.

Whoever has seen a request can send it again until its signature expires. While the service remembers the reply to a
change, that does no harm. When it forgets one, it raises a floor to that request's stamp, and it refuses every new
change whose stamp is not above the floor. Only the front can give a call a new stamp. A front whose clock is behind
learns the time from the refusal.
"""

import hashlib
import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

from exec_wrapper.protocol.buckets import ANSWERED

READ_PREFIX, WRITE_PREFIX = b"R", b"W"
REFUSED = b""
"""The answer to a request that is malformed, or lacks the front's signature."""
SIGNATURE_BYTES = 64
SIGNATURE_LIFETIME_US = 60_000_000
"""Measured in the cell's time. A call must be ordered within it, even by an overloaded cell."""
REPLIES_MIN, REPLIES_MAX = 1024, 16384
"""The stored replies of each bucket. Between the two, a reply is kept for `KEPT_US`."""
KEPT_US = 150_000_000
"""Linux repeats a call after 60 s, and a proxy may have to restart first."""
SIGNATURES_MAX = 2
"""During a rotation, the front signs with the current and the former key."""
LOCAL_PREFIX = b"\1\0\0\0"
"""Begins the 16 bytes that stand for a client on a proxy's own machine. No host has such an IPv6 address."""
REVISION = 2
"""The service's latest revision. An image of 0.5.0 may have revision 1, which refuses a call with a first stamp."""
_HEAD = struct.Struct(">QQB")
_HAS_FIRST = 0x80
_FLOOR_BYTES = 8
"""Every RPC reply is longer."""


class Call(NamedTuple):
    """One call of an NFS client."""

    address: bytes
    """The client's IP address, in 4 or 16 bytes; see also `LOCAL_PREFIX`."""
    record: bytes
    """The RPC call, without record marking."""
    stamp_us: int = 0
    """The front's time when it signed."""
    since_us: int = 0
    """The call repeats none that was executed with an earlier stamp than this. Invariant: at most `stamp_us`."""
    first_us: int = 0
    """The stamp of the first attempt that may have run, or 0. It must be above the floor too."""


def encode_payload(call: Call, *, is_read: bool, signers: Sequence[Callable[[bytes], bytes]] = ()) -> bytes:
    """Return the request, without its label. Each signer takes data and returns its signature."""
    prefix = READ_PREFIX if is_read else WRITE_PREFIX
    flag, first = (_HAS_FIRST, call.first_us.to_bytes(8, "big")) if call.first_us else (0, b"")
    body = _HEAD.pack(call.stamp_us, call.since_us, flag | len(call.address)) + first + call.address + call.record
    data = _signed_data(prefix, body) if signers else b""
    return b"".join([prefix, bytes([len(signers)]), *(sign(data) for sign in signers), body])


def payload_decoder(is_signed: Callable[[bytes, bytes], bool] | None) -> Callable[[bytes], Call | None]:
    """Return the reverse of `encode_payload`, which gives None for a request that must be `REFUSED`.

    `is_signed` takes data and a signature. Without it, the sender is not checked.
    """

    def decode(payload: bytes) -> Call | None:
        prefix = bytes(payload[:1])
        if len(payload) < 2 or prefix not in (READ_PREFIX, WRITE_PREFIX) or payload[1] > SIGNATURES_MAX:
            return None
        start = 2 + payload[1] * SIGNATURE_BYTES
        body = bytes(payload[start:])
        if len(body) < _HEAD.size:
            return None
        stamp_us, since_us, size = _HEAD.unpack_from(body)
        has_first, address_bytes = divmod(size, _HAS_FIRST)
        address_at = _HEAD.size + 8 * has_first
        first_us, end = int.from_bytes(body[_HEAD.size : address_at], "big"), address_at + address_bytes
        if has_first and not 0 < first_us <= stamp_us:
            return None
        if address_bytes not in (4, 16) or len(body) < end or since_us > stamp_us:
            return None
        if is_signed is not None:
            data = _signed_data(prefix, body)
            if not any(is_signed(data, payload[at : at + SIGNATURE_BYTES]) for at in range(2, start, SIGNATURE_BYTES)):
                return None
        return Call(body[address_at:end], body[end:], stamp_us, since_us, first_us)

    return decode


def is_refused_change(payload: bytes, reply: bytes) -> bool:
    """Return whether a replica has refused a change that an image with another key or revision may have made."""
    is_signed_change = payload[:1] == WRITE_PREFIX and payload[1:2] != b"\0"
    return is_signed_change and reply == bytes([ANSWERED]) + REFUSED and payload_decoder(None)(payload) is not None


def encode_too_old(floor_us: int) -> bytes:
    """Return the answer to a call whose stamp is too old. Its next stamp should be above `floor_us`."""
    return floor_us.to_bytes(_FLOOR_BYTES, "big")


def decode_too_old(answer: bytes) -> int | None:
    """Return the floor, or None for any other answer."""
    return int.from_bytes(answer, "big") if len(answer) == _FLOOR_BYTES else None


def _signed_data(prefix: bytes, body: bytes) -> bytes:
    return b"SPARE NFS request\0" + prefix + hashlib.blake2b(body).digest()
