"""A certificate chain with its key, in the form that HAProxy loads, and the checks that it must pass."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from replica_manager.system.errors import ManagerError

PEM_BYTES_MAX = 15_000
"""A command to HAProxy must fit into one of its buffers, which have 16 KiB."""
CLOCK_ERROR_S = 3600
PLACEHOLDER_NAME = "SPARE placeholder"
_PEM = serialization.Encoding.PEM


class CertificateFailure(ManagerError):
    """Raised when a new certificate cannot be obtained or used. The message is the reason."""


@dataclass(frozen=True, slots=True)
class Chain:
    """Certificates, and the key of the first one."""

    leaf: x509.Certificate
    pem: bytes
    """The certificates and then the key, without other text or empty lines."""

    @classmethod
    def parse(cls, certificates: bytes, key: bytes) -> Chain:
        """Parse two PEM texts, which may be the same.

        Raises:
            CertificateFailure: one is damaged, or they do not belong together.
        """
        try:
            leaf, *others = x509.load_pem_x509_certificates(certificates)
            public_key, _ = leaf.public_key(), leaf.extensions
        except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension) as error:
            raise CertificateFailure("the certificate is damaged, or not in PEM format") from error
        if certificates.count(b"-----BEGIN CERTIFICATE") != 1 + len(others):
            raise CertificateFailure("the certificate chain is cut off")
        try:
            secret = serialization.load_pem_private_key(key, None)
        except TypeError as error:
            raise CertificateFailure("the key is encrypted") from error
        except (ValueError, UnsupportedAlgorithm) as error:
            raise CertificateFailure("the key is damaged, or not in PEM format") from error
        if secret.public_key() != public_key:
            raise CertificateFailure("the key does not belong to the first certificate")
        pem = b"".join(certificate.public_bytes(_PEM) for certificate in (leaf, *others))
        pem += secret.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        if len(pem) > PEM_BYTES_MAX:
            raise CertificateFailure(f"the chain and its key have {len(pem)} bytes, and the limit is {PEM_BYTES_MAX}")
        return cls(leaf, pem)

    @classmethod
    def placeholder(cls, now_s: float) -> Chain:
        """Return a self-signed certificate, with which HAProxy can start and answer the first ACME challenge."""
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.fromtimestamp(now_s, UTC)
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, PLACEHOLDER_NAME)])
        builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        leaf = builder.not_valid_before(now).not_valid_after(now + timedelta(days=1)).sign(key, hashes.SHA256())
        secret = key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        return cls(leaf, leaf.public_bytes(_PEM) + secret)

    @property
    def starts_s(self) -> int:
        """The Unix time from which the certificate is valid."""
        return int(self.leaf.not_valid_before_utc.timestamp())

    @property
    def expires_s(self) -> int:
        """The Unix time at which the certificate expires."""
        return int(self.leaf.not_valid_after_utc.timestamp())

    @property
    def issuer(self) -> str:
        """The common name of the issuer, or else its whole name."""
        names = self.leaf.issuer.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        return str(names[0].value) if names else self.leaf.issuer.rfc4514_string()

    @property
    def fingerprint(self) -> str:
        """The value by which HAProxy identifies the certificate."""
        return self.leaf.fingerprint(hashes.SHA1()).hex().upper()  # noqa: S303  (an identifier)

    def missing(self, domains: Sequence[str]) -> list[str]:
        """Return the domains for which a browser would refuse the certificate. A wildcard stands for one label."""
        values = [extension.value for extension in self.leaf.extensions]
        lists = [value for value in values if isinstance(value, x509.SubjectAlternativeName)]
        names = {str(name.value).lower() for alternatives in lists for name in alternatives}
        return [domain for domain in domains if not names & {domain.lower(), f"*.{domain.lower().partition('.')[2]}"}]

    def require_valid(self, domains: Sequence[str], now_s: float) -> None:
        """Check the names and the dates. Whether clients trust the issuer is not known here.

        Raises:
            CertificateFailure: browsers would refuse the certificate.
        """
        if missing := self.missing(domains):
            raise CertificateFailure(f"the certificate is not valid for {', '.join(missing)}")
        if self.expires_s <= now_s:
            raise CertificateFailure(f"the certificate expired at {utc_text(self.expires_s)}")
        if self.starts_s > now_s + CLOCK_ERROR_S:
            raise CertificateFailure(f"the certificate is not valid before {utc_text(self.starts_s)}")


def utc_text(at_s: float) -> str:
    """Format a Unix time to the minute."""
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%d %H:%M} UTC"
