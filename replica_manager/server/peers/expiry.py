"""Reads the expiry date of a certificate file."""

import datetime
import ssl
from pathlib import Path

from replica_manager.system.certificate_fields import expiry_in


def expiry_of(path: Path) -> datetime.datetime:
    """Return when the certificate in a PEM file expires, in UTC.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file does not contain a certificate of the kind that a cell issues.
    """
    return expiry_in(ssl.PEM_cert_to_DER_cert(path.read_text()))
