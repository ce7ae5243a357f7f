"""Hatchling's build hook: adds the compiled modules to a wheel, unless SPARE_PURE_PYTHON is set."""

import os
import subprocess
import sys
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CompileHook(BuildHookInterface):  # type: ignore[type-arg]  # the number of parameters differs by version
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable" or os.environ.get("SPARE_PURE_PYTHON", "") not in ("", "0"):
            return
        # pip passes its isolated build environment in PYTHONPATH.
        path = os.pathsep.join(filter(None, (self.root, os.environ.get("PYTHONPATH"))))
        command = [sys.executable, "-P", os.path.join(self.root, "packaging", "compile_server.py")]
        subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, stdout=sys.stderr, check=True)
        build_data["artifacts"].append("/replica_manager/_compiled/")
        build_data.update(pure_python=False, infer_tag=True)
