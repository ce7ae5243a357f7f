"""State parts in memory; see `replica_manager.server.transfer.part_spool`."""

from replica_manager.protocol.identifiers import DomainId


class MemorySpool:
    """A `PartSpool` without a disk."""

    def __init__(self) -> None:
        """Keep nothing."""
        self._parts: dict[tuple[int, DomainId], dict[int, bytes]] = {}
        self.is_full = False
        """Whether the disk takes no more."""

    def keep(self, point: int, domain: DomainId, part_index: int, data: bytes) -> None:
        """Keep a part."""
        if self.is_full:
            raise OSError("no space left on the simulated disk")
        self._parts.setdefault((point, domain), {})[part_index] = data

    def read(self, point: int, domain: DomainId, part_index: int) -> bytes | None:
        """Return a part, if it is there."""
        return self._parts.get((point, domain), {}).get(part_index)

    def drop(self, point: int) -> None:
        """Forget the parts of a point."""
        for key in [key for key in self._parts if key[0] == point]:
            del self._parts[key]

    def close(self) -> None:
        """Forget everything."""
        self._parts.clear()
