"""Checks that a repair fetches only the parts of which its server has no correct copy."""

from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.repair import Repair
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import FetchPart
from replica_manager.protocol.state_digest import part_digest
from tests.simulation.cell.rules import require
from tests.simulation.fake_part_spool import MemorySpool


class LocalParts:
    """Compares one server's requests with the complete snapshots on its disk."""

    def __init__(self, spool: MemorySpool) -> None:
        self._spool = spool
        self._complete: dict[int, list[tuple[DomainId, int]]] = {}
        """The domain and the index of the last part, by position."""

    def check(self, output: CoreOutput, repair: Repair) -> None:
        """Call this with each output, before its parts are stored."""
        for _, fetch in output.sends:
            if (
                isinstance(fetch, FetchPart)
                and (filling := repair.filling) is not None
                and fetch.point == filling.point
            ):
                for domain, last in self._complete.get(fetch.point, ()):
                    data = self._spool.read(fetch.point, domain, fetch.index)
                    digest = data and part_digest(fetch.point, fetch.index, fetch.index == last, data)
                    require(digest != filling._digests[fetch.index], "M12: a local part is fetched", (domain, fetch))
        for domain, part in output.parts:
            if part.is_last:
                self._complete.setdefault(part.point, []).append((domain, part.index))
