"""Explains a change of `mode` to or from those in which servers may lie. No other mode can read their state."""

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.member_state import MODE_FILE


def require_compatible_mode(config: Config) -> None:
    """Raise `ProcessError` if server 0 of a one-machine cell has state that the file's mode cannot use."""
    if config.cell.kind != "one-machine":
        return
    try:
        recorded = (CellPaths.of(config).state("server", 0) / MODE_FILE).read_text(errors="replace").strip()
    except OSError:
        return  # a new cell, or a disk that is not mounted; each server checks again when it starts
    has_membership = fault_model(config.cell).has_membership or " or mode = " in recorded
    if recorded and has_membership and f'"{config.cell.mode}"' not in recorded:
        raise ProcessError(
            f'the cell {config.cell.name} was created with {recorded}, and cannot change to "{config.cell.mode}"',
            "to keep its data, run `spare backup DIR` with the former mode, and `spare restore DIR --fresh` with the "
            "new one; to discard it, run `spare deploy --fresh`",
        )
