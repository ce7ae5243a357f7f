"""The replicated half of the client table: each client's last request, kept to execute a request at most once.

The other half, the stable replies, is local to each server (`admission.ReplyCache`).

A row includes the digest of the payload. Without it, a different request with the same id and number would receive the
first one's reply. Only the cell issues ids, and an evicted id is refused for ever. If it were accepted as a new client,
a repeated request would be executed twice.

Source: docs/internals/rules.md, L7: each request at most once.
"""

import struct
from collections import OrderedDict
from collections.abc import Iterator
from hashlib import sha256
from itertools import islice
from typing import NamedTuple

from replica_manager.protocol.identifiers import CLIENT_ID_BYTES, ClientId

PAYLOAD_DIGEST_BYTES = 16

_LAST_REQUEST = struct.Struct(f">QQ{PAYLOAD_DIGEST_BYTES}s")
"""A client's last request: its number (0 if none), its position (or that of `OpenClient`), and its payload's digest.

Rows are packed because the table may hold 50,000 clients. Objects would double its size and slow garbage collection.
"""
_NUMBERS = struct.Struct(">QQ")
_NO_DIGEST = bytes(PAYLOAD_DIGEST_BYTES)
ROW_BYTES = CLIENT_ID_BYTES + _LAST_REQUEST.size


class Verdict(NamedTuple):
    """How to treat a request. Exactly one field is set."""

    is_new: bool = False
    repeats_sequence: int = 0
    is_unknown: bool = False
    is_superseded: bool = False


_NEW = Verdict(is_new=True)
_UNKNOWN = Verdict(is_unknown=True)
_SUPERSEDED = Verdict(is_superseded=True)


class ClientTable:
    """Up to `entries_max` client ids, in the order of their last use."""

    def __init__(self, entries_max: int) -> None:
        """`entries_max` must be equal on all servers, because eviction is part of the replicated state."""
        self.entries_max = entries_max
        self._clients: OrderedDict[ClientId, bytes] = OrderedDict()

    def __len__(self) -> int:
        """Return the number of known clients."""
        return len(self._clients)

    def __contains__(self, client: ClientId) -> bool:
        """Return whether the client is known."""
        return client in self._clients

    def open(self, client: ClientId, sequence: int) -> None:
        """Add a new client. If the table is then over its limit, evict the least recently used one."""
        self._clients[client] = _LAST_REQUEST.pack(0, sequence, _NO_DIGEST)
        if len(self._clients) > self.entries_max:
            self._clients.popitem(last=False)

    def last_request(self, client: ClientId) -> tuple[int, int]:
        """Return the number and the position of the client's last ordered request; two zeros for an unknown client."""
        last = self._clients.get(client)
        return (0, 0) if last is None else _NUMBERS.unpack_from(last)

    def judge(self, client: ClientId, number: int, payload: bytes, sequence: int) -> Verdict:
        """Classify the request at `sequence`, and record it if it is new."""
        last = self._clients.get(client)
        if last is None:
            return _UNKNOWN
        last_number, last_sequence, last_digest = _LAST_REQUEST.unpack(last)
        digest = sha256(payload).digest()[:PAYLOAD_DIGEST_BYTES]
        if number > last_number:
            self._clients[client] = _LAST_REQUEST.pack(number, sequence, digest)
            self._clients.move_to_end(client)
            return _NEW
        if number == last_number and digest == last_digest:
            self._clients.move_to_end(client)
            return Verdict(repeats_sequence=last_sequence)
        return _SUPERSEDED

    def newest_rows(self, count: int) -> list[bytes]:
        """Return the `count` most recently used rows, the newest first."""
        return [client + last for client, last in islice(reversed(self._clients.items()), count)]

    def rows(self) -> Iterator[bytes]:
        """Yield all rows, least recently used first. A row is the client id followed by its last request."""
        for client, last in self._clients.items():
            yield client + last

    def encode(self) -> bytes:
        """Return all rows concatenated, without allocating an object per row."""
        data = bytearray()
        for client, last in self._clients.items():
            data += client
            data += last
        return bytes(data)

    def load(self, data: bytes) -> None:
        """Replace the content with the result of `encode`."""
        rows = (data[start : start + ROW_BYTES] for start in range(0, len(data), ROW_BYTES))
        self._clients = OrderedDict((ClientId(row[:CLIENT_ID_BYTES]), row[CLIENT_ID_BYTES:]) for row in rows)
