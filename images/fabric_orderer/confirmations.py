"""Decides when a channel may continue in a cell that may lack its end, as after a restore.

Only the proxies know what they have signed and accepted, and any one of them may be the only correct one that knows.
So each organization must confirm that the cell has everything in its proxy's record, before any proxy signs or accepts
more. A cell is named by the id that its keys have, which each restore and each promotion changes.

One confirmation can speak for only one record. So an organization has one proxy, which is the first that has confirmed.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple

from images.fabric_orderer.configuration import Configuration
from images.fabric_orderer.identities import Role
from images.fabric_orderer.policies import is_satisfied

CELL_ID_BYTES, PROXY_ID_BYTES, DIGEST_BYTES = 32, 8, 8


class Confirmation(NamedTuple):
    """One organization's statement that a cell has everything in its proxy's record."""

    cell_id: bytes
    has_moved: bool
    """Whether that proxy has served the channel from another cell."""
    proxy_id: bytes
    replaced_id: bytes = b""
    """The organization's former proxy, whose record the operator has given up."""

    def signed_bytes(self, channel_id: bytes) -> bytes:
        """Return what the proxy signs. No signed block and no envelope begins like this."""
        return b"\0confirmation" + channel_id + self.encode() + self.replaced_id

    def encode(self) -> bytes:
        """Return what the cell stores."""
        return self.cell_id + bytes([self.has_moved]) + self.proxy_id

    @classmethod
    def decode(cls, row: bytes) -> "Confirmation":
        """Reverse `encode`."""
        return cls(row[:CELL_ID_BYTES], bool(row[CELL_ID_BYTES]), row[CELL_ID_BYTES + 1 :])


def envelope_digest(encoded: bytes) -> bytes:
    """Return the mark by which a proxy looks for an envelope that it has accepted."""
    return sha256(encoded).digest()[:DIGEST_BYTES]


def awaited(
    configuration: Configuration, own: Confirmation, given: Mapping[str, Confirmation], is_new: bool
) -> list[str]:
    """Return the organizations for which a proxy must wait. `given` has the last confirmation of each, in any cell."""
    missing = [name for name in configuration.block_signers if name not in given or given[name].cell_id != own.cell_id]
    if any(one.has_moved or one.cell_id != own.cell_id for one in (own, *given.values())):
        return missing
    # An empty channel may replace one of which the proxies that have started so far know nothing.
    present = [(name, {Role.MEMBER, Role.ORDERER}) for name in given]
    return missing if is_new and not is_satisfied(configuration.block_policy, present) else []
