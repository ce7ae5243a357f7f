"""Reads `backup-keys/environment`. An error never shows a value, because it may be a secret."""

import os
import re
from pathlib import Path

from replica_manager.state.backups.directory import BackupError

_LINE = re.compile(r"(?:export\s+)?([A-Za-z_][A-Za-z0-9_]*)\s*=([^\x00-\x08\x0a-\x1f]*)")
_QUOTED = re.compile(r"""\s*(?:"([^"\\]*)"|'([^']*)')(?:\s+#.*)?""")
_CREDENTIALS = re.compile(r"(?<=://).*@")


def read_variables(file: Path, location: str) -> dict[str, str]:
    """Return the variables for the repository at `location`; none if the file does not exist.

    Raises:
        BackupError: a line is invalid, or names another repository.
    """
    try:
        text = file.read_text("utf-8-sig") if os.path.lexists(file) else ""
    except UnicodeDecodeError:
        raise BackupError(f"{file} is not in UTF-8", "save it in that encoding") from None
    variables = dict[str, str]()
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if line and not line.startswith("#"):
            name, value = _assignment(line, f"line {number} of {file}")
            variables[name] = value
    if _place(variables.get("RESTIC_REPOSITORY", location)) != _place(location):
        message = f"RESTIC_REPOSITORY in {file} names another repository than the cell file, which has {location}"
        raise BackupError(message, "correct one of them; the variable may add only a user and a password to the URL")
    variables.pop("RESTIC_HOST", None)  # From version 0.17 on, restic would hide the snapshots of all other hosts.
    return variables


def _assignment(line: str, place: str) -> tuple[str, str]:
    if not (found := _LINE.fullmatch(line)):
        raise BackupError(f"{place} is invalid", "write NAME=VALUE")
    name, value = found.groups()
    if quoted := _QUOTED.fullmatch(value):
        return name, quoted[1] or quoted[2] or ""
    if value.lstrip().startswith(("'", '"')):
        raise BackupError(f"{place} has unpaired quotes, or a backslash in double quotes", "write NAME='VALUE'")
    return name, re.split(r"\s#", value)[0].strip()


def _place(location: str) -> str:
    """With SFTP, the user is a part of the place, because a path may be relative to the home directory."""
    return (location if location.startswith("sftp:") else _CREDENTIALS.sub("", location)).rstrip("/")
