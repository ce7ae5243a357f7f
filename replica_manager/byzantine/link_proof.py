"""How the two ends of a link prove their signing keys, and how their messages are framed. The tags are 150 to 159.

Links between servers and links of clients work alike. Over mutual TLS 1.3, each end sends frames: a 4-byte big-endian
length, and one message in msgpack. The first is a `LinkProof`, and an end sends another whenever it enters an epoch.
The receiver answers a proof from an earlier epoch with the `Handover`s that the sender lacks. While the last proof does
not fit the receiver's membership, it ignores everything but proofs and `Handover`s.

A certificate only admits a connection; the proof alone says who is speaking. It signs the *binding* of the TLS session,
`SSLObject.get_channel_binding()`, which is the dialer's `Finished` message and so depends on the whole handshake. A
signature over the own certificate would be weaker: an attacker who once stole the TLS key could replay it, even after
the signing key was replaced. See `docs/internals/rules.md`, K7.

The TLS handshake selects the link's protocol by ALPN. Both ends refuse a link that has none.
"""

import enum
import struct

import msgspec

from agreement.pbft.certificates import lasting_statement
from agreement.pbft.membership import Digest, Membership, Name, Number, Value
from agreement.pbft.messages import Signature
from replica_manager.byzantine.signing import Ed25519Signer

LINK_PROOF_KIND = 150
PEER_PROTOCOL = "spare-pbft/3"
"""The protocol between servers."""
CLIENT_PROTOCOL = "spare-pbft/3+early"
CLIENT_PROTOCOL_WITH_SEQUENCES = "spare-pbft/3+early+sequences"
"""A client offers this one if it wants `client_messages.Ordered`."""
CLIENT_PROTOCOLS = (CLIENT_PROTOCOL_WITH_SEQUENCES, CLIENT_PROTOCOL)
LENGTH = struct.Struct(">I")
UNPROVEN_FRAME_BYTES_MAX = 512 * 1024
"""Enough for the largest `Handover` or `Reconfigure`. It is also the allowance on top of a request or a reply."""


class LinkProof(Value, frozen=True, tag=150):
    """The sender's claim to a name, for one TLS session."""

    name: Name
    """As in `Membership.client_keys`: a client, the operator, or `sN`."""
    epoch: Number
    """The newest epoch that the sender knows. Not signed."""
    key: Digest
    signature: Signature
    """Empty if the sender has no key in that epoch."""

    def is_valid(self, membership: Membership, signer: Ed25519Signer, binding: bytes) -> bool:
        """Return whether the holder of `key` has made this proof for this session. Any epoch gives the same answer."""
        return signer.verify(self.key, _statement(membership, self.name, binding), self.signature)

    def fits(self, membership: Membership) -> bool:
        """Return whether this valid proof makes the link that of `name` in an epoch."""
        return membership.client_keys.get(self.name) == self.key


class Admission(enum.Enum):
    """What becomes of a link under a certificate that is shut out."""

    ADMIT = enum.auto()
    CATCH_UP = enum.auto()
    """The end that is ahead may send its handovers, after which the proof may fit."""
    CLOSE = enum.auto()


def admission(proof: LinkProof, membership: Membership) -> Admission:
    """Judge a proof on a link whose TLS certificate has been shut out.

    Someone who has stolen the TLS key can get the certificate shut out. Its owner must still get in, by a valid proof.
    """
    if proof.signature and proof.fits(membership):
        return Admission.ADMIT
    return Admission.CLOSE if proof.epoch == membership.epoch else Admission.CATCH_UP


def prove(membership: Membership, signer: Ed25519Signer, name: str, binding: bytes) -> LinkProof:
    """Return the proof of `name` for the session with this binding."""
    key = membership.client_keys.get(name, bytes(32))
    signature = signer.sign(key, _statement(membership, name, binding)) if key in signer.keys else b""
    return LinkProof(name, membership.epoch, key, signature)


def frame_of(message: Value) -> bytes:
    """Return the bytes to write for one message."""
    encoded = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(encoded)) + encoded


def _statement(membership: Membership, name: str, binding: bytes) -> bytes:
    assert binding, "the TLS session has no channel binding"
    return lasting_statement(membership, LINK_PROOF_KIND, msgspec.msgpack.encode((name, binding)))
