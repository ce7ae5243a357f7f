"""Asks the other members for revocations, which is also how a member learns that it was replaced."""

import asyncio
import contextlib
from collections.abc import Collection
from typing import Any, NamedTuple

import msgspec

from agreement.identifiers import MemberId
from replica_manager.config.key_files import MEMBER_SERVER_NAME, identity_uri, member_name
from replica_manager.config.loader import FileWatch
from replica_manager.config.member_addresses import management_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_messages import RESPONSE_BYTES_MAX, Request, encode
from replica_manager.records.replacement import Replacement
from replica_manager.server.peers.errors import LinkRefused, TransportError
from replica_manager.server.peers.tls import PeerTls, peer_credentials, peer_identity

FETCH_TIMEOUT_S = 3.0
REVOKED_TEXT = "the certificate of {name} is revoked"
"""How the management port refuses a revoked key. Members of all releases recognize these words, so they are fixed."""


class Fetched(NamedTuple):
    """The result of asking all other members."""

    revocations: list[Any]
    """Not verified yet."""
    answer_count: int


class RevocationSource:
    """The management ports of the other members."""

    def __init__(self, config: Config, member: MemberId) -> None:
        """Load the member's keys. Raises `TransportError` if they are unusable."""
        self._cell, self._member = config.cell.name, member
        self._tls = PeerTls(peer_credentials(CellPaths.of(config).keys, self._cell, member), says_hello=False)
        self._watch, self._addresses = FileWatch(config), management_addresses(config)
        self._replacement = Replacement(config, member)
        self._liars_max = config.cell.f if config.cell.is_byzantine else 0

    async def fetch(self, known: Collection[str]) -> Fetched:
        """Return the revocations of keys that are not `known`. If the members refuse this one's key, note that.

        Raises:
            OSError: that cannot be written.
        """
        if config := await asyncio.to_thread(self._watch.read_if_changed):  # a member may have moved
            self._addresses |= management_addresses(config)
        key, others = self._replacement.own_key(), sorted(self._addresses.keys() - {self._member})
        answers = await asyncio.gather(*(self._ask(one, self._addresses[one], sorted(known)) for one in others))
        revocations: list[Any] = []
        refusal, refusal_count = REVOKED_TEXT.format(name=member_name(self._member)), 0
        for answer in answers:
            match answer:
                case {"result": {"new": list(new)}}:
                    revocations += new
                case {"error": {"message": message}} if message == refusal:
                    refusal_count += 1
        if refusal_count > self._liars_max:
            await asyncio.to_thread(self._replacement.note, key)
        return Fetched(revocations, sum(answer is not None for answer in answers))

    async def _ask(self, member: MemberId, address: Address, known: list[str]) -> Any:
        """Return the response of `member`, or None. Failures are normal: it may be down, older or replaced itself."""
        with contextlib.suppress(OSError, ValueError, RecursionError, msgspec.DecodeError, LinkRefused, TransportError):
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                context = self._tls.context(is_dialer=True)
                reader, writer = await asyncio.open_connection(
                    *address, ssl=context, server_hostname=MEMBER_SERVER_NAME, limit=RESPONSE_BYTES_MAX
                )
                try:
                    tls = writer.get_extra_info("ssl_object")
                    if tls is not None and peer_identity(tls) == identity_uri(self._cell, member):
                        writer.write(encode(Request(1, "revocations", {"known": known})))
                        return msgspec.json.decode(await reader.readline())
                finally:
                    writer.transport.abort()
        return None
