"""Real signatures: what verifies, and which keys may sign."""

import pytest

from replica_manager.byzantine.signing import Ed25519Signer, public_key_of

SECRET, OTHER_SECRET = bytes(range(32)), bytes(32)
KEY, OTHER_KEY = public_key_of(SECRET), public_key_of(OTHER_SECRET)


def test_anyone_can_verify_a_signature():
    assert Ed25519Signer().verify(KEY, b"data", Ed25519Signer([SECRET]).sign(KEY, b"data")) is True


@pytest.mark.parametrize(
    ("key", "data", "length"),
    [(OTHER_KEY, b"data", 64), (b"short", b"data", 64), (KEY, b"other", 64), (KEY, b"data", 0)],
)
def test_another_key_other_data_or_a_cut_signature_does_not_verify(key, data, length):
    assert not Ed25519Signer().verify(key, data, Ed25519Signer([SECRET]).sign(KEY, b"data")[:length])


def test_a_key_signs_from_when_it_is_added_until_it_is_removed():
    signer = Ed25519Signer([OTHER_SECRET])
    assert not signer.can_sign(KEY)
    assert signer.add(SECRET) == KEY
    assert signer.can_sign(KEY)
    for _ in range(2):
        signer.remove(KEY)
    assert (signer.can_sign(KEY), signer.keys) == (False, {OTHER_KEY})


def test_a_barred_key_must_not_vote_but_can_still_prove_a_link():
    signer = Ed25519Signer([SECRET, OTHER_SECRET])
    signer.bar(KEY)
    assert (signer.can_sign(KEY), signer.can_sign(OTHER_KEY), signer.keys) == (False, True, {KEY, OTHER_KEY})
    assert signer.verify(KEY, b"data", signer.sign(KEY, b"data"))
