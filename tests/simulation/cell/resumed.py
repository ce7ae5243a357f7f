"""The rules of a server that joins with its former disks. Source: docs/internals/rules.md, L15."""

from typing import TYPE_CHECKING

from agreement.changes import Entry
from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.entries import Convicted, decode_entry
from replica_manager.protocol.identifiers import DomainId
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.history import History
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer


def note_resumed(server: SimulatedServer) -> None:
    """Record the disks with which a server has just joined. Later writes could hide that one was wrong."""
    history = server.history
    for record in copies(server.core.cell):
        if record.server == server.number and record.domain in history.formers:
            _check_unaccused(history, history.formers[record.domain], record.since)
            if record.domain not in history.faulty:
                disk = server.hosted.disks[record.domain]
                history.resumed.append((record.domain, disk.cursor, dict(disk.rows)))


def _check_unaccused(history: History, former: DomainId, joined_at: int) -> None:
    entries = (decode_entry(one.payload) for one in history.longest_order[:joined_at] if isinstance(one, Entry))
    is_convicted = any(isinstance(entry, Convicted) and entry.domain == former for entry in entries)
    require(not is_convicted, "a convicted domain never resumes", former)


def check_resumed(history: History, model: Model) -> None:
    """A correct domain that has resumed holds the agreed state."""
    for domain, cursor, rows in history.resumed:
        require(rows == model.rows_before(cursor), "a resumed disk holds the agreed state", f"{domain} at {cursor}")
