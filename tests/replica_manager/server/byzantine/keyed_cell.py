"""The configuration and keys of a cell with `pbft`, without its processes."""

from pathlib import Path

from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.server.domains.disks import make_directories
from tests.operations.live_cell import LiveCell


def keyed_config(directory: Path, cell: str = "") -> Config:
    """Return a cell of four servers and the clients `proxy` and `other`. `cell` has more lines of `[cell]`."""
    config = LiveCell(directory, cell, mode="pbft", byzantine={"clients": ["proxy", "other"]}).config
    ensure_keys(config, CellPaths.of(config).keys)
    ensure_membership(config, CellPaths.of(config).keys)
    make_directories(config, 0)
    return config
