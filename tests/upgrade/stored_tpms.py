"""Makes `tpm-MODE.tar.xz`: a stopped cell with its software TPMs, which were enrolled twice, and its state file."""

from functools import partial
from pathlib import Path

from replica_manager.protocol.modes import TPM_MODES
from tests.operations.live_cell import LiveCell
from tests.upgrade.stored_files import append_all, configure
from tests.upgrade.stored_services import store_cell

APPENDS = [b"%d," % number for number in range(6)]


def make_tpm_cells(directory: Path) -> None:
    """Write the archives."""
    for mode in TPM_MODES:
        store_cell(directory / f"tpm-{mode}.tar.xz", partial(_fill, mode))


def _fill(mode: str, cell: LiveCell) -> dict:
    configure(cell, LiveCell(cell.directory, mode=mode, byzantine={"checkpoint_slots": 20}).file.read_text())
    cell.ok("cell", "up")
    append_all(cell, APPENDS[:3])
    cell.ok("cell", "down")
    cell.ok("cell", "up")
    append_all(cell, APPENDS[3:])
    cell.ok("state", "export", str(cell.directory / "backup.state"))
    return {"epoch": cell.spare_status()["confirmed"]["epoch"]}
