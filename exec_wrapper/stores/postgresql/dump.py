"""Loads a dump of PostgreSQL, in any format of `pg_dump` or from `pg_dumpall`."""

import re
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg2
from psycopg2.extensions import TRANSACTION_STATUS_IDLE, quote_ident

from exec_wrapper.stores.dumps.ending import POSTGRESQL, Ending
from exec_wrapper.stores.dumps.errors import NOTES_MAX, DumpError, Notes, client_command, shown
from exec_wrapper.stores.dumps.scanner import Kind, Piece, code_pattern
from exec_wrapper.stores.dumps.sources import Script, opened
from exec_wrapper.stores.postgresql.dump_script import COPY_FROM_STDIN, END_OF_DATA, NAME, OF_INSTALLATION, Splitter
from exec_wrapper.stores.sql_dumps import output_of
from exec_wrapper.stores.sql_servers import POSTGRESQL_PROGRAMS
from exec_wrapper.stores.store import StoreError

_COPY_BYTES = 1 << 16


_DATABASE_SETTING = code_pattern(rb"ALTER (?:DATABASE (%s)|ROLE %s(?: IN DATABASE %s)?) SET (%s)" % ((NAME,) * 4))
_LOCALE = code_pattern(rb"\b(?:LOCALE|LC_COLLATE|ICU_LOCALE)\s*=\s*('_*')")
_CLEANS = code_pattern(rb"DROP\b|ALTER (FOREIGN )?TABLE\b.*\bDROP (CONSTRAINT|DEFAULT)\b")
_DUMMY_VIEW = code_pattern(rb"CREATE OR REPLACE VIEW\b")
_PUBLIC_SCHEMA = code_pattern(rb'CREATE SCHEMA (public|"public")\s*;')
_NO_CONTENT = code_pattern(rb"(SET|RESET|BEGIN|START|COMMIT|END|SELECT (pg_catalog\.)?set_config)\b")
_COPY = code_pattern(rb"COPY\b")
_TABLE_OWNER = code_pattern(rb"ALTER TABLE (?:ONLY )?(%s(?:\.%s)?) OWNER TO (%s)\s*;" % ((NAME,) * 3))
_CONNECT = re.compile(rb"\\(?:c|connect)\s+(?:-reuse-previous=on\s+)?(\S.*?)\s*")
_ENCODING = re.compile(rb"\\encoding\s+(\w+)\s*")
_HARMLESS_COMMAND = re.compile(rb"\\((un)?restrict|echo|timing|set\s+(ON_ERROR_STOP|QUIET|VERBOSITY))\b[^\\`]*")
_UNSAFE_ENCODINGS = ("BIG5", "GB18030", "GBK", "JOHAB", "SHIFT_JIS_2004", "SJIS", "UHC")
"""In these, the second byte of a character can be a backslash."""

_UNKNOWN_NAME = ("42883", "42P01", "42704")
"""The error codes for an unknown function, table and type."""
_FILL_SEARCH_PATH = """
    SELECT pg_catalog.set_config('search_path', (
        SELECT pg_catalog.string_agg(pg_catalog.quote_ident(nspname), ',' ORDER BY nspname <> 'public', nspname)
        FROM pg_catalog.pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'
    ), false) WHERE pg_catalog.current_setting('search_path') IN ('', '""')
"""

_EXEMPTING_THEIR_OWNER = b"""
    SELECT oid::pg_catalog.regclass::text FROM pg_catalog.pg_class WHERE relrowsecurity AND NOT relforcerowsecurity
    AND NOT EXISTS (SELECT FROM pg_catalog.unnest(%s::text[]) own (name) WHERE pg_catalog.to_regclass(name) = oid)
    ORDER BY 1 LIMIT 1
"""

