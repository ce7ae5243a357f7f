"""The transition that raises the cell's protocol version.

Source: docs/decisions.md, 0026.
"""

from replica_manager.core.cell.effects import Effect, VersionRaisedTo
from replica_manager.core.cell.ended_domains import FIRST_VERSION_OF_REVIVAL
from replica_manager.core.cell.entries import VersionRaised
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.faults import abort_skips


def apply_raised(cell: CellState, entry: VersionRaised) -> tuple[Effect, ...]:
    """Raise the protocol version, unless a server is out of the cell.

    The proposer saw that all servers support the version. But a server that has left since then may come back with an
    older release, and could not rejoin once the version is raised.
    """
    if entry.version <= cell.version or len(cell.live_servers) < cell.mode.server_count:
        return ()
    if cell.version < FIRST_VERSION_OF_REVIVAL <= entry.version:
        cell.revival.doubtful_through = cell.sequence  # older versions do not track it
    cell.version = entry.version
    # Consent to a skip has another form at the new version, so pending skips are cancelled.
    return (VersionRaisedTo(entry.version), *abort_skips(cell))
