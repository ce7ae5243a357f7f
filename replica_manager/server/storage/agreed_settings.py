"""Refuses a change to the settings that the agreed cell state depends on. They are fixed for the life of a cell.

The values are recorded in two small files in the server's state directory. A checkpoint contains them too, and
overrides the configuration. A log without a checkpoint does not, so a server that replayed it with other values would
reach a different state than its peers.
"""

from pathlib import Path
from typing import Final

from replica_manager.config.schema import Config
from replica_manager.system.durable_files import replace_file
from replica_manager.system.errors import OtherSettings

MODE_FILE: Final = "mode"
"""A separate file, because releases of protocol version 1 know only this one."""
SETTINGS_FILE: Final = "agreed-settings"


def keep_agreed_settings(directory: Path, config: Config, *, is_new: bool) -> None:
    """Check the configuration against the recorded settings, and record them if they are missing.

    Args:
        directory: the server's state directory.
        config: the cell's configuration.
        is_new: whether the cell is being bootstrapped, in which case earlier values are overwritten.

    Raises:
        OtherSettings: a setting differs from the recorded one.
    """
    begin, entries = config.service.clock_start_us, config.limits.client_table_entries_max
    determinism = ' and determinism = "best-effort"' if config.service.determinism == "best-effort" else ""
    wanted = {
        MODE_FILE: f'mode = "{config.cell.mode}" and f = {config.cell.f}{determinism}',
        SETTINGS_FILE: f"client_table_entries_max = {entries} and clock_start_us = {begin}",
    }
    if config.cell.is_byzantine:
        wanted = {MODE_FILE: 'mode = "pbft" or mode = "rebft"'}  # the membership has the other settings
    # Earlier releases did not sync the first file, so a power failure could leave it empty. Treat that as missing.
    former = {name: _read(directory / name) for name in wanted}
    for name, values in wanted.items():
        if former[name] not in ("", values) and not is_new:
            raise OtherSettings(directory, former[name])
    for name, values in wanted.items():
        if former[name] != values:
            replace_file(directory / name, f"{values}\n".encode())


def _read(file: Path) -> str:
    return file.read_text().strip() if file.exists() else ""
