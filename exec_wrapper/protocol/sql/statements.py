"""Splits SQL text into statements and tokens, in linear time. No I/O.

The tokens decide how a statement is sent, and whether its rows are sorted. The server still parses the text, and the
shim keeps a statement that was mistaken for a read from writing or committing.
"""

import re
from typing import NamedTuple

_TOKEN = re.compile(
    rb"""(?P<literal> [eE]'(?:[^'\\]++|\\.|'')*+'? | '(?:[^']++|'')*+'? | "(?:[^"]++|"")*+"?
        | (?P<tag>\$(?:[A-Za-z_\x80-\xff][\w\x80-\xff]*+)?\$) .*? (?:(?P=tag)|\Z) )
    | (?P<word> [\w\x80-\xff][\w$\x80-\xff]*+ ) | (?P<comment> --[^\n\r]*+ | /\* ) | \S""",
    re.VERBOSE | re.DOTALL,
)
_TOKEN_WITH_ESCAPES = re.compile(_TOKEN.pattern.replace(b"[eE]'", b"[eE]?'"), _TOKEN.flags)
_COMMENT_MARK = re.compile(rb"/\*|\*/")
_NEEDS_CARE = re.compile(rb"""['"$;]|--|/\*""")
_PLAIN_TOKEN = re.compile(rb"[\w\x80-\xff]+|\S")
WORD = re.compile(rb"[\w$\x80-\xff]+")
NESTING = {b"(": 1, b"[": 1, b")": -1, b"]": -1}


class Statement(NamedTuple):
    """A statement that is not empty."""

    start: int
    end: int
    """Its place in the text, with preceding comments and its semicolon."""
    tokens: list[bytes]
    """Words in lower case, strings and quoted names as written, and single other characters."""


def split(text: bytes, has_standard_strings: bool = True) -> list[Statement]:
    """Return the statements of a text."""
    plain = text.rstrip(b"; \n")
    if not _NEEDS_CARE.search(plain):
        words = _PLAIN_TOKEN.findall(plain.lower())
        return [Statement(0, len(text), words)] if words else []
    found = []
    tokens: list[bytes] = []
    # A semicolon ends no statement within brackets (`depth`), or within a BEGIN ATOMIC and its CASEs (`blocks`).
    start = position = depth = blocks = 0
    pattern = _TOKEN if has_standard_strings else _TOKEN_WITH_ESCAPES
    while match := pattern.search(text, position):
        token, position = match[0].lower() if match.lastgroup == "word" else match[0], match.end()
        if match.lastgroup == "comment":
            position = _comment_end(text, position) if token == b"/*" else position
        elif token == b";" and depth <= 0 and not blocks:
            found.append(Statement(start, position, tokens))
            start, tokens = position, []
        else:
            depth += NESTING.get(token, 0)
            if blocks:
                blocks += (token == b"case") - (token == b"end")
            elif token == b"atomic" and tokens[-1:] == [b"begin"]:
                blocks = 1
            tokens.append(token)
    return [statement for statement in (*found, Statement(start, len(text), tokens)) if statement.tokens]


def name_of(token: bytes) -> bytes:
    """Return the identifier that a token stands for."""
    return token[1:-1].replace(b'""', b'"') if token.startswith(b'"') else token


def shape(tokens: list[bytes]) -> bytes:
    """Return the tokens with a blank after each. A string or a quoted name is reduced to its last character."""
    return b" ".join([token[-1:] if token[-1] in b"'\"$" else token for token in tokens]) + b" "


def _comment_end(text: bytes, position: int) -> int:
    depth = 1
    for mark in _COMMENT_MARK.finditer(text, position):
        depth += 1 if mark[0] == b"/*" else -1
        if not depth:
            return mark.end()
    return len(text)
