"""Hatchling's build hook: adds the manual and the compiled modules to a wheel."""

import os
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

LINKS = (
    "replica_manager/deploy/hosts/ansible/roles/spare/module_utils/spare_mounts.py",
    "replica_manager/deploy/hosts/ansible/roles/spare/module_utils/spare_tpm.py",
)


class CompileHook(BuildHookInterface):  # type: ignore[type-arg]  # the number of parameters differs by version
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._restore_links()
        if version != "editable":
            self._add_manual(build_data)
            self._add_compiled_modules(build_data)

    def _restore_links(self) -> None:
        """pip unpacks a symbolic link from a zip archive as a file that contains the target's path."""
        for link in (Path(self.root, name) for name in LINKS):
            content = link.read_bytes()
            if content.startswith(b"../"):
                link.write_bytes((link.parent / content.decode()).read_bytes())

    def _add_manual(self, build_data: dict[str, Any]) -> None:
        docs = Path(self.root, "docs")
        for path in sorted(set(docs.rglob("*")) - set(docs.glob("*.py"))):
            if path.is_file() and path.suffix not in (".pyc", ".diagram"):
                build_data["force_include"][str(path)] = f"replica_manager/manual/{path.relative_to(docs)}"

    def _add_compiled_modules(self, build_data: dict[str, Any]) -> None:
        if os.environ.get("SPARE_PURE_PYTHON", "") not in ("", "0"):
            return
        script = os.path.join(self.root, "packaging", "compile_server.py")
        if reason := runpy.run_path(script)["missing_tool"]():
            self.app.display_warning(f"The wheel will be plain Python, because {reason}.")
            return
        subprocess.run([sys.executable, "-P", script], stdout=sys.stderr, check=True)
        build_data["artifacts"].append("/replica_manager/_compiled/")
        build_data.update(pure_python=False, infer_tag=True)
