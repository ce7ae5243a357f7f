"""Says in good time that a member's certificate runs out.

Links that are open stay open, so nobody notices; but after its next start, or a short break of the network, the member
gets no link any more.
"""

import asyncio
import datetime
from collections.abc import Callable, Mapping
from typing import Any, Final

from replica_manager.config.key_files import MemberFiles
from replica_manager.server.peers.expiry import expiry_of

WARNING_DAYS: Final = 21
"""Certificates are renewed when a third of their 90 days is left: who is warned has nobody who does it."""
LOOK_INTERVAL_S: Final = 24 * 3600.0

Report = Callable[[str, Mapping[str, Any]], None]
"""Takes a named event with its data."""


def certificate_report(files: MemberFiles, now: datetime.datetime | None = None) -> dict[str, Any] | None:
    """Return which certificate that a member needs runs out first, and when, for `spare status`.

    `warning` is a sentence if that is soon or has happened, else empty.  None: the files cannot be read, which whoever
    opens a link says.
    """
    now = now or datetime.datetime.now(datetime.UTC)
    try:
        expires, name = min((expiry_of(path), path.name) for path in (files.authority, files.certificate))
    except (OSError, ValueError):
        return None
    at, days_left = expires.strftime("%Y-%m-%d %H:%M UTC"), (expires - now).days
    what = "has run out" if expires <= now else "runs out"
    warning = f"the certificate {name} {what} at {at}: spare keys renew" if days_left < WARNING_DAYS else ""
    return {"certificate": name, "expires": at, "days_left": days_left, "warning": warning}


async def watch_certificates(files: MemberFiles, report: Report) -> None:
    """Report `certificate_expires` now and once a day, as long as it is so."""
    while True:
        found = certificate_report(files)
        if found is not None and found["warning"]:
            data = {key: value for key, value in found.items() if key != "warning"}
            report("certificate_expires", {**data, "text": found["warning"]})
        await asyncio.sleep(LOOK_INTERVAL_S)
