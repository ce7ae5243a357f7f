"""The operator request that searches for a name of an inode. No I/O.

No row leads from a file to its names, so the service reads directories. One request reads a limited number of entries,
and its reply says where the next one continues.
"""

import re
from typing import NamedTuple

from exec_wrapper.protocol.operator_requests import NAME_SEARCH

_REPLY = b"entry %d %d "
_NUMBER = rb"(\d{1,19})"


class Entry(NamedTuple):
    """The directory entry that a search has found, or, if `name` is empty, the place at which the search continues.

    An empty name with the directory 0 means that the search is over, and that the inode has no name.
    """

    directory: int = 0
    cookie: int = 0
    name: bytes = b""


def decode_search(payload: bytes) -> tuple[int, Entry] | None:
    """Return the inode number and where to continue, or None for any other request."""
    match = re.fullmatch(NAME_SEARCH.replace(b"%d", _NUMBER), payload)
    return (int(match[1]), Entry(int(match[2]), int(match[3]))) if match else None


def encode_entry(entry: Entry) -> bytes:
    """Return the reply."""
    return _REPLY % entry[:2] + entry.name


def decode_entry(reply: bytes) -> Entry | None:
    """Return None if the reply is from another service."""
    match = re.match(_REPLY.replace(b"%d", _NUMBER), reply)
    return Entry(int(match[1]), int(match[2]), reply[match.end() :]) if match else None
