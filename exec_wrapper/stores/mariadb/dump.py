"""Loads a dump of MariaDB or MySQL.

Dumps turn the strict SQL mode off, so the server truncates a value that does not fit, and only warns. The warnings
of every statement are therefore read, and one that means changed data ends the import.
"""

import re
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pymysql
from pymysql.constants import CLIENT, SERVER_STATUS

from exec_wrapper.stores.dumps.ending import MARIADB, Ending
from exec_wrapper.stores.dumps.errors import DumpError, Notes, shown
from exec_wrapper.stores.dumps.scanner import Kind, Piece, code_pattern
from exec_wrapper.stores.dumps.sources import Script, opened
from exec_wrapper.stores.mariadb.dump_script import NAME, Splitter, without_origin

WARNINGS_MAX = 65535
"""The most warnings of one statement that the server keeps."""


_REPLICATION = code_pattern(
    rb"SET (@@GLOBAL\.|GLOBAL )(GTID_PURGED|GTID_SLAVE_POS)\b[^,;]*|SET (@@SESSION\.|SESSION )?SQL_LOG_BIN\b[^,;]*"
    rb"|(CHANGE (MASTER|REPLICATION)|(START|STOP) (ALL )?(SLAVES?|REPLICAS?)|FLUSH)\b[^;]*"
)
_ACCOUNTS = code_pattern(rb"(GRANT|REVOKE|(CREATE( OR REPLACE)?|ALTER|DROP) (USER|ROLE)|SET DEFAULT ROLE)\b[^;]*")
_USE = code_pattern(rb"\s*USE\b\s*(%s)\s*" % NAME)
_DROP_DATABASE = code_pattern(rb"DROP (DATABASE|SCHEMA)\b[^;]*")
_CREATE_DATABASE = code_pattern(rb"\s*CREATE (?:OR REPLACE )?(?:DATABASE|SCHEMA) (?:IF NOT EXISTS )?(%s)([^;]*)" % NAME)
_DATABASE_OPTION = code_pattern(rb"(CHARACTER SET|CHARSET|COLLATE)\b\s*=?\s*%s" % NAME)
_READS_FILE = code_pattern(rb"LOAD (DATA|XML)\b")
_WRITES_ROWS = code_pattern(rb"(INSERT|REPLACE|UPDATE)\b")
_CONTENT = code_pattern(rb"(CREATE|INSERT|REPLACE)\b")
_TABLE = code_pattern(rb"\s*(CREATE (OR REPLACE )?|ALTER )TABLE\b")
_TARGET = code_pattern(rb"\s*(?:INSERT|REPLACE)(?: (?:IGNORE|DELAYED|LOW_PRIORITY))* INTO (%s)" % NAME)
_BEGIN = code_pattern(rb"START TRANSACTION\b[^;]*|BEGIN( WORK)?")
_COMMIT = code_pattern(rb"COMMIT( WORK)?")
_SAVED_SETTING = rb"@OLD_(CHARACTER_SET_CLIENT|SQL_MODE|FOREIGN_KEY_CHECKS)\b"
_SAVES = code_pattern(_SAVED_SETTING + rb"\s*=")
_RESTORES = code_pattern(rb"=\s*(IFNULL\()?" + _SAVED_SETTING)
_COLLATION = code_pattern(rb"\b(?:COLLATE\b\s*=?|collation_(?:connection|database)\s*=)\s*(%s)" % NAME)
_COLLATIONS = {
    b"utf8mb4_0900_ai_ci": b"utf8mb4_uca1400_nopad_ai_ci",
    b"utf8mb4_0900_as_ci": b"utf8mb4_uca1400_nopad_as_ci",
    b"utf8mb4_0900_as_cs": b"utf8mb4_uca1400_nopad_as_cs",
    b"utf8mb4_0900_bin": b"utf8mb4_nopad_bin",
}
"""MariaDB's counterparts of the collations of MySQL 8: the same rules, from a later version of Unicode."""
_STORAGE_OPTION = code_pattern(
    rb"(?<=[\s)])(ROW_FORMAT\s*=\s*COMPRESSED|(KEY_BLOCK_SIZE|COMPRESSION|ENCRYPTION|(DATA|INDEX) DIRECTORY)\s*=\s*%s"
    rb"|`_+`\s*=\s*%s|(PAGE_COMPRESS\w+|ENCRYPTED|ENCRYPTION_KEY_ID)\s*=\s*%s)" % (NAME, NAME, NAME)
)
_QUERY = code_pattern(rb"\bSELECT\b|\Z")
_MYSQL_CLAUSE = re.compile(rb"/\*!([89]\d{4}) ([^*]*?) ?\*/")
_UNSAFE_CHARSETS = (b"big5", b"cp932", b"gbk", b"sjis")
"""In these, the second byte of a character can be a backslash or a backtick."""

