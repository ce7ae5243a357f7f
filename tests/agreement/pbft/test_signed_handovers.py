"""Rule K1: the servers' keys of an epoch do not suffice to end it."""

from msgspec.structs import replace

from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import SignedHandover
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of, key_of, membership_of

FIRST = membership_of()
SERVER_KEYS = tuple(FIRST.server_keys.values())
WANTED = FIRST.successor(clients=())
STOLEN = FIRST.successor(servers=tuple(replace(one, key=key_of("intruder", one.id)) for one in FIRST.servers))
ORDERED = handover_of(FIRST, WANTED, FakeSigner(*SERVER_KEYS, key_of(OPERATOR)))
FORGED = handover_of(FIRST, STOLEN, FakeSigner(*SERVER_KEYS))


def follower() -> Epochs:
    return Epochs(FIRST, Signatures(FakeSigner()))


def test_the_keys_of_all_servers_forge_no_handover() -> None:
    epochs = follower()
    assert not epochs.accept(FORGED)
    assert epochs.accept(ORDERED)
    assert epochs.membership == WANTED


def test_an_order_fits_only_its_own_membership() -> None:
    assert not follower().accept(SignedHandover(FORGED.certificate, FORGED.state, ORDERED.order))


def test_an_order_without_a_quorum_of_servers_ends_no_epoch() -> None:
    assert not follower().accept(handover_of(FIRST, WANTED, FakeSigner(*SERVER_KEYS[:2], key_of(OPERATOR))))


def test_an_unsigned_handover_counts_only_if_it_is_stored() -> None:
    unsigned = handover_of(FIRST, WANTED, FakeSigner(*SERVER_KEYS))
    assert not follower().accept(unsigned)
    assert follower().restore(unsigned)
