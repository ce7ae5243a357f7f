"""Builds the environment of the previous release: Debian's Python 3.11 with that release's locked libraries."""

import hashlib
import lzma
import subprocess
import sys
from pathlib import Path

from replica_manager.system.locks import locked
from tests.needs import need
from tests.upgrade.recordings import RECORDED, VERSIONS

INTERPRETER = "/usr/bin/python3.11"
CACHE = Path(__file__).parents[2] / "var/former-python"


def former_python() -> Path:
    """Return the interpreter of the environment, which is built once for each lock."""
    need(INTERPRETER)
    locks = lzma.decompress((RECORDED / f"version-{VERSIONS[-1]}/locks.txt.xz").read_bytes())
    directory = CACHE / hashlib.sha256(locks).hexdigest()[:16]
    python, done = directory / "bin/python", directory / "complete"
    CACHE.mkdir(parents=True, exist_ok=True)
    with locked(CACHE / "lock"):
        if not done.exists():
            subprocess.run([INTERPRETER, "-m", "venv", "--clear", "--without-pip", directory], check=True)
            (directory / "locks.txt").write_bytes(locks)
            pip = [sys.executable, "-m", "pip", "--python", python, "--quiet", "--disable-pip-version-check"]
            subprocess.run([*pip, "install", "--require-hashes", "-r", directory / "locks.txt"], check=True)
            done.touch()
    return python
