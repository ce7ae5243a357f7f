"""Loads the hook for Python, and then the `sitecustomize` that this file hides.

The adapter puts this directory first in `PYTHONPATH`. Its files run in the service's own Python, from version 3.8 on.
"""

import os
import sys
from importlib.machinery import PathFinder


def _load_hidden_module() -> None:
    here = os.path.dirname(__file__)
    spec = PathFinder.find_spec("sitecustomize", [path for path in sys.path if path != here])
    if spec is not None and spec.loader is not None:
        from importlib.util import module_from_spec

        sys.modules["sitecustomize"] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


# The hidden module may look for another one in turn, and find this file.
if __name__ == "sitecustomize" and "_spare_hook" not in sys.modules:
    __import__("_spare_hook").install()
    _load_hidden_module()
