"""The guest verifies what the gateway's library signs, and nothing else, with or without libsodium."""

import hashlib
import random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.outside import signatures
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


# The curve of RFC 8032, section 5.1, for signatures that no library would make.
P, ORDER = 2**255 - 19, 2**252 + 27742317777372353535851937790883648493
D, NEUTRAL = -121665 * pow(121666, -1, P), (0, 1)


def add(one, other):
    (x1, y1), (x2, y2) = one, other
    product = D * x1 * x2 * y1 * y2
    return (x1 * y2 + x2 * y1) * pow(1 + product, -1, P) % P, (y1 * y2 + x1 * x2) * pow(1 - product, -1, P) % P


def times(number, point):
    result = NEUTRAL
    for bit in bin(number)[2:]:
        result = add(add(result, result), point if bit == "1" else NEUTRAL)
    return result


def point_at(y):
    square = (y * y - 1) * pow(D * y * y + 1, -1, P) % P
    root = pow(square, (P + 3) // 8, P)
    roots = [x for x in (root, root * pow(2, (P - 1) // 4, P) % P) if x * x % P == square]
    return (roots[0] if roots[0] % 2 == 0 else P - roots[0], y) if roots else None


def encoded(point):
    return (point[1] | point[0] % 2 << 255).to_bytes(32, "little")


def odd_signatures(data):
    """Yield a key and a signature of its owner, with every point of small order in either, and with other encodings."""
    base, secret = point_at(4 * pow(5, -1, P) % P), 12345
    small = (times(ORDER, point) for point in map(point_at, range(2, 50)) if point)
    generator = next(point for point in small if times(4, point) != NEUTRAL)
    torsion = [times(number, generator) for number in range(8)]
    commitments = [(r, encoded(add(times(r, base), extra))) for r in (0, 77) for extra in torsion]
    commitments += [(0, (P + 1).to_bytes(32, "little")), (0, (1 | 1 << 255).to_bytes(32, "little"))]
    for a, key in [(a, encoded(add(times(a, base), extra))) for a in (secret, 0) for extra in torsion]:
        for r, commitment in commitments:
            s = (r + a * int.from_bytes(hashlib.sha512(commitment + key + data).digest(), "little")) % ORDER
            for multiple in (0, 1, 8):
                yield key, commitment + (s + multiple * ORDER).to_bytes(32, "little")


@pytest.mark.slow
@pytest.mark.needs("/usr/lib/*/libsodium.so.23")
def test_replicas_with_and_without_libsodium_accept_the_same_signatures(monkeypatch):
    data, chance, key = b"paid", random.Random(1), NEW.public_key().public_bytes_raw()
    valid = int.from_bytes(NEW.sign(data))
    cases = [*odd_signatures(data), (key, NEW.sign(data))]
    cases += [(key, (valid ^ 1 << bit).to_bytes(64)) for bit in chance.sample(range(512), 100)]

    def accepted(check):
        checks = {key: check(key) for key in {key for key, _ in cases}}
        return {(key, signature) for key, signature in cases if checks[key](data, signature)}

    by_sodium = accepted(lambda key: signatures._sodium_check([key]))
    by_both = accepted(lambda key: signature_check([key.hex()]))
    monkeypatch.setattr(signatures, "_SODIUM", "libmissing.so")
    by_openssl = accepted(lambda key: signature_check([key.hex()]))
    assert (key, NEW.sign(data)) in by_sodium
    assert by_sodium < by_openssl == by_both