_TRUNCATED = 1265
_CHANGES_DATA = {1246, 1264, _TRUNCATED, 1292, 1300, 1366, 1406, 1628, 1629, 1688, 1977}
"""Warnings that a value, a name or a comment was not stored as it was given."""
_HARMLESS_FOR_ROWS = {1287, 1300, 1592, 1616, 1906}
"""Deprecated syntax; bytes that are no text (a text column also warns with 1366); unsafe for statement logs; DELAYED
is ignored; a generated column is computed instead of stored."""

_UTF8 = "Dump again with --default-character-set=utf8mb4 --hex-blob --result-file=FILE, and do not edit the file."
_DIFFERENT = "MariaDB compares some text differently than the source. Change one of the rows there, and dump again."
_DOES_NOT_FIT = "Correct the value or the column's type in the source database, and dump again."
_OTHER_DATABASE = (
    "A dump runs with the rights of the service, in its database. If the statement names the source database, give"
    " that name to `database` under [mariadb]. Events cannot be imported: use --skip-events and [[periodic]] jobs."
)
_TOO_LARGE = "A statement may be too large. Dump with --skip-extended-insert, or raise max_allowed_packet in [mariadb]."
_REMEDIES = {
    1044: _OTHER_DATABASE,
    1142: _OTHER_DATABASE,
    1227: "Remove this statement, which needs an administrator's rights. Server options belong under [mariadb].",
    1146: "A dump replaces the whole database, so it must create its tables. Dump without --no-create-info.",
    1050: "The dump creates a table twice. Dump one database, in one run of the program.",
    1062: _DIFFERENT,
    1264: _DOES_NOT_FIT,
    1265: _DOES_NOT_FIT,
    1406: _DOES_NOT_FIT,
    1273: "Replace the collation with one that MariaDB has, such as utf8mb4_unicode_520_ci, and import again.",
    1286: "Change the table to ENGINE=InnoDB, and import again.",
    1298: "Dump with --tz-utc, or give the time zone as an offset such as '+01:00'.",
    1300: _UTF8,
    1366: _UTF8,
    1977: _UTF8,
    1153: _TOO_LARGE,
    2006: _TOO_LARGE,
    2013: _TOO_LARGE,
    1064: "If the source is MySQL, rewrite this statement for MariaDB, which lacks functional indexes and the"
    " operator `->`, for example. Otherwise check that the file is an SQL dump, and was not edited.",
}
_ANY_REMEDY = "Change this statement, or its object in the source database, so that MariaDB accepts it."


class _Warning(NamedTuple):
    level: bytes
    number: int
    message: str


