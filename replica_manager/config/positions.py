"""Finds the line of every key in a TOML text, because `tomllib` returns values without line numbers.

The scanner requires a text that `tomllib` has accepted. It decodes only keys.
Source: TOML 1.0.0.
"""

import re
import tomllib
from bisect import bisect_right
from collections.abc import Iterator, Mapping

KeyPath = tuple[str | int, ...]
"""Keys and list indices from the top of the file: `("server", 1, "id")`."""

_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_BARE_VALUE = re.compile(r"[^,\]}\n#]*")
_BLANK = re.compile(r"[ \t]*")
_BLANK_LINES = re.compile(r"(?:[ \t\r\n]|#[^\n]*)*")
_SEPARATORS = re.compile(r"(?:[ \t\r\n,]|#[^\n]*)*")
_STRING = re.compile(
    r'"""(?:\\.|[^\\])*?"""(?:"{1,2}(?!"))?'
    r"|'''.*?'''(?:'{1,2}(?!'))?"
    r'|"(?:\\.|[^"\\\n])*"'
    r"|'[^'\n]*'",
    re.DOTALL,
)


def find_positions(text: str) -> Mapping[KeyPath, int]:
    """Return the 1-based line on which every key, table and list element of `text` begins.

    `tomllib.loads` must accept `text`.
    """
    return _Scanner(text.replace("\r\n", "\n")).scan()


def line_of(positions: Mapping[KeyPath, int], path: KeyPath) -> int:
    """Return the line of `path`. If the file lacks it, return that of the nearest enclosing table, or else 1."""
    while path and path not in positions:
        path = path[:-1]
    return positions.get(path, 1)


class _Scanner:
    """Scans one TOML text once."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._line_starts = [0, *(match.end() for match in re.finditer("\n", text))]
        self._positions: dict[KeyPath, int] = {}
        self._array_sizes: dict[KeyPath, int] = {}

    def scan(self) -> dict[KeyPath, int]:
        table: KeyPath = ()
        self._skip(_BLANK_LINES)
        while self._at < len(self._text):
            if self._text.startswith("[", self._at):
                table = self._header()
            else:
                self._key_value(table)
            self._skip(_BLANK_LINES)
        return self._positions

    def _note(self, path: KeyPath, at: int) -> None:
        self._positions.setdefault(path, bisect_right(self._line_starts, at))

    def _skip(self, pattern: re.Pattern[str]) -> str:
        match = pattern.match(self._text, self._at)
        assert match is not None, "in valid TOML, the pattern always matches here"
        self._at = match.end()
        return match.group()

    def _header(self) -> KeyPath:
        """Read `[a.b]` or `[[a.b]]` and return the table that the following keys belong to."""
        start = self._at
        is_array = self._text.startswith("[[", start)
        self._at += 2 if is_array else 1
        path = self._resolve(self._keys(), is_array)
        self._at += 2 if is_array else 1
        for length in range(1, len(path) + 1):
            self._note(path[:length], start)
        return path

    def _resolve(self, keys: list[str], is_array: bool) -> KeyPath:
        """Insert the index of the newest element after every key that names an array of tables."""
        path: KeyPath = ()
        for position, key in enumerate(keys):
            path = (*path, key)
            if is_array and position == len(keys) - 1:
                self._array_sizes[path] = self._array_sizes.get(path, 0) + 1
            if path in self._array_sizes:
                path = (*path, self._array_sizes[path] - 1)
        return path

    def _keys(self) -> list[str]:
        """Read a dotted key and the whitespace around it."""
        keys = []
        while True:
            self._skip(_BLANK)
            keys.append(self._key())
            self._skip(_BLANK)
            if not self._text.startswith(".", self._at):
                return keys
            self._at += 1

    def _key(self) -> str:
        if self._text[self._at] not in "\"'":
            return self._skip(_BARE_KEY)
        quoted = self._skip(_STRING)
        return str(tomllib.loads(f"key = {quoted}")["key"])

    def _key_value(self, table: KeyPath) -> None:
        start = self._at
        path = table
        for key in self._keys():
            path = (*path, key)
            self._note(path, start)
        self._at += 1  # the equals sign
        self._skip(_BLANK)
        self._value(path)

    def _value(self, path: KeyPath) -> None:
        first = self._text[self._at]
        if first in "\"'":
            self._skip(_STRING)
        elif first == "[":
            for index, start in enumerate(self._elements("]")):
                self._note((*path, index), start)
                self._value((*path, index))
        elif first == "{":
            for _ in self._elements("}"):
                self._key_value(path)
        else:
            self._skip(_BARE_VALUE)

    def _elements(self, closing: str) -> Iterator[int]:
        """Yield the start of each element of an array or inline table. The caller reads the element."""
        self._at += 1
        self._skip(_SEPARATORS)
        while self._text[self._at] != closing:
            yield self._at
            self._skip(_SEPARATORS)
        self._at += 1
