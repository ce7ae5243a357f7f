"""Runs the programs that build the Debian package."""

import shutil
import subprocess
from pathlib import Path

import click

ROOT = Path(__file__).resolve().parents[1]


def run(*command: str | Path, directory: Path = ROOT) -> str:
    """Run a command, and return its output."""
    if shutil.which(command[0]) is None:
        raise click.ClickException(f"{command[0]} is not installed; run make setup")
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise click.ClickException(f"{' '.join(map(str, command[:4]))} failed:\n{done.stderr}")
    return done.stdout
