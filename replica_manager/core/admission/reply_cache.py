"""The local half of the client table: who waits for which reply, and the last stable reply of every client.

Source: design "Client table".
"""

from collections import OrderedDict
from typing import NamedTuple

from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import is_view
from replica_manager.protocol.requests import ReplySink

REPLY_BYTES_MAX = 64 * 1024 * 1024
"""Bytes of all kept replies; a repetition of an older request is answered `REPLY_LOST`."""
SPOOLED_BYTES_MAX = 1024 * 1024 * 1024
"""The same for large replies, which are in files.  Apart, or one download would push out every other reply."""
SPOOLED_ENTRIES_MAX = 32
"""Each holds a file descriptor."""


class Waiting(NamedTuple):
    """A connection that waits for a reply."""

    sink: ReplySink
    number: int
    payload: bytes
    """A reply to another payload under this number is not for this connection."""


class ReplyCache:
    """Last stable reply per client, least recently answered first out."""

    def __init__(self, entries_max: int, bytes_max: int = REPLY_BYTES_MAX) -> None:
        """Make an empty cache with these bounds."""
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._replies: OrderedDict[ClientId, tuple[int, bytes]] = OrderedDict()
        self.byte_count = 0
        self._spooled: ReplyCache | None = None

    def __len__(self) -> int:
        """Return the number of kept replies."""
        return len(self._replies)

    def keep(self, client: ClientId, sequence: int, reply: bytes) -> None:
        """Keep the stable reply of `sequence`, unless a newer one of this client is there."""
        if not is_view(reply):
            self._keep(client, sequence, reply)
            return
        if self._spooled is None:
            self._spooled = ReplyCache(SPOOLED_ENTRIES_MAX, SPOOLED_BYTES_MAX)
        self._spooled._keep(client, sequence, reply)

    def _keep(self, client: ClientId, sequence: int, reply: bytes) -> None:
        old = self._replies.get(client)
        if old is not None:
            if old[0] > sequence:
                return
            self.byte_count -= len(old[1])
        self._replies[client] = (sequence, reply)
        self._replies.move_to_end(client)
        self.byte_count += len(reply)
        while self.byte_count > self._bytes_max or len(self._replies) > self._entries_max:
            _, (_, dropped) = self._replies.popitem(last=False)
            self.byte_count -= len(dropped)

    def find(self, client: ClientId, sequence: int) -> bytes | None:
        """Return the reply that was stable for `sequence`, if it is kept."""
        kept = self._replies.get(client)
        if kept is not None and kept[0] == sequence:
            return kept[1]
        return None if self._spooled is None else self._spooled.find(client, sequence)
