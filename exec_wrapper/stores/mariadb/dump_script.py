"""Splits a script for MariaDB into statements, and removes the names of another installation from them.

Source: "Comment Syntax", "String Literals" and "mariadb Command-Line Client" in MariaDB's documentation.
"""

import re
from collections.abc import Iterator
from re import Match

from exec_wrapper.stores.dumps.ending import refuse_program_message
from exec_wrapper.stores.dumps.errors import client_command
from exec_wrapper.stores.dumps.scanner import Kind, Piece, Scanner, quoted_content

NAME = rb"(?:`_*`|'_*'|\"_*\"|[\w$\x80-\xff]+)"
"""Matches a name in the code of a statement."""
_MYSQL_ONLY_VERSIONS = range(50700, 100000)
"""MariaDB ignores a conditional comment for these versions, unless it is marked with `M`."""
_COMMENT = re.compile(rb"(?s)(?:#|--).*")
_DELIMITER = re.compile(rb"(?is)delimiter[ \t]+(?:(['\"`])([^\s\\]+)\1|([^\s\\]+)).*")
_COMMAND = re.compile(rb"(?i)(source|system|tee|pager|edit|connect|charset|prompt|exit|quit)\b")
_PASSWORD_WARNING = re.compile(rb"(\w+: \[Warning\]|Warning:) Using a password on the command line .*")
_BLOCK_COMMENT = re.compile(rb"/\*(?:(M)?(!)(\d{5,6})?)?")
_COMMENT_END = re.compile(rb"\*/")
_CONTENT = {
    (quote, escapes): re.compile(quoted_content(quote, escapes))
    for quote in (b"'", b'"', b"`")
    for escapes in (False, True)
}
_HOST = rb"(?:%s|[\w.%%-]+)" % NAME
_DEFINER = re.compile(
    rb"(?i)\s*(?:CREATE|ALTER)\s+(?:OR\s+REPLACE\s+)?(?:ALGORITHM\s*=\s*\w+\s+)?(DEFINER\s*=\s*%s(?:\s*@\s*%s)?)(?=\s)"
    % (NAME, _HOST)
)
_ALTER_DATABASE = re.compile(
    rb"(?i)\s*ALTER\s+(?:DATABASE|SCHEMA)(\s+(?!(?:DEFAULT|CHARACTER|CHARSET|COLLATE|COMMENT)\b)%s)" % NAME
)
_OF_SOURCE = re.compile(
    rb"(?i)\s*(USE|(CREATE|DROP)\s+DATABASE|SET\s+@@(GLOBAL.GTID_PURGED|SESSION.SQL_LOG_BIN))\b[^;]*"
)
_SQL_MODE = re.compile(rb"(?i)\s*SET\b.*[\s,]sql_mode\s*=")


class Splitter:
    """Yields the pieces of a script. A statement does not include its delimiter.

    Attributes:
        sql_mode: the mode in which the next statement is read. It decides what a backslash means.
    """

    def __init__(self, lines: Iterator[bytes], server_version: int) -> None:
        """`server_version`, such as 101119, decides which conditional comments are code."""
        self._scanner = Scanner(lines)
        self._server_version = server_version
        self._set_delimiter(b";")
        self.sql_mode = b""

    def __iter__(self) -> Iterator[Piece]:
        scanner = self._scanner
        while scanner.has_more():
            if match := scanner.peek(self._filler):
                yield scanner.piece(Kind.FILLER, match)
            elif match := scanner.peek(_COMMENT):
                yield scanner.piece(Kind.COMMENT, match)
            elif match := scanner.peek(_DELIMITER):
                self._set_delimiter(match[2] or match[3])
                yield scanner.piece(Kind.COMMAND, match)
            elif (match := scanner.peek(_BLOCK_COMMENT)) and not self._is_code(match):
                self._take_comment(match)
                yield scanner.finish(Kind.FILLER)
            else:
                yield self._statement()

    def _set_delimiter(self, delimiter: bytes) -> None:
        self._delimiter = delimiter
        self._filler = re.compile(rb"\s+|" + re.escape(delimiter))
        self._token = re.compile(rb"%s|['\"`#]|--(?=\s|\Z)|/\*|\*/|\\[^N]" % re.escape(delimiter))

    def _statement(self) -> Piece:
        scanner = self._scanner
        if warning := scanner.peek(_PASSWORD_WARNING):
            return scanner.piece(Kind.FILLER, warning)
        if command := scanner.peek(_COMMAND):
            raise client_command(scanner.line_number, command[1])
        refuse_program_message(scanner)
        is_conditional = False
        while True:
            match = scanner.take_until(self._token, "the statement")
            token = match[0]
            if token in (b"'", b'"', b"`"):
                scanner.take_quoted(match, _CONTENT[token, self._has_escapes(token)])
            elif token == self._delimiter and not is_conditional:
                return scanner.finish(Kind.STATEMENT)
            elif token == b"/*":
                is_conditional |= self._take_opening()
            elif token == b"*/" and is_conditional:
                scanner.take(match, b" ")
                is_conditional = False
            elif token in (b"#", b"--"):
                scanner.take_rest(b" ")
            elif token.startswith(b"\\"):
                raise client_command(scanner.line_number, token)
            else:
                scanner.take_byte()  # In `2*/* note */3`, the slash begins a comment.

    def _has_escapes(self, quote: bytes) -> bool:
        is_name = quote == b"`" or (quote == b'"' and b"ANSI_QUOTES" in self.sql_mode)
        return not is_name and b"NO_BACKSLASH_ESCAPES" not in self.sql_mode

    def _take_opening(self) -> bool:
        """Take a whole comment, or only its opening if the server executes it. Return True in the second case."""
        match = self._scanner.peek(_BLOCK_COMMENT)
        assert match is not None
        if self._is_code(match):
            self._scanner.take(match, b" ")
            return True
        self._take_comment(match)
        return False

    def _is_code(self, opening: Match[bytes]) -> bool:
        version = int(opening[3] or 0)
        is_known = bool(opening[1]) or version not in _MYSQL_ONLY_VERSIONS
        return bool(opening[2]) and is_known and version <= self._server_version

    def _take_comment(self, opening: Match[bytes]) -> None:
        self._scanner.take(opening, b" ")
        self._scanner.take(self._scanner.take_until(_COMMENT_END, "a comment or statement", b" "), b" ")


def without_origin(statement: Piece) -> Piece:
    """Remove the definer of a view, routine or trigger, and the name in ALTER DATABASE."""
    found = _DEFINER.match(statement.code) or _ALTER_DATABASE.match(statement.code)
    return statement.replaced(*found.span(1), b"") if found else statement


def portable(lines: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the output of `mariadb-dump` for one database, without the names of that database and its accounts."""
    splitter = Splitter(lines, server_version=999998)
    pieces = iter(splitter)
    for piece in pieces:
        if piece.kind is Kind.STATEMENT and _OF_SOURCE.fullmatch(piece.code):
            next(pieces)  # its delimiter
            continue
        if piece.kind is Kind.STATEMENT and _SQL_MODE.match(piece.code):
            splitter.sql_mode = piece.text  # The program names every mode that it sets, or restores a plain one.
        yield (without_origin(piece) if piece.kind is Kind.STATEMENT else piece).text
