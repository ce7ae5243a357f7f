"""A key-value service that copies its disk right after an import, as a power cut at that moment would leave it."""

import shutil
from pathlib import Path

from exec_wrapper.examples import key_value


def copy_of(disk):
    return next(one for one in disk.parents if one.name == "state").with_name(f"imported-{disk.name}")


def create_adapter(arguments):
    def sync_and_copy():
        if (cursor := sync()) == 1 and not copy_of(disk).exists():
            shutil.copytree(disk, copy_of(disk))
        return cursor

    adapter, disk = key_value.create_adapter(arguments), Path(arguments[-1])
    sync, adapter.sync = adapter.sync, sync_and_copy
    return adapter
