"""Runs the client programs of a database, such as those that write a dump."""

import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from exec_wrapper.stores.sql_records import text
from exec_wrapper.stores.store import StoreError

_ERROR_BYTES_MAX = 600


def output_of(command: list[str]) -> Iterator[bytes]:
    """Run a client program and yield the lines that it prints."""
    program = Path(command[0]).name
    with tempfile.TemporaryFile() as errors:
        try:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors)
        except OSError as error:
            raise StoreError(f"cannot run {program}: {error.strerror}") from error
        with process:
            assert process.stdout is not None
            yield from process.stdout
        if process.returncode != 0:
            raise StoreError(f"{program} failed: {_error_line(errors)}")


def _error_line(errors: IO[bytes]) -> str:
    """Return only the error line. The other lines repeat the statement, which may contain users' secrets."""
    errors.seek(0)
    lines = errors.read().splitlines() or [b"no message"]
    found = [line for line in lines if re.match(rb"(\S+ )?(ERROR|error)\b", line)] or lines
    return text(found[-1][:_ERROR_BYTES_MAX])
