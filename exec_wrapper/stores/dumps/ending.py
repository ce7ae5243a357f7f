"""Detects a dump that is empty, or was cut between two statements: something that it has opened is never closed."""

import re
from typing import NamedTuple

from exec_wrapper.stores.dumps.errors import DumpError, Notes, shown, truncated
from exec_wrapper.stores.dumps.scanner import Scanner
from exec_wrapper.stores.dumps.sources import wrong_database

MARIADB, POSTGRESQL = "MariaDB or MySQL", "PostgreSQL"


class _Maker(NamedTuple):
    database: str
    opening: bytes
    """Matches a comment at the start of its dumps."""
    closing: bytes = b""
    """Matches the comment at their end, if they have one."""
    example: str = ""


_TIME = rb"-- \d{4}-\d\d-\d\d \d\d:\d\d:\d\d"
_PG_DUMP_END, _PG_DUMPALL_END = "-- PostgreSQL database dump complete", "-- PostgreSQL database cluster dump complete"
_MAKERS = {
    "mysqldump": _Maker(MARIADB, rb"-- (MariaDB|MySQL) dump \d", rb"-- Dump completed", "-- Dump completed"),
    "mysqlpump": _Maker(MARIADB, rb"-- Dump created by MySQL pump", rb"-- Dump end time", "-- Dump end time"),
    "phpMyAdmin": _Maker(MARIADB, rb"-- phpMyAdmin SQL Dump"),
    "Adminer": _Maker(MARIADB, rb"-- Adminer \S+ (MySQL|MariaDB) ", _TIME, "-- DATE TIME"),
    "Adminer for PostgreSQL": _Maker(POSTGRESQL, rb"-- Adminer \S+ PostgreSQL ", _TIME, "-- DATE TIME"),
    "pg_dump": _Maker(POSTGRESQL, rb"-- PostgreSQL database dump\s*$", _PG_DUMP_END.encode(), _PG_DUMP_END),
    "pg_dumpall": _Maker(
        POSTGRESQL, rb"-- PostgreSQL database cluster dump\s*$", _PG_DUMPALL_END.encode(), _PG_DUMPALL_END
    ),
}
_PROGRAM_MESSAGE = re.compile(
    rb"(([\w/]*/)?(mysqldump|mariadb-dump|pg_dump|pg_dumpall)(\.exe)?: |(Enter p|P)assword:|Usage: ).*"
)


class Ending:
    """Follows one dump, and judges its end.

    Attributes:
        maker: the program that wrote the current part of the dump; empty if it is unknown.
        has_content: whether a statement has created or changed anything. The loader sets it.
    """

    def __init__(self, database: str, notes: Notes) -> None:
        self._database, self._notes = database, notes
        self._open: dict[str, str] = {}
        self._has_closed = False
        self.maker = ""
        self.has_content = False

    def see_comment(self, text: bytes) -> None:
        """Take note of a comment between statements.

        Raises:
            DumpError: it shows a dump of another database, or the start of a dump within an unfinished one.
        """
        for name, maker in _MAKERS.items():
            if re.match(maker.opening, text):
                if maker.database != self._database:
                    raise wrong_database(maker.database)
                # `spare service dump` joins three sections of pg_dump, of which only the last has a closing line.
                if name in self._open and name != "pg_dump":
                    raise truncated(self._open[name])
                self.maker = name
                if maker.closing:
                    self.open(name, f"its closing line {maker.example!r} is missing")
            elif maker.closing and name in self._open and re.match(maker.closing, text):
                self.close(name, is_end=True)

    def open(self, name: str, complaint: str) -> None:
        """Require a `close` of `name` before the end."""
        self._open[name] = complaint

    def close(self, name: str, is_end: bool = False) -> None:
        """See `open`. `is_end` says that a dump closes this only at its end."""
        self._has_closed |= self._open.pop(name, None) is not None and is_end

    def require_complete(self) -> None:
        """Call this at the end of the dump.

        Raises:
            DumpError: the dump is truncated or empty.
        """
        if self._open:
            raise truncated(next(iter(self._open.values())))
        if not self.has_content and not self._has_closed:
            remedy = "A dump program that fails leaves such a file. Run it again, and read its messages."
            raise DumpError("the dump is empty: it has no statement that creates anything", remedy)
        if not self.has_content:
            self._notes.add("the dump is complete, but its database is empty; check that it is the right database")
        elif not self._has_closed:
            self._notes.add("the dump has no closing mark, so a cut between two statements cannot be detected")


def refuse_program_message(scanner: Scanner) -> None:
    """Raise `DumpError` if a dump program's own message stands where a statement should begin."""
    if message := scanner.peek(_PROGRAM_MESSAGE):
        cause = f"line {scanner.line_number} is a message of the dump program, not SQL: {shown(message[0])}"
        raise DumpError(cause, "Correct what it reports, and dump again without `2>&1` or a terminal (`docker -t`).")
