"""Filters for SQL dumps from other installations, and helpers that run the database client programs.

A dump names the database and the accounts of the server that created it. The filters remove these names, so that
everything is created in the store's database and belongs to the service's account.
"""

import gzip
import re
import subprocess
import tempfile
import zlib
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Generator, Iterable, Iterator, List, Set

from exec_wrapper.adapters.stores.sql_records import text
from exec_wrapper.adapters.stores.store import StoreError

_ERROR_BYTES_MAX = 600
_ACCOUNT_PART = rb"(?:`[^`]*`|'[^']*'|[\w.%-]+)"
_DEFINER = re.compile(rb"\bDEFINER\s*=\s*%s@%s ?" % (_ACCOUNT_PART, _ACCOUNT_PART))
_MARIADB_DEFINITION = re.compile(rb"/\*M?!\d+ |CREATE ")
_MARIADB_SKIPPED = re.compile(
    rb"(/\*!\d+ )?(CREATE|DROP) DATABASE .*;\s*$|SET @@(GLOBAL.GTID_PURGED|SESSION.SQL_LOG_BIN)\b.*;\s*$"
)
_MARIADB_USE = re.compile(rb"USE (\S+);\s*$")
_MARIADB_ALTER_DATABASE = re.compile(rb"^ALTER DATABASE `[^`]+`")
_POSTGRESQL_SKIPPED = re.compile(
    rb"(ALTER .* OWNER TO |(GRANT|REVOKE) .* (TO|FROM) |ALTER DEFAULT PRIVILEGES |SET SESSION AUTHORIZATION "
    rb"|(CREATE|DROP|ALTER|COMMENT ON) DATABASE |COMMENT ON EXTENSION |SET transaction_timeout ).*;\s*$"
    rb"|\\(un)?restrict "
)
_POSTGRESQL_CONNECT = re.compile(rb"\\connect (.*)")


def read_dump(path: Path) -> Generator[bytes, None, None]:
    """Yield the lines of a dump, which may be compressed with gzip."""
    try:
        with path.open("rb") as file:
            yield from gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
    except (OSError, EOFError, zlib.error) as error:
        raise StoreError("cannot read the dump %s: %s" % (path.name, error)) from error


def require_complete(lines: Iterable[bytes], first: bytes, last: bytes) -> Iterator[bytes]:
    """Yield the lines, and detect truncation: a line matching `first` must be followed by one starting with `last`."""
    opening, is_open = re.compile(first), False
    for line in lines:
        if line.startswith(b"-- "):
            is_open = bool(opening.match(line)) or (is_open and not line.startswith(last))
        yield line
    if is_open:
        raise StoreError("the dump is truncated: its closing line %r is missing; create the dump again" % text(last))


def portable_mariadb_dump(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Filter the output of `mariadb-dump`, `mysqldump` or phpMyAdmin."""
    databases: Set[bytes] = set()
    for line in require_complete(lines, rb"-- (MariaDB|MySQL) dump ", b"-- Dump completed"):
        use = _MARIADB_USE.match(line)
        if use:
            _note_database(databases, use[1])
        elif _MARIADB_SKIPPED.match(line):
            continue
        elif _MARIADB_DEFINITION.match(line):
            yield _DEFINER.sub(b"", line, count=1)
        else:
            yield _MARIADB_ALTER_DATABASE.sub(b"ALTER DATABASE", line)


def portable_postgresql_dump(lines: Iterable[bytes], omitted: bytes = b"") -> Iterator[bytes]:
    """Filter the plain output of `pg_dump`. The line `omitted` is removed too, unless it is data."""
    databases: Set[bytes] = set()
    is_data = False
    for line in require_complete(lines, rb"-- PostgreSQL database dump\s*$", b"-- PostgreSQL database dump complete"):
        connect = _POSTGRESQL_CONNECT.match(line)
        if is_data:
            is_data = line.rstrip(b"\r\n") != b"\\."
        elif connect:
            _note_database(databases, connect[1])
            continue
        elif line == omitted or _POSTGRESQL_SKIPPED.match(line):
            continue
        else:
            is_data = line.startswith(b"COPY ") and line.rstrip().endswith(b"FROM stdin;")
        yield line


def output_of(command: List[str]) -> Iterator[bytes]:
    """Run a client program and yield the lines that it prints."""
    with _running(command, subprocess.DEVNULL, subprocess.PIPE) as process:
        assert process.stdout is not None
        yield from process.stdout


def feed(command: List[str], lines: Iterable[bytes]) -> None:
    """Run a client program with the lines as its input."""
    with _running(command, subprocess.PIPE, subprocess.DEVNULL) as process:
        assert process.stdin is not None
        # A client stops reading at its first error, which its exit status then reports.
        with suppress(BrokenPipeError), process.stdin:
            process.stdin.writelines(lines)


@contextmanager
def _running(command: List[str], stdin: int, stdout: int) -> Iterator["subprocess.Popen[bytes]"]:
    program = Path(command[0]).name
    with tempfile.TemporaryFile() as errors:
        try:
            process = subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=errors)
        except OSError as error:
            raise StoreError("cannot run %s: %s" % (program, error.strerror)) from error
        with process:
            yield process
        if process.returncode != 0:
            raise StoreError("%s failed: %s" % (program, _error_line(errors)))


def _error_line(errors: IO[bytes]) -> str:
    """Return only the error line. The other lines repeat the statement, which may contain users' secrets."""
    errors.seek(0)
    lines = errors.read().splitlines() or [b"no message"]
    found = [line for line in lines if re.match(rb"(\S+ )?(ERROR|error)\b", line)] or lines
    return text(found[-1][:_ERROR_BYTES_MAX])


def _note_database(databases: Set[bytes], name: bytes) -> None:
    databases.add(name)
    if len(databases) > 1:
        names = ", ".join(sorted(map(text, databases)))
        raise StoreError("the dump contains several databases (%s); dump only the service's database" % names)
