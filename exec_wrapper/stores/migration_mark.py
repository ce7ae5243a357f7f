"""The store `(migrated)`: which container image the state was last migrated by.

A replica undoes what a container's entry point writes. That is harmless if this image has set the state up or migrated
it. Otherwise the writes may be a migration that the image's code relies on. The *mark*, a digest of the container image
and its `migrate` commands, tells the two cases apart.
"""

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path

from exec_wrapper.protocol.description import Container
from exec_wrapper.protocol.image_interface import CONTAINER_DIGEST_PATH
from exec_wrapper.stores.store import Change, StoreError

NAME = "(migrated)"


class MigrationMark:
    """A `Store` that no request changes. Its only durable copy is in the journal."""

    name = NAME
    is_optional = True
    """The state of a service without a container has no mark."""

    def __init__(self, container: Container) -> None:
        """Begin with the mark of this image."""
        path = Path(CONTAINER_DIGEST_PATH)
        origin = [path.exists() and path.read_text(encoding="ascii"), [step.command for step in container.migrations]]
        self._own = self._mark = hashlib.sha256(json.dumps(origin).encode()).hexdigest().encode()

    @property
    def is_foreign(self) -> bool:
        """Whether the state comes from another container image, or from other `migrate` commands."""
        return self._mark != self._own

    def renew(self) -> None:
        """Record that this image has migrated the state."""
        self._mark = self._own

    def open(self) -> None:
        """See `Store`."""

    close = flush = open

    def capture(self) -> Change:
        return Change(b"", b"")

    def apply(self, update: bytes) -> None:
        """See `Store`. The update of a group may have an empty entry for any store."""
        if update:
            raise StoreError(f"no request can change the store {NAME}")

    def snapshot_records(self) -> Iterator[bytes]:
        return filter(None, [self._mark])

    def take_state(self, records: Iterator[bytes]) -> None:
        self._mark = b"".join(records)

    def describe_update(self, update: bytes) -> list[tuple[str, bytes]]:
        return []

    def describe_state(self, records: Iterator[bytes]) -> Iterator[tuple[str, bytes]]:
        return (("mark", record) for record in records)

    def dump(self, path: Path) -> None:
        path.write_bytes(self._mark)

    def load(self, path: Path) -> None:
        self._mark = path.read_bytes()