_UTF8 = "Dump again with `pg_dump --encoding=UTF8 --file=FILE`, and do not edit the file."
_NO_SCHEMA = (
    "A dump replaces the whole database, so it must create all that it uses. Dump without --data-only, -t or -n."
)
_NEWER = (
    "If the source runs a later version of PostgreSQL, rewrite this statement for version 15. Otherwise check that the"
    " file is an SQL dump, and was not edited."
)
_REMEDIES = {
    "42P01": _NO_SCHEMA,
    "3F000": _NO_SCHEMA,
    "42501": "A dump runs with the rights of the service, not of a superuser. Remove this object in the source"
    " database. Dump without --disable-triggers, and use only trusted extensions and no large objects.",
    "42704": "Roles are not imported, and collations or settings may be missing here. Remove the use of this one.",
    "0A000": "If an extension is missing, add its Debian package to `packages`. Otherwise remove the feature's use.",
    "22021": _UTF8,
    "22P05": _UTF8,
    "42601": _NEWER,
    "42883": _NEWER,
}
_ANY_REMEDY = "Change this statement, or its object in the source database, so that the image's PostgreSQL accepts it."


def load_dump(path: Path, socket_directory: str, database: str, user: str, password: str = "") -> None:
    """Execute the dump at `path` as `user` in `database`, which must be empty except for the schema `public`.

    Raises:
        DumpError: the dump is refused. The database then holds a part of it.
        psycopg2.Error: the server cannot be reached.
    """
    notes = Notes()
    connection = psycopg2.connect(
        host=socket_directory, user=user, password=password, dbname=database, client_encoding="UTF8"
    )
    with closing(connection), opened(path, _restored, notes) as script:
        connection.autocommit = True
        _Loader(connection, script, notes).run()


def _restored(archive: Path) -> Iterator[bytes]:
    try:
        yield from output_of([POSTGRESQL_PROGRAMS + "/pg_restore", "--file=-", str(archive.absolute())])
    except StoreError as error:
        remedy = (
            "If a later version of pg_dump wrote the archive, convert it there with `pg_restore --file=site.sql`."
            " Otherwise it is truncated or damaged: create or copy it again."
        )
        raise DumpError(f"cannot read the dump: {error}", remedy) from error


