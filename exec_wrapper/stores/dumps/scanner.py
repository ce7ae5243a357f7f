"""What the tokenizers of both SQL dialects share: a cursor over lines, and the pieces into which they cut a script."""

import enum
import re
from collections.abc import Iterator
from re import Match, Pattern
from typing import NamedTuple

from exec_wrapper.stores.dumps.errors import truncated

QUOTED = b"_"
"""Stands for each byte between quotes in the code of a statement."""


class Kind(enum.Enum):
    """The kinds of pieces."""

    FILLER = enum.auto()
    """White space, a delimiter or a block comment between statements."""
    COMMENT = enum.auto()
    """A line comment between statements."""
    COMMAND = enum.auto()
    """A line that is meant for the client program."""
    STATEMENT = enum.auto()
    DATA = enum.auto()
    """A line of the data that follows PostgreSQL's COPY, or the line that ends it."""


class Piece(NamedTuple):
    """A piece of a script. The texts of all pieces, joined, are the script."""

    kind: Kind
    text: bytes
    code: bytes
    """For a statement, `text` with comments as spaces and quoted bytes as `QUOTED`. It has the same length, so a
    position that a pattern finds here is valid in `text`, and is never inside a value."""
    line_number: int

    def replaced(self, start: int, end: int, text: bytes) -> "Piece":
        """Return the statement with other code between these positions."""
        return self._replace(
            text=self.text[:start] + text + self.text[end:], code=self.code[:start] + text + self.code[end:]
        )


class Scanner:
    """Collects the next piece of a script. It holds one line and one piece, however long the script is."""

    def __init__(self, lines: Iterator[bytes]) -> None:
        self._lines = lines
        self._line, self._position = b"", 0
        self._text = bytearray()
        self.code = bytearray()
        """The code of the piece so far."""
        self.line_number = 0
        """The number of the current line, from 1."""
        self._first_line_number = 0

    def has_more(self) -> bool:
        """Return whether any input is left. This reads the next line if the current one is used up."""
        if self._position == len(self._line):
            self._line, self._position = next(self._lines, b""), 0
            self.line_number += bool(self._line)
        if not self._text:
            self._first_line_number = self.line_number
        return bool(self._line)

    def peek(self, pattern: Pattern[bytes]) -> Match[bytes] | None:
        """Match `pattern` at the cursor."""
        return pattern.match(self._line, self._position)

    def take(self, match: Match[bytes], mask: bytes = b"") -> None:
        """Add everything up to the end of `match` to the piece. With `mask`, that byte stands for it in the code."""
        self._advance(match.end(), mask)

    def take_byte(self) -> None:
        """Add one byte of code to the piece."""
        self._advance(self._position + 1, b"")

    def take_rest(self, mask: bytes = b"") -> None:
        """Add the rest of the line to the piece; see `take`."""
        self._advance(len(self._line), mask)

    def take_until(self, pattern: Pattern[bytes], what: str, mask: bytes = b"") -> Match[bytes]:
        """Add everything before the next match of `pattern` to the piece, across lines, and return the match.

        Raises:
            DumpError: the script ends first. `what` names the construct that is left open.
        """
        while True:
            match = pattern.search(self._line, self._position)
            self._advance(match.start() if match else len(self._line), mask)
            if match:
                return match
            if not self.has_more():
                raise truncated(f"it ends inside {what} that begins in line {self._first_line_number}")

    def take_quoted(self, opening: Match[bytes], content: Pattern[bytes]) -> None:
        """Add a string or a quoted name. `content` matches a bounded run of what may stand between its quotes."""
        self.take(opening)
        while self.has_more():
            run = self.peek(content)
            if run is None:
                self.take_byte()
                return
            self.take(run, QUOTED)
        raise truncated(f"it ends inside a string of the statement that begins in line {self._first_line_number}")

    def finish(self, kind: Kind) -> Piece:
        """Return the collected piece, and begin the next one."""
        piece = Piece(kind, bytes(self._text), bytes(self.code), self._first_line_number)
        self._text, self.code = bytearray(), bytearray()
        self._first_line_number = self.line_number
        return piece

    def piece(self, kind: Kind, match: Match[bytes]) -> Piece:
        """Add `match` to the piece, and return that."""
        self.take(match)
        return self.finish(kind)

    def _advance(self, end: int, mask: bytes) -> None:
        text = self._line[self._position : end]
        self._text += text
        self.code += mask * len(text) if mask else text
        self._position = end


def code_pattern(text: bytes) -> Pattern[bytes]:
    """Compile a pattern for the code of a statement. A space stands for any white space, and case is ignored."""
    return re.compile(text.replace(b" ", rb"\s+"), re.IGNORECASE | re.DOTALL)


def quoted_content(quote: bytes, has_backslash_escapes: bool) -> bytes:
    """Return the pattern for `Scanner.take_quoted`. Its repetition is bounded, which bounds the matcher's memory."""
    parts = [rb"[^%s\\]+" % quote, quote * 2, rb"\\(?s:.)?" if has_backslash_escapes else rb"\\"]
    return b"(?:%s){1,1000}" % b"|".join(parts)
