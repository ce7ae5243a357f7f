"""Finds the new address of a member that has moved, by reading the configuration file again."""

import asyncio

from agreement.identifiers import MemberId
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address


class AddressLookup:
    """Reads the file only when it has changed, and uses nothing from it but `private_address`."""

    def __init__(self, config: Config) -> None:
        """`config` is the configuration with which this member was started."""
        self._path, self._cell = config.path, config.cell.name
        self._addresses = private_addresses(config)
        self._stamp: tuple[int, int, int] | None = None

    async def address_of(self, member: MemberId) -> Address:
        """Return the address of `member`. A file that is missing, invalid or for another cell is ignored."""
        await asyncio.to_thread(self._maybe_read)
        return self._addresses[member]

    def _maybe_read(self) -> None:
        try:
            found = self._path.stat()
            stamp = (found.st_ino, found.st_mtime_ns, found.st_size)
            if stamp == self._stamp or not self._path.is_file():
                return
            self._stamp = stamp
            config = load(self._path)
        except (OSError, ConfigError):
            return
        if config.cell.name == self._cell:
            self._addresses |= private_addresses(config)
