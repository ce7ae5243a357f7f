"""Removes the temporary files of a kept server's earlier lives, as a reboot does. A new domain lacks them too (J3)."""

import os
import shutil
from contextlib import suppress

from exec_wrapper.protocol.description import Description
from exec_wrapper.stores.files.selection import selections
from exec_wrapper.stores.files.times import marked_ns


def remove_temporary_files(description: Description) -> None:
    """Only what a request has created has a mark, so the files of the image and of the databases stay."""
    stores = [top + "/" for store in selections(description) for top in store.tops()]
    for top in (path for path in description.scratch_directories if path.endswith(("/tmp", "/shm"))):  # noqa: S108
        for directory, children, names in os.walk(os.path.realpath(top)):
            children[:] = [name for name in children if f"{directory}/{name}/" not in stores]
            for path in (f"{directory}/{name}" for name in (*children, *names)):
                is_needed = any(store.startswith(path + "/") or path.startswith(store) for store in stores)
                with suppress(FileNotFoundError):
                    if marked_ns(os.lstat(path)) and not is_needed and not os.path.islink(path):
                        (shutil.rmtree if os.path.isdir(path) else os.unlink)(path)
