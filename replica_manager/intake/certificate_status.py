"""What is known about the HTTPS certificate that clients get, and its metrics."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec
lazy from prometheus_client.core import GaugeMetricFamily, Metric

STATUS_FILE = "certificate.json"
STATUS_BYTES_MAX = 1 << 16
GAUGES = {
    "spare_site_certificate_expiry_timestamp_seconds": "Unix time when the HTTPS certificate in use expires.",
    "spare_site_certificate_start_timestamp_seconds": "Unix time from which the HTTPS certificate in use is valid.",
    "spare_site_certificate_failing": "1 if the last order of an HTTPS certificate failed, or new files are unusable.",
}
UnixTime = Annotated[int, msgspec.Meta(ge=-631_152_000, le=253_402_300_799)]
"""From 1950 to 9999, as in a certificate. Source: RFC 5280, section 4.1.2.5."""


class CertificateStatus(msgspec.Struct, frozen=True):
    """The certificate that a new connection gets. All times are Unix times."""

    starts_s: UnixTime
    expires_s: UnixTime
    error: str = ""
    """Why the certificate that should replace it is not in use."""
    issuer: str = ""
    serial: str = ""
    is_placeholder: bool = False
    next_order_s: UnixTime | None = None
    """When the host turns to the ACME directory again; None with the operator's files."""


def read_status(file: Path) -> CertificateStatus | None:
    """Return the status that `spare-certificate@.service` has written; None if HAProxy is down or has just started."""
    try:
        # Another user owns the file, and could put a link or a pipe there.
        with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0) as reader:
            return msgspec.json.decode(reader.read(STATUS_BYTES_MAX) or b"", type=CertificateStatus)
    except OSError, ValueError, msgspec.DecodeError:
        return None


def certificate_metrics(status: CertificateStatus | None) -> Iterator[Metric]:
    """Yield the gauges. Without a certificate, they have no value."""
    values = (status.expires_s, status.starts_s, int(bool(status.error))) if status else (None, None, None)
    for (name, text), value in zip(GAUGES.items(), values, strict=True):
        yield GaugeMetricFamily(name, text, value)
