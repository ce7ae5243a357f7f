"""What is known about the HTTPS certificate that clients get, and its metrics."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from prometheus_client.core import Metric

STATUS_FILE = "certificate.json"
STATUS_BYTES_MAX = 1 << 16
GAUGES = {
    "spare_site_certificate_expiry_timestamp_seconds": "Unix time when the HTTPS certificate in use expires.",
    "spare_site_certificate_start_timestamp_seconds": "Unix time from which the HTTPS certificate in use is valid.",
    "spare_site_certificate_failing": "1 if the last order of an HTTPS certificate failed, or new files are unusable.",
}


class CertificateStatus(msgspec.Struct, frozen=True):
    """The certificate that a new connection gets. All times are Unix times."""

    starts_s: int
    expires_s: int
    error: str = ""
    """Why the certificate that should replace it is not in use."""
    issuer: str = ""
    serial: str = ""
    is_placeholder: bool = False
    next_order_s: int | None = None
    """When the host turns to the ACME directory again; None with the operator's files."""


def read_status(file: Path) -> CertificateStatus | None:
    """Return the status that `spare-certificate@.service` has written; None if HAProxy is down or has just started."""
    try:
        with file.open("rb") as reader:
            return msgspec.json.decode(reader.read(STATUS_BYTES_MAX), type=CertificateStatus)
    except (OSError, msgspec.DecodeError):
        return None


class CertificateCollector:
    """A collector for a Prometheus registry."""

    def __init__(self, status: Callable[[], CertificateStatus | None]) -> None:
        self._status = status

    def collect(self) -> Iterator["Metric"]:
        """Yield the gauges, or nothing if there is no certificate."""
        from prometheus_client.core import GaugeMetricFamily

        if status := self._status():
            values = (status.expires_s, status.starts_s, int(bool(status.error)))
            for (name, text), value in zip(GAUGES.items(), values, strict=True):
                yield GaugeMetricFamily(name, text, value)
