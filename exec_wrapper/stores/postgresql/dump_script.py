"""Splits a script for PostgreSQL into statements, commands of `psql`, and the data of COPY.

Source: "Lexical Structure", "COPY" and "psql" in PostgreSQL's documentation.
"""

import re
from collections.abc import Iterator
from re import Match

from exec_wrapper.stores.dumps.ending import refuse_program_message
from exec_wrapper.stores.dumps.errors import DumpError, client_command, truncated
from exec_wrapper.stores.dumps.scanner import QUOTED, Kind, Piece, Scanner, code_pattern, quoted_content

NAME = rb'(?:"_*"|[\w$\x80-\xff]+)'
OF_INSTALLATION = code_pattern(
    rb"(GRANT|REVOKE|ALTER DEFAULT PRIVILEGES|(RE)?SET (SESSION AUTHORIZATION|ROLE)|COMMENT ON EXTENSION"
    rb"|(CREATE|ALTER|DROP|COMMENT ON) (DATABASE|TABLESPACE|ROLE|USER(?! MAPPING))"
    rb"|SET (transaction_timeout|default_tablespace)|UPDATE pg_catalog\.pg_database"
    rb"|SELECT \* FROM pg_catalog\.pg_restore_(relation|attribute|extended)_stats)\b"
    rb"|ALTER (?!.*\bRENAME (COLUMN |CONSTRAINT |ATTRIBUTE )?OWNER TO\b).*[^,\s] OWNER TO %s\s*;\Z" % NAME
)
"""Statements about accounts, the database as a whole, and the planner's statistics, and a setting of version 17."""
COPY_FROM_STDIN = re.compile(rb"(?is)COPY\b.*\bFROM\s+STDIN\b")
END_OF_DATA = (b"\\.\n", b"\\.\r\n", b"\\.")
_FILLER = re.compile(rb"[\s;]+")
_COMMENT = re.compile(rb"(?s)--.*")
_COMMAND = re.compile(rb"(?s)\\.*")
_REST_OF_COPY_LINE = re.compile(rb"(?s)\s*(--.*)?\Z")
_COMMENT_START = re.compile(rb"/\*")
_COMMENT_MARK = re.compile(rb"/\*|\*/")
_NOT_IN_NAME = rb"(?<![\w$\x80-\xff])"
_TOKEN = re.compile(
    rb"[;'\"]|--|/\*|\\\S*|%s(?:[Ee]'|\$(?:[A-Za-z_\x80-\xff][\w\x80-\xff]*)?\$)" % _NOT_IN_NAME,
)
_STRING, _ESCAPE_STRING, _NAME = (
    re.compile(quoted_content(quote, escapes)) for quote, escapes in ((b"'", False), (b"'", True), (b'"', False))
)
_ROUTINE_BODY = re.compile(rb"(?is)CREATE\s+(OR\s+REPLACE\s+)?(FUNCTION|PROCEDURE)\b.*?\bBEGIN\s+ATOMIC\b")
_BLOCK_WORD = re.compile(rb"(?i)(?<![\w$.\x80-\xff])(?:(CASE)|END)(?![\w$\x80-\xff])")
_CONFORMING = re.compile(rb"(?i)SET\s+standard_conforming_strings\s*(?:=|TO)\s*'?(\w+)")


class Splitter:
    """Yields the pieces of a script. A statement includes its semicolon.

    Attributes:
        has_standard_strings: the value of `standard_conforming_strings` with which the next statement is read.
    """

    def __init__(self, lines: Iterator[bytes]) -> None:
        self._scanner = Scanner(lines)
        self.has_standard_strings = True

    def __iter__(self) -> Iterator[Piece]:
        scanner = self._scanner
        while scanner.has_more():
            if match := scanner.peek(_FILLER):
                yield scanner.piece(Kind.FILLER, match)
            elif match := scanner.peek(_COMMENT):
                yield scanner.piece(Kind.COMMENT, match)
            elif match := scanner.peek(_COMMAND):
                yield scanner.piece(Kind.COMMAND, match)
            elif match := scanner.peek(_COMMENT_START):
                self._take_comment(match)
                yield scanner.finish(Kind.FILLER)
            else:
                yield from self._statement_and_data()

    def _statement_and_data(self) -> Iterator[Piece]:
        scanner = self._scanner
        refuse_program_message(scanner)
        self._take_statement()
        if not COPY_FROM_STDIN.match(scanner.code):
            yield scanner.finish(Kind.STATEMENT)
            return
        if not scanner.peek(_REST_OF_COPY_LINE):
            raise DumpError(f"line {scanner.line_number} continues after COPY", "Put COPY on a line of its own.")
        scanner.take_rest(b" ")
        statement = scanner.finish(Kind.STATEMENT)
        yield statement
        while scanner.has_more():
            scanner.take_rest()
            data = scanner.finish(Kind.DATA)
            yield data
            if data.text in END_OF_DATA:
                return
        raise truncated(f"it ends inside the data of the COPY in line {statement.line_number}")

    def _take_statement(self) -> None:
        scanner = self._scanner
        while True:
            match = scanner.take_until(_TOKEN, "the statement")
            token = match[0]
            if token == b";":
                scanner.take(match)
                if _is_whole(scanner.code):
                    return
            elif token == b'"':
                scanner.take_quoted(match, _NAME)
            elif token.endswith(b"'"):
                scanner.take_quoted(match, _STRING if token == b"'" and self.has_standard_strings else _ESCAPE_STRING)
            elif token == b"--":
                scanner.take_rest(b" ")
            elif token == b"/*":
                self._take_comment(match)
            elif token.startswith(b"\\"):
                raise client_command(scanner.line_number, token)
            else:
                scanner.take(match, b"$")
                scanner.take(scanner.take_until(re.compile(re.escape(token)), "the statement", QUOTED), b"$")

    def _take_comment(self, mark: Match[bytes]) -> None:
        depth = 0
        while True:
            self._scanner.take(mark, b" ")
            depth += 1 if mark[0] == b"/*" else -1
            if not depth:
                return
            mark = self._scanner.take_until(_COMMENT_MARK, "a comment or statement", b" ")


def portable(lines: Iterator[bytes]) -> Iterator[Piece]:
    """Yield the plain output of `pg_dump` without the commands of `psql` and the statements `OF_INSTALLATION`."""
    splitter = Splitter(lines)
    for piece in splitter:
        is_statement = piece.kind is Kind.STATEMENT
        if is_statement and (setting := _CONFORMING.match(piece.text)):
            splitter.has_standard_strings = setting[1].lower() == b"on"
        if piece.kind is not Kind.COMMAND and not (is_statement and OF_INSTALLATION.match(piece.code)):
            yield piece


def _is_whole(code: bytearray) -> bool:
    """Return whether the semicolon at the end of `code` ends the statement. Rules and routines contain others."""
    body = _ROUTINE_BODY.match(code)
    depth = 1 + sum(1 if word[1] else -1 for word in _BLOCK_WORD.finditer(code, body.end())) if body else 0
    return depth <= 0 and code.count(b"(") <= code.count(b")")
