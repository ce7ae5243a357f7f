"""`python3 -m exec_wrapper.adapters.dumps.old_images load DIRECTORY`: the operation `load` in an image of 0.2.0.

The stores of that release filter a dump by lines. `spare service import` therefore mounts this package into such an
image, and runs this module instead. All other modules that it imports are those of the image.
"""

import logging
import os
import sys
from contextlib import closing
from importlib import import_module
from pathlib import Path

from exec_wrapper.adapters.adapter import make_state
from exec_wrapper.adapters.description import read_description
from exec_wrapper.adapters.service import Service
from exec_wrapper.errors import WrapperError


def load(directory: Path) -> None:
    """Replace each store for which `directory` has an entry."""
    description = read_description()
    with closing(Service(description)) as service, closing(make_state(description)) as state:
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
                import_module("exec_wrapper.adapters.dumps." + spec.kind).load_dump(source, **options)
                store.open()
        state.adopt(state.cursor())


if __name__ == "__main__":
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(name)s: %(message)s")
    try:
        load(Path(sys.argv[2]))
    except (WrapperError, OSError) as error:
        sys.exit("E: %s" % error)
