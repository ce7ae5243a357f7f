"""The guest verifies what the gateway's library signs, and nothing else."""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.outside.signatures import signature_check
from exec_wrapper.protocol import outside_messages as m

OLD, NEW, OTHER = (Ed25519PrivateKey.from_private_bytes(bytes([number]) * 32) for number in range(3))
is_signed = signature_check([key.public_key().public_bytes_raw().hex() for key in (OLD, NEW)])


@pytest.mark.parametrize("key", [OLD, NEW])
@pytest.mark.parametrize("data", [b"", b"paid\0twice"])
def test_each_listed_key_is_accepted(key, data):
    assert is_signed(data, key.sign(data))


@pytest.mark.parametrize(
    "signature", [OTHER.sign(b"paid"), NEW.sign(b"paid\0"), NEW.sign(b"paid")[:-1], NEW.sign(b"paid") + b"\0", b""]
)
def test_another_key_other_data_or_a_damaged_signature_is_refused(signature):
    assert not is_signed(b"paid", signature)


def test_an_image_without_keys_accepts_nothing():
    assert not signature_check([])(b"paid", NEW.sign(b"paid"))


def test_a_key_of_the_wrong_length_stops_the_start():
    with pytest.raises(StartFailed, match="invalid public key"):
        signature_check(["00"])


def test_the_mark_of_a_continuation_can_be_neither_added_nor_removed():
    start, run = (m.encode_message(m.work_message("daemon:a", token), 1, NEW.sign) for token in ("start.0", "run.1"))
    assert [m.decode_message(one, is_signed).continues for one in (start, run)] == [False, True]
    assert m.decode_message(start.replace(m.MESSAGE_START, m.CONTINUATION_PREFIX), is_signed) is None
    assert m.decode_message(run.replace(m.CONTINUATION_PREFIX, m.MESSAGE_START), is_signed) is None
