"""Builds the Debian package for tests."""

import subprocess
import sys
from pathlib import Path

BUILD = Path(__file__).parents[2] / "packaging" / "build_deb.py"


def build_package(directory: Path, version: str) -> Path:
    """Build this checkout as `version`, and return the package's path in `directory`."""
    command = [sys.executable, BUILD, "--version", version, "--output", directory]
    return Path(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip())
