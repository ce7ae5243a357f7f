"""`python3 -m exec_wrapper.stores.dumps.old_images load DIRECTORY`: the operation `load` in an image of 0.2.0.

The stores of that release filter a dump by lines. `spare service import` therefore mounts the package `stores` into
such an image, and runs this module instead. Only the dump readers are taken from that package. All other modules are
those of the image, under the paths that they have in that release.
"""

import logging
import os
import sys
from contextlib import closing
from importlib import import_module
from pathlib import Path
from types import ModuleType

from exec_wrapper.errors import WrapperError


def load(directory: Path) -> None:
    """Replace each store for which `directory` has an entry."""
    description = _of_image("description").read_description()
    service, state = _of_image("service").Service(description), _of_image("adapter").make_state(description)
    with closing(service), closing(state):
        service.start_databases()
        state.open()
        for spec in description.stores:
            store, source = state.stores[spec.name], directory / spec.name
            if source.exists() and spec.kind == "files":
                store.load(source)
            elif source.exists():
                store.load(Path(os.devnull))  # In that release, this empties the database.
                store.close()
                options = dict(spec.options, keeps_settings=False) if spec.kind == "postgresql" else spec.options
                dump_reader(spec.kind).load_dump(source, **options)
                store.open()
        state.adopt(state.cursor())


def dump_reader(kind: str) -> ModuleType:
    """Import the reader for "mariadb" or "postgresql", on top of the image's errors and database programs."""
    for name in ("stores.store", "stores.sql_dumps", "stores.sql_servers"):
        sys.modules["exec_wrapper." + name] = _of_image(name)
    return import_module(f"exec_wrapper.stores.{kind}.dump")


def _of_image(name: str) -> ModuleType:
    return import_module("exec_wrapper.adapters." + name)


if __name__ == "__main__":
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(name)s: %(message)s")
    try:
        load(Path(sys.argv[2]))
    except (WrapperError, OSError) as error:
        sys.exit(f"E: {error}")
