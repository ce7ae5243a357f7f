"""Rule K7: a proof holds for one name, one cell and one TLS session, and only while its key is current."""

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft.certificates import lasting_statement
from agreement.pbft.membership import CLIENTS_MAX, NAME_LENGTH_MAX, RETIRED_KEYS_MAX, SERVERS_MAX, Client
from replica_manager.byzantine.link_proof import (
    LENGTH,
    UNPROVEN_FRAME_BYTES_MAX,
    Admission,
    LinkProof,
    admission,
    frame_of,
    prove,
)
from replica_manager.byzantine.signing import Ed25519Signer
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of, key_of, membership_of

SIGNER = Ed25519Signer()
KEY = SIGNER.add(bytes(32))
FIRST = replace(membership_of(), clients=(Client("alice", KEY),))
REKEYED = FIRST.successor(clients=(Client("alice", key_of("alice", 1)),))
BINDING = b"finished"


def test_a_proof_stays_valid_in_later_epochs_but_fits_only_while_its_key_is_current():
    proof = prove(FIRST, SIGNER, "alice", BINDING)
    memberships = (FIRST, FIRST.successor(), REKEYED)
    assert all(proof.is_valid(one, Ed25519Signer(), BINDING) for one in memberships)
    assert [proof.fits(one) for one in memberships] == [True, True, False]


def test_a_proof_is_not_valid_for_another_session_name_or_cell():
    proof = prove(FIRST, SIGNER, "alice", BINDING)
    assert not proof.is_valid(FIRST, SIGNER, b"another session")
    assert not replace(proof, name="bob").is_valid(FIRST, SIGNER, BINDING)
    assert not proof.is_valid(replace(FIRST, origin=b"x" * 32), SIGNER, BINDING)


def test_the_signed_statement_is_the_one_that_release_0_2_0_verifies():
    signed = lasting_statement(FIRST, 150, msgspec.msgpack.encode(("alice", BINDING)))
    assert SIGNER.verify(KEY, signed, prove(FIRST, SIGNER, "alice", BINDING).signature)


@pytest.mark.parametrize("name", ["alice", "stranger"])
def test_an_end_without_a_current_key_sends_a_frame_that_shows_only_its_epoch(name):
    frame = frame_of(prove(REKEYED, SIGNER, name, BINDING))
    assert LENGTH.unpack_from(frame) == (len(frame) - LENGTH.size,)
    proof = msgspec.msgpack.decode(frame[LENGTH.size :], type=LinkProof)
    assert (proof.name, proof.epoch, proof.signature) == (name, 1, b"")


@pytest.mark.parametrize(
    ("signer", "epoch", "membership", "expected"),
    [
        (SIGNER, 0, FIRST, Admission.ADMIT),
        (SIGNER, 0, FIRST.successor(), Admission.ADMIT),
        (Ed25519Signer(), 0, FIRST, Admission.CLOSE),
        (SIGNER, 1, REKEYED, Admission.CLOSE),
        (SIGNER, 0, REKEYED, Admission.CATCH_UP),
        (SIGNER, 2, REKEYED, Admission.CATCH_UP),
    ],
)
def test_a_certificate_that_is_shut_out_admits_only_the_owner_of_the_current_key(signer, epoch, membership, expected):
    assert admission(replace(prove(FIRST, signer, "alice", BINDING), epoch=epoch), membership) is expected


def test_the_handover_of_a_full_cell_fits_into_a_frame_before_any_proof():
    former = membership_of([1] * SERVERS_MAX, 5, [f"{one:0{NAME_LENGTH_MAX}}" for one in range(CLIENTS_MAX)])
    successor = replace(former.successor(), retired=(bytes(32),) * RETIRED_KEYS_MAX)
    handover = handover_of(former, successor, FakeSigner(*former.client_keys.values()))
    sessions = tuple((name, one, 2**62, bytes(32)) for name in former.client_keys for one in range(4))
    assert len(frame_of(replace(handover, state=replace(handover.state, sessions=sessions)))) < UNPROVEN_FRAME_BYTES_MAX
