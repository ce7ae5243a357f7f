"""The records of the store `outside` as one request sees them, together with the changes that it makes. No I/O."""

import hashlib
from collections.abc import Mapping
from itertools import chain

from exec_wrapper.service_adapter import RequestContext

Writes = dict[str, bytes | None]
"""The new value of each changed key; None deletes the key, which exists."""


class Records:
    """Collects changes instead of making them, so that the adapter can undo the service's changes first.

    A key is a file name: parts separated by dots, of which the last is usually an id.
    """

    def __init__(self, stored: Mapping[str, bytes]) -> None:
        self._stored = stored
        self.writes: Writes = {}

    def get(self, key: str) -> bytes | None:
        return self.writes[key] if key in self.writes else self._stored.get(key)

    def __getitem__(self, key: str) -> bytes:
        """Return the value of a key that exists."""
        value = self.get(key)
        assert value is not None, f"the record {key} is missing"
        return value

    def __setitem__(self, key: str, value: bytes) -> None:
        self.writes[key] = value

    def delete(self, key: str) -> None:
        """Delete a record if it exists."""
        if key in self._stored:
            self.writes[key] = None
        else:
            self.writes.pop(key, None)

    def find(self, identity: str, *starts: str) -> str | None:
        """Return the key that begins with one of `starts` and ends with this id, if there is one."""
        end = "." + identity
        keys = (key for key in chain(self.writes, self._stored) if key.endswith(end) and key.startswith(starts))
        return next((key for key in keys if self.get(key) is not None), None)

    def select(self, *starts: str) -> list[str]:
        """Return the keys that begin with one of `starts`, sorted."""
        keys = [key for key in self._stored if key.startswith(starts) and key not in self.writes]
        keys += [key for key, value in self.writes.items() if value is not None and key.startswith(starts)]
        return sorted(keys)


def new_id(context: RequestContext, number: int) -> str:
    """Return the request's id with this number. It is equal on all replicas, and does not reveal the seed."""
    return hashlib.sha256(b"outside %d %d " % (context.sequence, number) + context.seed).hexdigest()[:20]
