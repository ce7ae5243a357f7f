"""What all servers of a cell have to configure alike for as long as it lives, since the agreed state depends on it.

In: the configuration, and what a server's state directory says of the cell that is in it.  Out: a refusal, or a note of
what is configured now.  Owns: two small files in that directory.  Never: what may change while a cell lives.

A checkpoint of the cell state has these values, and goes on with them whatever is configured.  A log without one does
not say them: one server alone that reads it with other values ends up in another state than the others.
"""

from pathlib import Path
from typing import Final

from replica_manager.config.schema import Config
from replica_manager.system.durable_files import replace_file
from replica_manager.system.errors import OtherSettings

MODE_FILE: Final = "mode"
"""Apart from the others, as programs of version 1 know it."""
SETTINGS_FILE: Final = "agreed-settings"


def keep_agreed_settings(directory: Path, config: Config, *, is_new: bool) -> None:
    """Refuse values that the cell in `directory` was not begun with; note them if it says nothing of them.

    Args:
        directory: of one server.
        config: of the cell.
        is_new: whether the cell begins now, whatever was there before.

    Raises:
        OtherSettings: the configuration was changed.
    """
    begin, entries = config.service.clock_start_us, config.limits.client_table_entries_max
    determinism = ' and determinism = "best-effort"' if config.service.determinism == "best-effort" else ""
    wanted = {
        MODE_FILE: f'mode = "{config.cell.mode}" and f = {config.cell.f}{determinism}',
        SETTINGS_FILE: f"client_table_entries_max = {entries} and clock_start_us = {begin}",
    }
    # Releases before this one did not sync the first file: a power cut could leave it empty, which says nothing.
    former = {name: _read(directory / name) for name in wanted}
    for name, values in wanted.items():
        if former[name] not in ("", values) and not is_new:
            raise OtherSettings(directory, former[name])
    for name, values in wanted.items():
        if former[name] != values:
            replace_file(directory / name, f"{values}\n".encode())


def _read(file: Path) -> str:
    return file.read_text().strip() if file.exists() else ""
