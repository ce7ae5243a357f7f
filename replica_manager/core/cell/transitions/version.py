"""What the entry that raises the cell's version does to the cell state.

Source: `docs/decisions/0026-manager-upgrade.md`.
"""

from replica_manager.core.cell.effects import Effect, VersionRaisedTo
from replica_manager.core.cell.ended_domains import FIRST_VERSION_OF_REVIVAL
from replica_manager.core.cell.entries import VersionRaised
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.faults import abort_skips


def apply_raised(cell: CellState, entry: VersionRaised) -> tuple[Effect, ...]:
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
    return (VersionRaisedTo(entry.version), *abort_skips(cell))
