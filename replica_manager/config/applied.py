"""Keeps the settings that a one-machine cell has applied, because its file may be edited while it runs.

The supervisor restarts a process with these. With the file, a crash would apply an edit that is unfinished, or that
`spare deploy` has refused.
"""

from pathlib import Path

import msgspec

from replica_manager.config.paths import CellPaths, MemberKind
from replica_manager.config.schema import Config
from replica_manager.protocol.version import NEWEST_VERSION
from replica_manager.system.durable_files import replace_file

APPLIED_VARIABLE = "SPARE_APPLIED_SETTINGS"
"""Names the stored settings that a process uses instead of its cell file."""
_OF_A_MEMBER = ".settings"
_NEWER_KEYS = (
    ("hypervisor", "mixed_processors"),
    ("recovery", "clean_disk_bytes_min"),
    ("recovery", "clean_disk_updates_max"),
)
"""Release 0.5.0 does not know these, so they are left out while they have their defaults."""


def store_applied(config: Config) -> None:
    """Store the settings of the whole cell. Raises `OSError`."""
    paths = CellPaths.of(config)
    _write(paths.runtime_dir / "cell.json", config)
    for file in paths.processes.glob(f"*{_OF_A_MEMBER}"):
        file.unlink()


def store_applied_by(config: Config, kind: MemberKind, member: int) -> None:
    """Store the settings of a member that is ahead of the cell, if `spare deploy` has started it. Raises `OSError`."""
    if (paths := CellPaths.of(config)).processes.is_dir():
        _write(_file_of(paths, kind, member), config)


def applied_file(paths: CellPaths, kind: MemberKind, member: int) -> Path:
    """Return the file with the settings that a process has last applied."""
    file = _file_of(paths, kind, member)
    return file if file.exists() else paths.runtime_dir / "cell.json"


def read_applied(file: Path) -> Config:
    """Return stored settings. Raises `OSError`, `msgspec.DecodeError` and `UnicodeDecodeError`."""
    return msgspec.json.decode(file.read_bytes(), type=Config, dec_hook=lambda wanted, value: wanted(value))


def _file_of(paths: CellPaths, kind: MemberKind, member: int) -> Path:
    return paths.processes / f"{kind}-{member}{_OF_A_MEMBER}"


def _write(file: Path, config: Config) -> None:
    """Write the settings so that release 0.5.0 can read them at a downgrade. It refuses newer keys and versions."""
    settings = msgspec.to_builtins(config, enc_hook=str)
    for section, key in _NEWER_KEYS:
        table = getattr(config, section)
        if getattr(table, key) == getattr(type(table)(), key):
            del settings[section][key]
    if config.cell.is_byzantine and config.cell.max_protocol_version == NEWEST_VERSION:  # It has no effect there.
        del settings["cell"]["speak_at_most"]
    replace_file(file, msgspec.json.encode(settings))
