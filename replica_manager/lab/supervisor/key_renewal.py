"""Renews the certificates of a running one-machine cell. On hosts, a timer runs `spare keys renew`."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config

RENEWAL_INTERVAL_S: Final = 24 * 3600.0
"""A daily check is enough, because a certificate is due for renewal a month before it expires."""


async def keep_renewed(config: Config, report: Callable[[str, Mapping[str, Any]], None]) -> None:
    """Renew the certificates that are due, now and then once a day.

    Members use a new certificate for their next connection, without a restart.

    Args:
        config: complete configuration of the cell.
        report: receives the events `certificates_renewed` and `renewal_failed`.
    """
    while True:
        try:
            renewed = await asyncio.to_thread(_renew, config)
        except KeysError as error:
            report("renewal_failed", {"reason": str(error)})
        else:
            if renewed:
                report("certificates_renewed", {"members": ", ".join(renewed)})
        await asyncio.sleep(RENEWAL_INTERVAL_S)


def _renew(config: Config) -> Sequence[str]:
    from replica_manager.lab.up import issue_keys

    return issue_keys(config, CellPaths.of(config).keys)
