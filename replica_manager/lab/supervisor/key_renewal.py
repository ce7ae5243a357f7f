"""Renews the certificates of a one-machine cell while it runs; on hosts the operator does, see `spare keys renew`."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config

RENEWAL_INTERVAL_S: Final = 24 * 3600.0
"""A certificate is due a month before it runs out."""


async def keep_renewed(config: Config, report: Callable[[str, Mapping[str, Any]], None]) -> None:
    """Issue again what is due, now and once a day.

    Members take a new certificate for their next link, without a restart.

    Args:
        config: complete configuration of the cell.
        report: takes `certificates_renewed` and `renewal_failed`.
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
