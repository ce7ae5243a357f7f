"""The Node.js that the tests need. Set-up imports this module, so it uses only the standard library."""

import shutil
import subprocess

NODE_VERSION = 26


def has_node() -> bool:
    """Return whether `node` in PATH is new enough."""
    check = f"process.exitCode = Number(parseInt(process.versions.node) < {NODE_VERSION})"
    return bool(shutil.which("node")) and subprocess.run(["node", "-e", check], check=False).returncode == 0
