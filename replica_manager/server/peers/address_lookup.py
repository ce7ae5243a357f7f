"""Tracks where the other members are: from the configuration file, and from what they announce on their links.

A member that replaces another starts with a current file, so of any two members the one that was placed later knows the
address of the other. It connects and announces its own. No announcement has to be passed on, and a member that was down
learns the address when it returns.

The file and an announcement need no order of precedence. Both addresses are dialed, and the certificate decides who has
answered. A replaced host is kept out by the revocation of its key, before it can announce anything.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from agreement.identifiers import MemberId
from replica_manager.config.loader import FileWatch
from replica_manager.config.member_addresses import framed_address, private_addresses
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.server.peers.hello import Announcement
from replica_manager.system.durable_files import replace_file
from replica_manager.system.processor import CPU_INFO, visible_features

LEARNED_FILE = "peer-addresses.json"


class AddressLookup:
    """One member's knowledge of the others' addresses."""

    def __init__(self, config: Config, own: MemberId, directory: Path, *, is_born: bool) -> None:
        """Load the learned addresses from the member's state `directory`, or delete them if the cell is new."""
        self._watch = FileWatch(config)
        self._configured = private_addresses(config)
        self._own_id, self._others = own, sorted(self._configured.keys() - {own})
        self.own = Announcement(self._configured[own], None)
        if own.is_server:
            processor = visible_features(config.hypervisor.driver, CPU_INFO.read_text())
            self.own = Announcement(self._configured[own], framed_address(config, own.number), processor)
        self._file = directory / LEARNED_FILE
        self._learned: dict[str, Announcement] = {}
        if is_born:
            self._file.unlink(missing_ok=True)
        with suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            self._learned = msgspec.json.decode(self._file.read_bytes(), type=dict[str, Announcement])
        self._saved = self._learned
        self._saving = threading.Lock()

    def learn(self, member: MemberId, announcement: Announcement) -> bool:
        """Remember the announcement of an authenticated member, and return whether the member has moved."""
        known = self._learned.get(str(member))
        # Replace the dictionary instead of changing it, because `_save` reads it in another thread.
        self._learned = self._learned | {str(member): announcement}
        if self._learned != self._saved:
            asyncio.get_running_loop().run_in_executor(None, self._save)
        return announcement.private != (self._configured[member] if known is None else known.private)

    def framed_addresses(self, is_up: Callable[[MemberId], bool]) -> dict[int, Address]:
        """Return the framed address of this server, and the announced ones of the servers whose link `is_up`."""
        found = {member: self._learned.get(str(member)) for member in self._others if is_up(member)}
        found[self._own_id] = self.own
        return {member.number: one.framed for member, one in found.items() if member.is_server and one and one.framed}

    async def addresses_of(self, member: MemberId) -> list[Address]:
        """Return the addresses at which `member` may be: the announced one, then the one in the file.

        The file is read again if it has changed. A file that is missing, invalid or for another cell is ignored.
        """
        await asyncio.to_thread(self._maybe_read)
        learned = self._learned.get(str(member))
        if learned is None or learned.private.is_wildcard:
            return [self._configured[member]]
        return [learned.private, self._configured[member]]

    def _save(self) -> None:
        # After a failure, the next link tries again. A failing disk also fails the log, which raises an alarm.
        with self._saving, suppress(OSError):
            learned = self._learned
            if learned != self._saved:
                replace_file(self._file, msgspec.json.encode(learned))
                self._saved = learned

    def _maybe_read(self) -> None:
        if config := self._watch.read_if_changed():
            self._configured |= private_addresses(config)
