"""Notes in a catalog of images which cells use it, so that one cell does not prune another's images."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from replica_manager.admin.cell_view import look_at_servers
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.paths import image_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.home import original_of, recorded_home
from replica_manager.system.path_checks import complete_glob

DIRECTORY = ".cells"
"""It has a link to the file of each cell."""


def with_catalog(config: Config, catalog: Path) -> Config:
    """Return a cell of hosts with the workstation's catalog, which its file need not name."""
    return replace(config, hypervisor=replace(config.hypervisor, image_dir=str(catalog)))


def note_user(config: Config) -> None:
    """Note a cell that starts, before its new home is recorded. A read-only catalog cannot be pruned anyway."""
    with suppress(OSError):
        if (home := recorded_home(config)) and not os.path.exists(home.file):
            _link(config, Path(home.file)).unlink(missing_ok=True)
        link = _link(config, config.path)
        link.parent.mkdir(exist_ok=True)
        link.symlink_to(config.path)


def forget_user(config: Config) -> None:
    """Remove the note of a cell that has no state any more."""
    with suppress(OSError):
        link = _link(config, config.path)
        link.unlink()
        link.parent.rmdir()


def other_users(config: Config) -> Iterator[Config]:
    """Yield the other cells that use the catalog of this one.

    Raises:
        ProcessError: the file of such a cell cannot be read.
    """
    catalog, home = image_directory(config), recorded_home(config)
    others = [original] if (original := original_of(config)) else []
    for link in complete_glob(catalog / DIRECTORY, "*"):
        file = link.readlink()
        is_own = file == config.path or (home is not None and file == Path(home.file))
        if is_own or link != _link(config, file):  # The second means that the catalog itself is a copy.
            continue
        try:
            other = load(file)
        except ConfigError as error:
            message = f"the cell of {file} uses this catalog too, but its file cannot be read"
            hint = f"correct that file; if the cell has moved, start it; if it no longer exists, delete {link}"
            raise ProcessError(message, hint) from error
        others.append(with_catalog(other, catalog) if other.cell.kind == "hosts" else other)
    yield from (other for other in others if image_directory(other).resolve() == catalog.resolve())


def require_known_images(config: Config, other: Config) -> None:
    """Raise `ProcessError` if another cell's disks are on hosts, and no server says which images it runs."""
    if other.cell.kind == "hosts" and not look_at_servers(other).answers:
        message = f"the cell of {other.path} uses this catalog too, but no server of it answers"
        raise ProcessError(message, f"start that cell; if it no longer exists, delete {_link(config, other.path)}")


def _link(config: Config, file: Path) -> Path:
    catalog = image_directory(config)
    name = hashlib.sha256(bytes(catalog.resolve()) + b"\0" + bytes(file)).hexdigest()[:16]
    return catalog / DIRECTORY / name
