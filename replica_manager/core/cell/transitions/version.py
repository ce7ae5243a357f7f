"""What the entry that raises the cell's version does to the cell state.

Source: `docs/decisions/0026-manager-upgrade.md`.
"""

from typing import TYPE_CHECKING

from replica_manager.cell.effects import Effect, VersionRaisedTo
from replica_manager.cell.entries import VersionRaised
from replica_manager.cell.fault_entries import give_up_skips
from replica_manager.cell.revival import FIRST_VERSION_OF_REVIVAL

if TYPE_CHECKING:
    from replica_manager.cell.cell_state import CellState


def apply_raised(cell: "CellState", entry: VersionRaised) -> tuple[Effect, ...]:
    """The cell speaks a newer version from here on, if all its servers are there to hear it.

    Void while one is away.  Its proposer saw all of them speak the version, and one that left meanwhile may come back
    as an older program; after the entry it could not.
    """
    if entry.version <= cell.version or len(cell.live_servers) < cell.mode.server_count:
        return ()
    if cell.version < FIRST_VERSION_OF_REVIVAL <= entry.version:
        cell.revival.doubtful_through = cell.sequence  # older versions do not track it
    cell.version = entry.version
    # Whoever answers an operator's question now does so in another way.
    return (VersionRaisedTo(entry.version), *give_up_skips(cell))
