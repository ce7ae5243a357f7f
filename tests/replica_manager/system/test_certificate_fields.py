"""The id of a key is stored in revocations, so it must never change."""

import datetime
from hashlib import sha256

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding

from replica_manager.server.peers.errors import LinkRefused
from replica_manager.server.peers.tls import peer_key_id
from replica_manager.system.certificate_fields import expiry_in, key_id, start_in

START, END = (datetime.datetime(year, 1, 2, tzinfo=datetime.UTC) for year in (2020, 2060))
KEY = ec.derive_private_key(7, ec.SECP256R1())


def certificate_of(key):
    name = x509.Name.from_rfc4514_string("CN=test")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, START, END)
    return builder.sign(KEY, hashes.SHA256()).public_bytes(Encoding.DER)


def test_the_id_is_the_digest_of_the_uncompressed_point():
    der, point = certificate_of(KEY), KEY.public_key().public_numbers()
    assert key_id(der) == sha256(b"\x04" + point.x.to_bytes(32) + point.y.to_bytes(32)).hexdigest()[:32]
    assert (start_in(der), expiry_in(der)) == (START, END)


@pytest.mark.parametrize("read", [key_id, start_in, expiry_in])
def test_what_is_no_certificate_is_a_value_error(read):
    der = certificate_of(KEY)
    for damaged in (b"", der[:-1], der.replace(b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x07")):
        with pytest.raises(ValueError):
            read(damaged)


def test_a_peer_with_another_kind_of_key_is_refused():
    with pytest.raises(LinkRefused, match="elliptic curve"):
        peer_key_id(certificate_of(ed25519.Ed25519PrivateKey.generate()))
