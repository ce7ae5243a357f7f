"""Builds and inspects a cell's X.509 certificates. No I/O.

A member's identity is the URI `spare://<cell>/<member>` in the subject alternative names of its certificate. The peer
transport compares it with the configuration. Host names and addresses are included only for people and other tools.

Source: RFC 5280 (profile).
"""

import datetime
import ipaddress
from collections.abc import Iterable
from hashlib import sha256

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from agreement.identifiers import MemberId
from replica_manager.config.key_files import identity_uri, member_name

AUTHORITY_DAYS = 3650
NO_EXPIRY_DAYS = 36500
"""For the operators' authority and its revocations. Only a workstation could renew them, and it may be off."""
CLOCK_SKEW = datetime.timedelta(days=400)
"""New certificates are backdated by this much. They then work on a host whose clock is behind, and after the correction
of an issuer's clock that was ahead, even by a year.
"""

_KEY_USAGES = (
    *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
    *("key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
)


def authority_certificate(
    cell: str, key: ec.EllipticCurvePrivateKey, now: datetime.datetime, *, of_operators: bool = False
) -> x509.Certificate:
    """Return the self-signed certificate of the members' authority, or of the operators' authority."""
    identity = f"{cell}/operators" if of_operators else cell
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"SPARE cell {identity}")])
    builder = _builder(name, name, key.public_key(), now, NO_EXPIRY_DAYS if of_operators else AUTHORITY_DAYS)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(key_cert_sign=True, crl_sign=True), critical=True)
    uri = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"spare://{identity}")])
    return builder.add_extension(uri, critical=False).sign(key, hashes.SHA256())


def shared_certificate(name: str, key: ec.EllipticCurvePrivateKey, now: datetime.datetime) -> x509.Certificate:
    """Return a self-signed certificate for parties that all have `key`, and accept no other."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    return _builder(subject, subject, key.public_key(), now, NO_EXPIRY_DAYS).sign(key, hashes.SHA256())


def member_certificate(
    member: MemberId,
    key: ec.EllipticCurvePrivateKey,
    names: x509.SubjectAlternativeName,
    authority_key: ec.EllipticCurvePrivateKey,
    authority: x509.Certificate,
    now: datetime.datetime,
    days: float,
) -> x509.Certificate:
    """Return a certificate for `key` with the alternative `names`, signed by the authority."""
    return leaf_certificate(member_name(member), key.public_key(), names, authority_key, authority, now, days)


def leaf_certificate(
    name: str,
    key: ec.EllipticCurvePublicKey,
    names: x509.SubjectAlternativeName,
    authority_key: ec.EllipticCurvePrivateKey,
    authority: x509.Certificate,
    now: datetime.datetime,
    days: float,
    *,
    may_serve: bool = True,
) -> x509.Certificate:
    """Return a certificate for the public `key` that cannot sign others. Without `may_serve`, it is for a client."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = _builder(subject, authority.subject, key, now, days)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    # libvirt refuses certificates without it: "usage does not permit key encipherment".
    builder = builder.add_extension(_key_usage(digital_signature=True, key_encipherment=True), critical=True)
    serving = [ExtendedKeyUsageOID.SERVER_AUTH] if may_serve else []
    purposes = x509.ExtendedKeyUsage([*serving, ExtendedKeyUsageOID.CLIENT_AUTH])
    builder = builder.add_extension(purposes, critical=False)
    builder = builder.add_extension(names, critical=False)
    # OpenSSL's strict mode requires this extension.
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    return builder.add_extension(issuer, critical=False).sign(authority_key, hashes.SHA256())


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, now: datetime.datetime, days: float
) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder(subject_name=subject, issuer_name=issuer, public_key=key)
    builder = builder.serial_number(x509.random_serial_number())
    builder = builder.not_valid_before(now - CLOCK_SKEW).not_valid_after(now + datetime.timedelta(days=days))
    return builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)


def _key_usage(**granted: bool) -> x509.KeyUsage:
    return x509.KeyUsage(**{usage: granted.get(usage, False) for usage in _KEY_USAGES})


def subject_names(cell: str, member: MemberId, addresses: Iterable[str]) -> x509.SubjectAlternativeName:
    """Return the identity of `member` and its `addresses` (host names or IP addresses), in a fixed order."""
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity_uri(cell, member))]
    names.append(x509.DNSName(f"{member_name(member)}.spare"))
    for address in sorted(set(addresses) - {f"{member_name(member)}.spare"}):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(address)))
        except ValueError:
            names.append(x509.DNSName(address))
    return x509.SubjectAlternativeName(names)


def addresses_of(certificate: x509.Certificate) -> list[str]:
    """Return the host names and addresses in a member's certificate."""
    names = names_of(certificate)
    found = [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    return found + names.get_values_for_type(x509.DNSName)


def names_of(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    """Return the subject alternative names.

    Raises:
        x509.ExtensionNotFound: the certificate has none.
    """
    return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value


def identity_of(certificate: x509.Certificate) -> str:
    """Return the identity URI of a certificate; empty unless it has exactly one."""
    try:
        uris = names_of(certificate).get_values_for_type(x509.UniformResourceIdentifier)
    except x509.ExtensionNotFound:
        return ""
    return uris[0] if len(uris) == 1 else ""


def key_id_of(holder: x509.Certificate | ec.EllipticCurvePrivateKey) -> str:
    """Return the id under which a key is revoked; see `key_files.revoked_keys`."""
    point = holder.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    return sha256(point).hexdigest()[:32]


def is_due(certificate: x509.Certificate, now: datetime.datetime) -> bool:
    """Return whether a certificate is due for renewal: less than a third of its lifetime remains, or it is not
    valid yet, because a wrong clock has issued it.
    """
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    if lifetime > CLOCK_SKEW:  # else it is from release 0.2.0 or older, which backdate by five minutes
        lifetime -= CLOCK_SKEW
    return now < certificate.not_valid_before_utc or certificate.not_valid_after_utc - now < lifetime / 3