def load_dump(path: Path, socket: str, database: str, user: str, password: str = "") -> None:
    """Execute the dump at `path` as `user` in `database`, which must be empty.

    Raises:
        DumpError: the dump is refused. The database then holds a part of it.
        pymysql.MySQLError: the server cannot be reached.
    """
    notes = Notes()
    options = {"charset": "utf8mb4", "use_unicode": False, "conv": {}, "client_flag": CLIENT.MULTI_STATEMENTS}
    connection = pymysql.connect(
        unix_socket=socket, user=user, password=password.encode(), database=database, autocommit=True, **options
    )
    with closing(connection), opened(path, None, notes) as script:
        _Loader(connection, script, notes).run()


class _Loader:
    """Executes one script."""

    def __init__(self, connection: Any, script: Script, notes: Notes) -> None:
        self._connection = connection
        self._notes = notes
        major, minor, patch = map(int, re.findall(rb"\d+", self._query(b"SELECT @@version")[0][0])[:3])
        self._splitter = Splitter(script, major * 10000 + minor * 100 + patch)
        self._ending = Ending(MARIADB, notes)
        self._databases: set[bytes] = set()
        self._has_replaced_collation = False
        self._follow_settings()
        self._server_mode = self._splitter.sql_mode

    def run(self) -> None:
        for piece in self._splitter:
            if piece.kind is Kind.COMMENT:
                self._ending.see_comment(piece.text)
            elif piece.kind is Kind.STATEMENT and (statement := self._adapted(piece)):
                try:
                    self._execute(statement)
                except pymysql.MySQLError as error:
                    number, message = error.args[0], error.args[-1]
                    cause = f"line {statement.line_number}: MariaDB error {number}: {message}"
                    raise DumpError(cause, _REMEDIES.get(number, _ANY_REMEDY)) from error
        if self._connection.server_status & SERVER_STATUS.SERVER_STATUS_IN_TRANS:
            self._ending.open("transaction", "its last changes are not committed")
        self._ending.require_complete()

    def _adapted(self, statement: Piece) -> Piece | None:
        """Return the statement as this server needs it; None if it concerns only the source installation."""
        code = statement.code.strip()
        if _WRITES_ROWS.match(code):
            return statement
        if not code or _REPLICATION.fullmatch(code):
            return None
        if _ACCOUNTS.fullmatch(code):
            self._notes.add("accounts and grants are left out")
            return None
        if _READS_FILE.match(code):
            cause = f"line {statement.line_number} reads a file with LOAD DATA, which an import does not run"
            raise DumpError(cause, "Dump the rows as INSERT statements, without --tab or --dir.")
        if _DROP_DATABASE.fullmatch(code):
            if not self._ending.has_content:
                return None
            raise _several_databases(f"line {statement.line_number} drops a database after others were filled")
        if found := _USE.fullmatch(statement.code):
            self._note_database(statement.text[slice(*found.span(1))])
            return None
        if found := _CREATE_DATABASE.fullmatch(statement.code):
            self._note_database(statement.text[slice(*found.span(1))])
            # The name is the source's, but tables and routines inherit the default collation.
            options = list(_DATABASE_OPTION.finditer(statement.code, found.start(2)))
            if not options:
                return None
            statement = statement.replaced(options[-1].end(), len(statement.text), b"")
            statement = statement._replace(text=_without_markers(statement))
            statement = statement.replaced(0, options[0].start(), b"ALTER DATABASE ")
        elif _TABLE.match(code):
            statement = self._with_plain_storage(self._with_mysql_clauses(statement))
        return self._with_known_collations(without_origin(statement))

    def _note_database(self, name: bytes) -> None:
        self._databases.add(name.strip(b'`"'))
        if len(self._databases) > 1 or b"mysql" in self._databases:
            raise _several_databases(", ".join(map(shown, sorted(self._databases))))

    def _with_known_collations(self, statement: Piece) -> Piece:
        for found in reversed(list(_COLLATION.finditer(statement.code))):
            name = statement.text[slice(*found.span(1))].strip(b"`'\"").lower()
            if name in _COLLATIONS:
                self._notes.add(f"MySQL's collation {shown(name)} is replaced by {shown(_COLLATIONS[name])}")
                self._has_replaced_collation = True
                statement = statement.replaced(*found.span(1), _COLLATIONS[name])
        return statement

    def _with_plain_storage(self, statement: Piece) -> Piece:
        """Remove the table options for compression, encryption and location. They need a file for each table."""
        code = statement.code
        query = _QUERY.search(code)
        assert query is not None
        for found in reversed(list(_STORAGE_OPTION.finditer(code, 0, query.start()))):
            before = code[: found.start()]
            if b"(" in before and before.count(b"(") == before.count(b")") and before.split()[0].upper() == b"CREATE":
                self._notes.add(f"the storage option {shown(statement.text[slice(*found.span())])} is left out")
                statement = statement.replaced(*found.span(), b"")
        return statement

    def _with_mysql_clauses(self, statement: Piece) -> Piece:
        """MariaDB skips the clauses that are marked for MySQL 8. Keep a column invisible, and name the others."""
        for found in reversed(list(_MYSQL_CLAUSE.finditer(statement.text))):
            if statement.code[slice(*found.span())].strip():
                continue  # It is part of a string.
            if found.groups() == (b"80023", b"INVISIBLE"):
                statement = statement.replaced(*found.span(), b"INVISIBLE")
            else:
                self._notes.add(f"MySQL's clause {shown(found[2])} is left out")
        return statement

    def _execute(self, statement: Piece) -> None:
        code = statement.code.strip()
        result = self._send(self._missing_settings(code) + statement.text, statement.line_number)
        if result.warning_count:
            self._judge_warnings(statement)
        if self._has_replaced_collation and code[:7].upper() == b"REPLACE" and _has_replaced_rows(result):
            raise DumpError(f"line {statement.line_number} replaces a row that the dump has inserted", _DIFFERENT)
        self._ending.has_content |= bool(_CONTENT.match(code))
        if code[:3].upper() == b"SET" or b";" in code:
            self._follow_settings()
        if not _WRITES_ROWS.match(code):
            self._follow_structure(code, statement.line_number)

    def _missing_settings(self, code: bytes) -> bytes:
        """Return a prefix with the settings that a dump's header makes, for a dump without one (`--compact`).

        Without them, a row with the id 0 would get another, and a table could not refer to a later one. They are not
        made for the session, because a routine keeps the mode in which it is created.
        """
        if self._splitter.sql_mode != self._server_mode:
            return b""
        if _TARGET.match(code):
            return b"SET STATEMENT sql_mode = 'NO_AUTO_VALUE_ON_ZERO', foreign_key_checks = 0 FOR "
        return b"SET STATEMENT foreign_key_checks = 0 FOR " if _TABLE.match(code) else b""

    def _send(self, text: bytes, line_number: int) -> Any:
        """Execute the text between two delimiters, which may be several statements. Return the last one's result."""
        with self._connection.cursor() as cursor:
            cursor.execute(text)
            result = cursor._result  # PyMySQL 1.0 has no public attribute for the warning count.
            while cursor.nextset():
                if result.warning_count and result.affected_rows:
                    cause = f"line {line_number} changes rows with a warning, which the next statement hides"
                    raise DumpError(cause, "End each statement with the current DELIMITER, and import again.")
                result = cursor._result
        return result

    def _follow_settings(self) -> None:
        """Turn the loader's checks on again after a SET, and read the settings that affect parsing."""
        # Without unique checks, rows that are equal only in a replaced collation could corrupt an index.
        self._query(b"SET unique_checks = 1, max_error_count = %d" % WARNINGS_MAX)
        settings = b"SELECT CAST(@@sql_mode AS BINARY), CAST(@@character_set_client AS BINARY) LIMIT 1"
        self._splitter.sql_mode, charset = self._query(settings)[0]
        if charset in _UNSAFE_CHARSETS:
            raise DumpError(f"the dump uses the character set {shown(charset)}, which an import does not read", _UTF8)

    def _follow_structure(self, code: bytes, line_number: int) -> None:
        """Tell `Ending` what a statement opens or closes: a transaction, table locks, or saved settings."""
        ending, word = self._ending, code.split(None, 1)[0].upper()
        if _BEGIN.fullmatch(code):
            # The server's own state does not show this, because CREATE TABLE commits.
            ending.open("transaction", f"the transaction that begins in line {line_number} has no COMMIT")
        elif _COMMIT.fullmatch(code):
            # phpMyAdmin writes one transaction, around everything.
            ending.close("transaction", is_end=ending.maker == "phpMyAdmin")
            if ending.maker == "phpMyAdmin":
                ending.close("settings")
        elif word == b"LOCK":
            ending.open("lock", f"the tables that line {line_number} locks are never unlocked")
        elif word == b"UNLOCK":
            ending.close("lock")
        elif word == b"SET" and _SAVES.search(code) and ending.maker != "mysqldump":
            ending.open("settings", f"the settings that line {line_number} saves are never restored")
        elif word == b"SET" and _RESTORES.search(code):
            ending.close("settings", is_end=True)

    def _judge_warnings(self, statement: Piece) -> None:
        rows = self._query(b"SHOW WARNINGS")
        warnings = [_Warning(level, int(number), text.decode(errors="replace")) for level, number, text in rows]
        if len(warnings) >= WARNINGS_MAX:
            cause = f"line {statement.line_number} has too many warnings to tell whether it is stored unchanged"
            raise DumpError(cause, "Dump with --skip-extended-insert, so that each statement has one row.")
        writes_rows = bool(_WRITES_ROWS.match(statement.code.lstrip()))
        for warning in self._without_empty_enums(statement, warnings):
            if warning.number not in _HARMLESS_FOR_ROWS if writes_rows else warning.number in _CHANGES_DATA:
                cause = f"line {statement.line_number} would not be stored unchanged: {warning.message}"
                raise DumpError(cause, _REMEDIES.get(warning.number, _DOES_NOT_FIT))
            if warning.level != b"Note" and not writes_rows:
                self._notes.add("MariaDB warns: " + warning.message)

    def _without_empty_enums(self, statement: Piece, warnings: list[_Warning]) -> list[_Warning]:
        """Drop the warnings that the statement's empty strings cause in ENUM columns.

        Such a column can hold an empty value that its type does not list. Inserting it again warns, but loses nothing.
        """
        target = _TARGET.match(statement.code)
        if target is None or all(warning.number != _TRUNCATED for warning in warnings):
            return warnings
        columns = self._query(b"SHOW COLUMNS FROM " + statement.text[slice(*target.span(1))])
        names = [
            "column '{}' at".format(name.decode(errors="replace")) for name, kind, *_ in columns if kind[:5] == b"enum("
        ]

        def is_about_enum(warning: _Warning) -> bool:
            return warning.number == _TRUNCATED and any(name in warning.message for name in names)

        others = [warning for warning in warnings if not is_about_enum(warning)]
        return others if len(warnings) - len(others) <= statement.code.count(b"''") else warnings

    def _query(self, statement: bytes) -> list[Any]:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())


def _without_markers(statement: Piece) -> bytes:
    """Return a statement's text with spaces for its comments and for the markers of its conditional comments."""
    return bytes(code if code == ord(" ") else byte for byte, code in zip(statement.text, statement.code, strict=False))


def _has_replaced_rows(result: Any) -> bool:
    duplicates = re.search(rb"Duplicates: (\d+)", result.message or b"")
    return int(duplicates[1]) > 0 if duplicates else bool(result.affected_rows > 1)


def _several_databases(evidence: str) -> DumpError:
    remedy = "Dump only the service's database, with `mariadb-dump --routines NAME`."
    return DumpError(f"the dump contains several databases ({evidence})", remedy)
