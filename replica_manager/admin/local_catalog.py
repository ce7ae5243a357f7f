"""Finds the image catalog that commands use on this machine."""

from pathlib import Path

from images.catalog import Catalog
from replica_manager.config.schema import Config
from replica_manager.system.directories import data_directory


def local_catalog(config: Config) -> Catalog:
    """Return the catalog in `image_dir`, or on a workstation the one in the data directory that `spare deploy` uses.

    A workstation has `keys/` next to the cell file. Creating `image_dir` there would hide the deployed images.
    """
    own, shared = Path(config.hypervisor.image_dir), data_directory().absolute() / "images"
    if config.cell.kind != "hosts" or own.is_dir() or not (config.path.parent / "keys").is_dir():
        return Catalog(own)
    wanted = {server.image for server in config.server}
    is_shared = any(wanted & {path.name, path.name.rpartition("-")[0]} for path in shared.glob("*-*"))
    return Catalog(shared if is_shared else own)
