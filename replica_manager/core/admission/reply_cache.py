"""The local half of the client table: the last stable reply of each client, kept to answer duplicates.

Source: docs/protocol.md, L7: the client table.
"""

from collections import OrderedDict
from typing import NamedTuple

from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import is_view
from replica_manager.protocol.requests import ReplySink

REPLY_BYTES_MAX = 64 * 1024 * 1024
"""Total size of the cached replies. A client that repeats a request whose reply was evicted receives `REPLY_LOST`."""
SPOOLED_BYTES_MAX = 1024 * 1024 * 1024
"""The same limit for large replies, which are in files. It is separate so that one download cannot evict all others."""
SPOOLED_ENTRIES_MAX = 32
"""Number of cached large replies. Each one holds a file descriptor."""


class Waiting(NamedTuple):
    """A connection that waits for a reply."""

    sink: ReplySink
    number: int
    payload: bytes
    """Identifies the request: the reply to a different payload with the same number must not go to this connection."""


class ReplyCache:
    """The last stable reply of each client. The oldest reply is evicted first."""

    def __init__(self, entries_max: int, bytes_max: int = REPLY_BYTES_MAX) -> None:
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._replies: OrderedDict[ClientId, tuple[int, bytes]] = OrderedDict()
        self.byte_count = 0
        self._spooled: ReplyCache | None = None

    def __len__(self) -> int:
        """Return the number of cached replies, excluding large ones."""
        return len(self._replies)

    def keep(self, client: ClientId, sequence: int, reply: bytes) -> None:
        """Cache the stable reply of `sequence`, unless a newer reply for this client is cached."""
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
        """Return the stable reply of `sequence`, if it is still cached."""
        kept = self._replies.get(client)
        if kept is not None and kept[0] == sequence:
            return kept[1]
        return None if self._spooled is None else self._spooled.find(client, sequence)
