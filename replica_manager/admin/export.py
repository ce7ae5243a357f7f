"""Asks a server to export the agreed state to a file, and reports the progress."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from replica_manager.admin.cell_view import look
from replica_manager.admin.control_client import ControlClient
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlUnavailable, RequestRefused
from replica_manager.protocol.health import SERVES as SERVES
from replica_manager.protocol.health import takes_commands
from replica_manager.records.processes import Reporter

TIMEOUT_S = 30.0
"""The timeout for sending the command. Only the cell's own timeouts limit the export itself."""


def export_state(
    config: Config, path: Path, report: Reporter, *, server: int | None = None, may_overwrite: bool = False
) -> Mapping[str, Any]:
    """Export the agreed state to `path`. The result has the keys `file`, `point`, `parts`, `bytes` and `digest`.

    Args:
        config: the cell's configuration.
        path: an absolute path on the host of the exporting server.
        report: receives progress lines.
        server: the exporting server; None selects the first serving server on this machine.
        may_overwrite: whether an existing file may be replaced.

    Raises:
        RequestRefused: the file was not written; the error has the reason.
        ControlUnavailable: no server is serving, or the server exited during the export.
    """
    number = _first_serving(config) if server is None else server
    with ControlClient(CellPaths.of(config).control_socket(number), TIMEOUT_S) as client:
        report(f"server {number} is writing {path}")
        for item in client.stream("export", path=str(path), overwrite=may_overwrite):
            if "done" in item:
                done: Mapping[str, Any] = item["done"]
                return done
            report(f"{item['parts']} of {item['parts_agreed']} agreed parts written, {item['bytes']} bytes")
    raise RequestRefused(
        "export_failed", "the server ended the export without reporting a result", "see `spare events`"
    )


def _first_serving(config: Config) -> int:
    view = look(config)
    serving = [server for server, answer in sorted(view.answers.items()) if takes_commands(answer)]
    if not serving:
        raise ControlUnavailable(f"no server of cell {config.cell.name} is serving", "see `spare status`")
    return serving[0]
