"""The operator's HTTPS certificate, which is reloaded when its files change.

An open connection keeps the certificate that it started with. If the new files cannot be used, the previous certificate
stays in use and the error is reported.
"""

import asyncio
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.hashes import SHA256

from replica_manager.intake.certificate_status import CertificateStatus
from replica_manager.system.errors import CertificateUnusable

LOOK_INTERVAL_S = 1.0

_PERMISSION_HINT = (
    "let this process's user read the file; for spare-proxy, see docs/reference/proxy.md#https-without-a-front"
)
_Stamp = tuple[int, int, int] | None


class SiteCertificate:
    """A certificate chain and its key, as PEM files."""

    def __init__(self, certificate: Path, key: Path, *, may_come_later: bool = False) -> None:
        """Load the files. If the certificate `may_come_later`, every handshake fails until its file exists.

        Raises:
            CertificateUnusable: a file is missing or damaged, or the key does not match the certificate.
        """
        self.files = (certificate, key)
        self._take: Callable[[bytes, bytes], None] | None = None
        self._read = self._seen = self._stamps()
        if may_come_later and self._read[0] is None:
            self.context, self._error = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), f"{certificate} does not exist yet"
            self._starts = self.expires = datetime.fromtimestamp(0, UTC)
            self.end_point_hash = b""
        else:
            self.context, self._starts, self.expires, self.end_point_hash = _load(certificate, key)
            self._error = ""

    def status(self) -> CertificateStatus:
        """Describe the certificate that new connections get, which is not the one in the files if that was refused."""
        return CertificateStatus(int(self._starts.timestamp()), int(self.expires.timestamp()), self._error)

    def share(self, take: Callable[[bytes, bytes], None]) -> None:
        """Give the chain and the key to another TLS library, now and at each reload. `take` may refuse them.

        Raises:
            CertificateUnusable: a file cannot be read, or `take` has raised it.
        """
        self._take = take
        try:
            chain, key = (file.read_bytes() for file in self.files)
        except OSError as error:
            raise _unreadable(Path(error.filename or self.files[0]), error) from error
        take(chain, key)

    def _stamps(self) -> list[_Stamp]:
        return [_stamp_of(file) for file in self.files]

    def maybe_reload(self) -> bool:
        """Reload the files if they have changed and have been stable since the last call. Return whether it did.

        Waiting for one call lets a renewal replace both files before either is read.

        Raises:
            CertificateUnusable: the new files cannot be used. Raised once for each change.
        """
        former, self._seen = self._seen, self._stamps()
        if self._seen != former or self._seen == self._read:
            return False
        self._read = self._seen
        try:
            context, starts, expires, end_point_hash = _load(*self.files)
            if expires <= datetime.now(UTC) < self.expires:
                raise CertificateUnusable(self.files[0], f"it expired at {expires:%Y-%m-%d %H:%M} UTC")
            if self._take is not None:
                self.share(self._take)
        except CertificateUnusable as error:
            self._error = str(error)
            raise
        self.context, self._starts, self.expires, self._error = context, starts, expires, ""
        self.end_point_hash = end_point_hash
        return True

    async def watch(self, on_reloaded: Callable[[str], object], on_refused: Callable[[str], object]) -> None:
        """Poll the files forever. Report a new certificate's expiry time, or the reason why it was refused."""
        while True:
            await asyncio.sleep(LOOK_INTERVAL_S)
            try:
                if self.maybe_reload():
                    on_reloaded(f"{self.expires:%Y-%m-%d %H:%M} UTC")
            except CertificateUnusable as error:
                on_refused(f"{error}; the former certificate stays in use")


def _stamp_of(file: Path) -> _Stamp:
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def _load(certificate: Path, key: Path) -> tuple[ssl.SSLContext, datetime, datetime, bytes]:
    def refuse_passphrase() -> bytes:
        raise CertificateUnusable(key, "the key is encrypted")

    try:
        leaf = x509.load_pem_x509_certificate(certificate.read_bytes())
    except OSError as error:
        raise _unreadable(certificate, error) from error
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateUnusable(certificate, "it contains no certificate in PEM format") from error
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    try:
        context.load_cert_chain(certificate, key, refuse_passphrase)
    except ssl.SSLError as error:
        detail = error.reason or "no key in PEM format, or an incomplete chain"
        raise CertificateUnusable(key, f"it contains no usable key for {certificate} ({detail})") from error
    except OSError as error:
        raise _unreadable(key, error) from error
    return context, leaf.not_valid_before_utc, leaf.not_valid_after_utc, _end_point_hash(leaf)


def _end_point_hash(leaf: x509.Certificate) -> bytes:
    """Return the channel binding of RFC 5929, section 4.1. It is empty if that is undefined, as for Ed25519."""
    try:
        used = leaf.signature_hash_algorithm
    except UnsupportedAlgorithm:
        return b""
    return b"" if used is None else leaf.fingerprint(SHA256() if used.name in ("md5", "sha1") else used)


def _unreadable(file: Path, error: OSError) -> CertificateUnusable:
    unusable = CertificateUnusable(file, error.strerror or str(error))
    is_forbidden = isinstance(error, PermissionError)
    unusable.hint = _PERMISSION_HINT if is_forbidden else "check the path, and that the file exists on this machine"
    return unusable