class _Loader:
    """Executes one script."""

    def __init__(self, connection: Any, script: Script, notes: Notes) -> None:
        self._connection = connection
        self._notes = notes
        self._splitter = Splitter(script)
        self._pieces = iter(self._splitter)
        self._ending = Ending(POSTGRESQL, notes)
        self._database: bytes | None = None
        """The database to which the script has connected last."""
        self._filled: set[bytes] = set()
        self._settings: list[tuple[bytes | None, Piece, re.Match[bytes]]] = []
        """The statements that match `_DATABASE_SETTING`, each with the database in whose part of the script it is."""
        self._own_tables: list[str] = []
        """The tables whose former owner has the name of the service's user."""
        self._names_version = False
        """Whether it has the comment "Dumped by". `pg_dump` always writes that, and a cell removes it."""
        connection.notices = deque(maxlen=NOTES_MAX)

    def run(self) -> None:
        for piece in self._pieces:
            if piece.kind is Kind.COMMENT:
                self._ending.see_comment(piece.text)
                self._names_version |= piece.text.startswith(b"-- Dumped by ")
            elif piece.kind is Kind.COMMAND:
                self._obey(piece)
            elif piece.kind is Kind.STATEMENT and (found := _DATABASE_SETTING.match(piece.code)):
                self._settings.append((self._database, piece, found))
            elif piece.kind is Kind.STATEMENT and not self._is_left_out(piece):
                self._note_content(piece)
                self._execute(piece)
        if self._connection.get_transaction_status() != TRANSACTION_STATUS_IDLE:
            self._ending.open("transaction", "its last transaction has no COMMIT")
        self._ending.require_complete()
        self._require_same_policies()
        self._apply_settings()

    def _require_same_policies(self) -> None:
        """Refuse a table whose policies may have bound the application, but would exempt it as the new owner.

        Forcing them would hide rows from an application that was the owner before, and a dump does not say who it was.
        """
        if self._ending.maker == "pg_dump" and not self._names_version:  # In a cell, the service has owned all tables.
            return
        with self._connection.cursor() as cursor:
            cursor.execute(_EXEMPTING_THEIR_OWNER, [self._own_tables])
            for (table,) in cursor:
                name, user = shown(table.encode()), self._connection.info.user
                raise DumpError(
                    f"table {name} has row security, from which {user} would be exempt as its new owner",
                    f"If the policies apply to the application, add `ALTER TABLE {name} FORCE ROW LEVEL SECURITY;` to"
                    f" the dump, or run it before you dump. If they do not, add `ALTER TABLE {name} OWNER TO"
                    f" {quote_ident(user, self._connection)};` to the dump. Do so for every such table.",
                )

    def _note_owner(self, statement: Piece) -> None:
        if found := _TABLE_OWNER.match(statement.code):
            table, owner = (statement.text[slice(*found.span(group))].decode(errors="ignore") for group in (1, 2))
            if (owner[1:-1] if owner.startswith('"') else owner.lower()) == self._connection.info.user:
                self._own_tables.append(table)

    def _obey(self, command: Piece) -> None:
        if found := _CONNECT.fullmatch(command.text):
            self._database = found[1]
            self._execute(command._replace(text=b"RESET ALL", code=b""))
        elif found := _ENCODING.fullmatch(command.text):
            self._execute(command._replace(text=b"SET client_encoding = '%s'" % found[1], code=b""))
        elif not _HARMLESS_COMMAND.fullmatch(command.text):
            raise client_command(command.line_number, command.text.split()[0])

    def _apply_settings(self) -> None:
        """Give this database the settings of the one that was loaded, as far as the service may make them."""
        own = quote_ident(self._connection.info.dbname, self._connection).encode()
        for database, statement, found in self._settings:
            is_wanted = found[1] and (database is None or database in self._filled)
            if not (is_wanted and self._attempt(statement.replaced(*found.span(1), own).text)):
                name = shown(statement.text[slice(*found.span(2))])
                self._notes.add(f"the setting {name} is left out; add it to `settings` under [postgresql]")

    def _attempt(self, text: bytes) -> bool:
        """Execute a statement, and return whether the server accepts it."""
        try:
            with self._connection.cursor() as cursor:
                cursor.execute(text)
        except psycopg2.Error:
            if self._connection.closed:
                raise
            return False
        return True

    def _note_locale(self, quoted: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute("SELECT datcollate FROM pg_catalog.pg_database WHERE datname = current_catalog")
            (own,) = cursor.fetchone()
        if quoted.strip("'").partition(".")[0].lower() != own.partition(".")[0].lower():
            self._notes.add(f"the database's locale {quoted} is left out: text is sorted as in {own}")

    def _is_left_out(self, statement: Piece) -> bool:
        code = statement.code
        if OF_INSTALLATION.match(code):
            self._note_owner(statement)
            for locale in _LOCALE.finditer(code):
                self._note_locale(shown(statement.text[slice(*locale.span(1))]))
            return True
        if _PUBLIC_SCHEMA.match(statement.text):
            return True
        # `--clean` begins with statements that remove objects. They would fail here, because there are none yet.
        is_cleaning = _CLEANS.match(code) or (self._ending.maker == "pg_dump" and _DUMMY_VIEW.match(code))
        return bool(is_cleaning) and not self._ending.has_content

    def _note_content(self, statement: Piece) -> None:
        """`pg_dumpall` also connects to empty databases, so only those count in which it creates something."""
        if _NO_CONTENT.match(statement.code):
            return
        self._ending.has_content = True
        if self._database is not None:
            self._filled.add(self._database)
        if len(self._filled) > 1:
            cause = "the dump contains several databases ({})".format(", ".join(map(shown, sorted(self._filled))))
            raise DumpError(cause, "Dump only the service's database, with `pg_dump NAME`.")

    def _execute(self, statement: Piece) -> None:
        where = f"line {statement.line_number}"
        if b"\0" in statement.text:  # The client library would send only the text before it.
            raise DumpError(where + " has a zero byte", "The file is damaged, or is no SQL dump. Create it again.")
        data = _CopyData(self._pieces) if COPY_FROM_STDIN.match(statement.code) else None
        if data is None and _COPY.match(statement.code):
            cause = where + " has a COPY with a file or a program, which an import does not run"
            raise DumpError(cause, "Import the whole output of pg_dump, in which the rows follow COPY ... FROM stdin.")
        try:
            with self._connection.cursor() as cursor:
                if data is None:
                    self._send(cursor, statement.text)
                else:
                    with _full_search_path(cursor):
                        cursor.copy_expert(statement.text, data, _COPY_BYTES)
        except psycopg2.Error as error:
            if data is not None:
                data.drain()  # A row that was cut is better reported as a truncated dump.
            # Keep only the first line: the others quote rows, which may contain users' secrets.
            cause = "{}: PostgreSQL error: {}".format(where, str(error).split("\n")[0])
            raise DumpError(cause, _REMEDIES.get(error.pgcode, _ANY_REMEDY)) from error
        self._judge_notices(where)
        self._follow_settings()

    def _send(self, cursor: Any, text: bytes) -> None:
        """Execute a statement. Its own names are resolved with the dump's search path, whenever that works."""
        try:
            cursor.execute(text)
        except psycopg2.Error as error:
            is_in_function = error.pgcode in _UNKNOWN_NAME and error.diag.context
            if not is_in_function or self._connection.get_transaction_status() != TRANSACTION_STATUS_IDLE:
                raise
            with _full_search_path(cursor):
                cursor.execute(text)

    def _judge_notices(self, where: str) -> None:
        while self._connection.notices:
            level, _, message = self._connection.notices.popleft().split("\n")[0].partition(":")
            if "will be truncated" in message:
                raise DumpError(f"{where} would not be stored unchanged: {message}", "Shorten the name.")
            if level == "WARNING":
                self._notes.add("PostgreSQL warns: " + message)

    def _follow_settings(self) -> None:
        setting = self._connection.get_parameter_status
        self._splitter.has_standard_strings = setting("standard_conforming_strings") == "on"
        encoding = setting("client_encoding")
        if encoding in _UNSAFE_ENCODINGS:
            raise DumpError(f"the dump uses the encoding {encoding}, which an import does not read", _UTF8)


@contextmanager
def _full_search_path(cursor: Any) -> Iterator[None]:
    """Suspend the empty search path of `pg_dump`, with which a function in a constraint or index may not work."""
    cursor.execute(_FILL_SEARCH_PATH)
    was_empty = cursor.fetchone() is not None
    yield
    if was_empty:
        cursor.execute("SELECT pg_catalog.set_config('search_path', '', false)")


class _CopyData:
    """The data of one COPY, as the file that psycopg2 reads."""

    def __init__(self, pieces: Iterator[Piece]) -> None:
        self._pieces = pieces
        self._has_ended = False
        self._error: DumpError | None = None

    def read(self, size: int) -> bytes:
        """Return whole lines of about `size` bytes in all, or nothing at the end."""
        data = bytearray()
        try:
            while len(data) < size and not self._has_ended:
                line = next(self._pieces).text
                self._has_ended = line in END_OF_DATA
                data += b"" if self._has_ended else line
        except DumpError as error:
            self._error = error  # psycopg2 replaces it with an error of its own.
            raise
        return bytes(data)

    def drain(self) -> None:
        """Skip the remaining data, and raise the `DumpError` that reading it meets or has met."""
        if self._error is not None:
            raise self._error
        while self.read(_COPY_BYTES):
            pass
