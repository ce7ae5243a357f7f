"""Reads the validity and the key of a DER certificate. Each function raises `ValueError` if it is not one."""

import datetime
from contextlib import suppress
from hashlib import sha256
from typing import Final

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

IGNORE_TIME: Final = 0x200000
"""OpenSSL's verification flag X509_V_FLAG_NO_CHECK_TIME."""


def expiry_in(der: bytes) -> datetime.datetime:
    """Return when a certificate expires, in UTC."""
    return _load(der).not_valid_after_utc


def start_in(der: bytes) -> datetime.datetime:
    """Return from when a certificate is valid, in UTC."""
    return _load(der).not_valid_before_utc


def key_id(der: bytes) -> str:
    """Return the id of a certificate's public key. Raises `ValueError` unless that is an elliptic curve key."""
    with suppress(UnsupportedAlgorithm):
        if isinstance(key := _load(der).public_key(), EllipticCurvePublicKey):
            return sha256(key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)).hexdigest()[:32]
    raise ValueError("its key is not an elliptic curve key")


def _load(der: bytes) -> x509.Certificate:
    try:
        return x509.load_der_x509_certificate(der)
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from error
