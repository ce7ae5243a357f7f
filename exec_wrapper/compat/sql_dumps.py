"""The dump functions of release 0.2.0, built on `exec_wrapper.stores.dumps`."""

import io
import re
import subprocess
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from exec_wrapper.stores.dumps.errors import Notes
from exec_wrapper.stores.dumps.scanner import Kind
from exec_wrapper.stores.dumps.sources import opened
from exec_wrapper.stores.mariadb import dump_script as mariadb_script
from exec_wrapper.stores.postgresql import dump_script as postgresql_script
from exec_wrapper.stores.sql_dumps import _running
from exec_wrapper.stores.sql_records import text
from exec_wrapper.stores.store import StoreError


def read_dump(path: Path) -> Generator[bytes, None, None]:
    """Yield the lines of a dump, which may be compressed or in an archive."""
    with opened(path, lambda archive: iter(io.BytesIO(archive.read_bytes())), Notes()) as script:
        yield from script.lines


def require_complete(lines: Iterable[bytes], first: bytes, last: bytes) -> Iterator[bytes]:
    """Yield the lines, and detect truncation: a line matching `first` must be followed by one starting with `last`."""
    opening, is_open = re.compile(first), False
    for line in lines:
        if line.startswith(b"-- "):
            is_open = bool(opening.match(line)) or (is_open and not line.startswith(last))
        yield line
    if is_open:
        raise StoreError(f"the dump is truncated: its closing line {text(last)!r} is missing; create the dump again")


def portable_mariadb_dump(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the lines of a dump without the names of its database and accounts."""
    whole = require_complete(lines, rb"-- (MariaDB|MySQL) dump ", b"-- Dump completed")
    return _as_lines(mariadb_script.portable(whole))


def portable_postgresql_dump(lines: Iterable[bytes], omitted: bytes = b"") -> Iterator[bytes]:
    """Like `portable_mariadb_dump`, for the plain output of `pg_dump`. The comment `omitted` is removed too."""
    whole = require_complete(lines, rb"-- PostgreSQL database dump\s*$", b"-- PostgreSQL database dump complete")
    pieces = postgresql_script.portable(whole)
    return _as_lines(piece.text for piece in pieces if piece.kind is Kind.DATA or piece.text != omitted)


def feed(command: list[str], lines: Iterable[bytes]) -> None:
    """Run a client program with the lines as its input."""
    with _running(command, subprocess.PIPE, subprocess.DEVNULL) as process:
        assert process.stdin is not None
        # A client stops reading at its first error, which its exit status then reports.
        with suppress(BrokenPipeError), process.stdin:
            process.stdin.writelines(lines)


def _as_lines(pieces: Iterable[bytes]) -> Iterator[bytes]:
    start = b""
    for piece in pieces:
        *whole, start = (start + piece).split(b"\n")
        yield from (line + b"\n" for line in whole)
    if start:
        yield start
