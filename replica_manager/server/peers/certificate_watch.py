"""Warns before a member's certificate expires.

Open links survive the expiry, so it goes unnoticed until the member restarts or the network is briefly interrupted. The
member then cannot connect any more.
"""

import asyncio
import datetime
import ssl
from pathlib import Path
from typing import Final

from replica_manager.config.key_files import MemberFiles
from replica_manager.protocol.status import Certificate
from replica_manager.system.certificate_fields import expiry_in
from replica_manager.system.event_loop import Report

WARNING_DAYS: Final = 21
"""Certificates are renewed when 30 of their 90 days are left, so a warning means that renewal is not running."""
LOOK_INTERVAL_S: Final = 24 * 3600.0


def certificate_report(files: MemberFiles, now: datetime.datetime | None = None) -> Certificate | None:
    """Return which of a member's certificates expires first, and when, for `spare status`.

    `warning` is empty unless the certificate has expired or expires soon. Returns None if the files cannot be read; the
    transport reports that when it opens a link.
    """
    now = now or datetime.datetime.now(datetime.UTC)
    try:
        expires, name = min((expiry_of(path), path.name) for path in (files.authority, files.certificate))
    except OSError, ValueError:
        return None
    at, days_left = expires.strftime("%Y-%m-%d %H:%M UTC"), (expires - now).days
    what = "expired" if expires <= now else "expires"
    warning = f"the certificate {name} {what} at {at}; run spare keys renew" if days_left < WARNING_DAYS else ""
    if expires <= now:
        warning += f", unless this host's clock is wrong: it shows {now:%Y-%m-%d %H:%M} UTC"
    return Certificate(certificate=name, expires=at, days_left=days_left, warning=warning)


async def watch_certificates(files: MemberFiles, report: Report) -> None:
    """Check now and once a day, and report `certificate_expires` while there is a warning."""
    while True:
        found = certificate_report(files)
        if found is not None and found.warning:
            data = {"certificate": found.certificate, "expires": found.expires, "days_left": found.days_left}
            report("certificate_expires", {**data, "text": found.warning})
        await asyncio.sleep(LOOK_INTERVAL_S)


def expiry_of(path: Path) -> datetime.datetime:
    """Return when the certificate in a PEM file expires, in UTC.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file does not contain a certificate of the kind that a cell issues.
    """
    return expiry_in(ssl.PEM_cert_to_DER_cert(path.read_text()))
