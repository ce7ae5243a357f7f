"""A fast, deterministic signature scheme for tests, and memberships with its keys."""

from collections.abc import Sequence
from hashlib import blake2s, sha256

from msgspec.structs import replace

from agreement.pbft.certificates import Signatures, Signer, statement
from agreement.pbft.membership import OPERATOR, Client, Membership, Rules, Server, client_name_of
from agreement.pbft.messages import AgreementState, Certificate, Handover, Kind, Reconfigure, Request, SignedHandover

RULES = Rules(checkpoint_slots=4, request_bytes_max=4096, max_clock_skew_ms=1000, has_passive_servers=False)


def key_of(owner: str | int, generation: int = 0) -> bytes:
    """Return the public key of a client, of `OPERATOR`, or of the server with this id."""
    name = client_name_of(owner) if isinstance(owner, int) else owner
    return sha256(f"{name}/{generation}".encode()).digest()


class FakeSigner:
    """Signs only with the keys that it holds. No other code computes signatures, so a test cannot forge one."""

    def __init__(self, *keys: bytes) -> None:
        self.keys, self.barred = set(keys), set[bytes]()
        self.signed = self.verified = 0
        """How many signatures this signer has made and checked."""

    def can_sign(self, key: bytes) -> bool:
        return key in self.keys and key not in self.barred

    def bar(self, key: bytes) -> None:
        self.barred.add(key)

    def sign(self, key: bytes, data: bytes) -> bytes:
        assert key in self.keys, "the signer does not hold this key"
        self.signed += 1
        return _signature(key, data)

    def verify(self, key: bytes, data: bytes, signature: bytes) -> bool:
        self.verified += 1
        return signature == _signature(key, data)


def _signature(key: bytes, data: bytes) -> bytes:
    return blake2s(data, key=key, digest_size=16).digest()


def membership_of(
    weights: Sequence[int] = (1, 1, 1, 1), f: int = 1, clients: Sequence[str] = ("alice", "bob"), rules: Rules = RULES
) -> Membership:
    """Return a membership of epoch 0, with server ids from 0 and the keys of `key_of`."""
    servers = tuple(Server(server, key_of(server), weight) for server, weight in enumerate(weights))
    named = tuple(Client(name, key_of(name)) for name in clients)
    return Membership(0, bytes(32), f, servers, named, key_of(OPERATOR), rules)


def unsigned(handover: Handover) -> Handover:
    """Return the handover without the operator's order."""
    return Handover(handover.certificate, handover.state)


def handover_of(former: Membership, successor: Membership, signer: Signer, slot: int = 1) -> Handover:
    """Return a handover with every signature for which `signer` has the key of `former`, the operator's included."""
    state = AgreementState(successor, epoch_slot=slot, slot=slot)
    data = statement(former, Kind.CHECKPOINT, 0, slot, state.digest)
    signatures = tuple((one.id, signer.sign(one.key, data)) for one in former.servers if signer.can_sign(one.key))
    certificate = Certificate(0, slot, state.digest, signatures)
    if not signer.can_sign(former.operator):
        return Handover(certificate, state)
    order = Signatures(signer).signed_request(former, Request(OPERATOR, 0, slot, 0, (), Reconfigure(successor)))
    return SignedHandover(certificate, state, replace(order, command=None))
