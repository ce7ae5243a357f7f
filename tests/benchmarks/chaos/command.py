"""Runs `spare chaos` as an operator does."""

import subprocess
import sys
from pathlib import Path


def chaos(directory: Path, file: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run the command."""
    command = [sys.executable, "-P", "-m", "replica_manager", "chaos", file, "--directory", str(directory), *words]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
