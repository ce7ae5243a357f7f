"""Parses TOML, reporting every syntax error and keeping the parts that are valid.

`tomllib` stops at the first error. This module reports the offending line, blanks it and parses again, so that one
missing quote does not hide other errors.
"""

import re
import tomllib
from dataclasses import dataclass
from typing import Any

from images.input_limits import TooComplex, load_toml
from replica_manager.config.findings import Finding
from replica_manager.config.hints import line_hint

SYNTAX_ERRORS_MAX = 20
"""Parsing stops after this many errors: the file is probably not a configuration."""
_CHARACTERS_PARSED_MAX = 1 << 20
"""Parsing also stops once its repetitions have read this much, since each one starts from the top."""

_PLACE = re.compile(r" \(at (?:line (?P<line>\d+), column (?P<column>\d+)|end of document)\)$")
_HEADER = re.compile(r"\s*\[{1,2}[\w. -]+\]{1,2}\s*(?:#.*)?")
_KEY = re.compile(r"(?<![\w-])([\w-]++)[^\w=:-]*+[=:]")
_STATEMENT = re.compile(r"\s*+(?:\[|[\w.\"' -]+=)")


@dataclass(frozen=True, slots=True)
class ParsedText:
    """The valid parts of a TOML text, and its syntax errors."""

    values: dict[str, Any]
    text: str
    """The text with invalid lines blanked. Line numbers still match the file."""
    findings: tuple[Finding, ...]
    broken_keys: frozenset[str]
    """Keys on invalid lines. The file sets them, but their values are unknown."""


def parse(text: str, document: type | None = None) -> ParsedText:
    """Return the valid parts of `text` and a finding for each syntax error.

    `document` is the file's schema class. Hints use it to look up the types of keys.
    """
    lines = text.replace("\r\n", "\n").split("\n")
    findings: list[Finding] = []
    broken_keys: set[str] = set()
    continues_at, parsed_characters = -1, 0
    while True:
        current = "\n".join(lines)
        try:
            return ParsedText(load_toml(current), current, tuple(findings), frozenset(broken_keys))
        except TooComplex as error:
            return ParsedText({}, "", (*findings, Finding("error", error.line, "", str(error))), frozenset(broken_keys))
        except tomllib.TOMLDecodeError as error:
            line, message = _place_of(str(error), lines)
            # The lines after a blanked `key = [` are the rest of that list. Do not report them as further errors.
            if line != continues_at or _STATEMENT.match(lines[line]):
                hint = line_hint(message, lines[line], document)
                findings.append(Finding("error", line + 1, "", f"not TOML: {message}", hint))
            broken_keys.update(_KEY.findall(lines[line])[:1])
            goes_on = _goes_on(lines[line], message, is_rest=line == continues_at)
            last = _blank_statement(lines, line)
            continues_at = last + 1 if goes_on else -1
            parsed_characters += len(current)
            if len(findings) >= SYNTAX_ERRORS_MAX or parsed_characters > _CHARACTERS_PARSED_MAX:
                return ParsedText({}, "", tuple(findings), frozenset(broken_keys))


def _place_of(error: str, lines: list[str]) -> tuple[int, str]:
    """Return the 0-based line that caused a `tomllib` error, and the message without its location."""
    match = _PLACE.search(error)
    assert match is not None, "tomllib 3.11 puts the place at the end of every message"
    message = error[: match.start()]
    if message == 'Expected "\'"':
        return max((number for number, line in enumerate(lines) if line.count("'") % 2), default=0), message
    if match["line"] is None:
        return _last_statement(lines, len(lines) - 1), message
    line = min(int(match["line"]) - 1, len(lines) - 1)
    # `tomllib` notices an unclosed list only at the next statement, and may read a section header as an element.
    if line > 0 and message == "Invalid value" and _HEADER.fullmatch(lines[line]):
        message = "Unclosed array"
    is_late = message.startswith("Unclosed") and _STATEMENT.match(lines[line]) and line > 0
    return (_last_statement(lines, line - 1) if is_late else line), message


def _last_statement(lines: list[str], line: int) -> int:
    """Return the nearest line at or above `line` that begins a statement, or else the nearest non-blank line."""
    for candidate in range(line, -1, -1):
        if _STATEMENT.match(lines[candidate]):
            return candidate
    for candidate in range(line, 0, -1):
        if lines[candidate].strip():
            return candidate
    return 0


def _blank_statement(lines: list[str], line: int) -> int:
    """Blank an invalid line, or a whole table if the line is its header. Return the last blanked line."""
    if not lines[line].strip():
        # The error has no line to blank. Blank everything, so that the caller's loop ends.
        lines[:] = [""] * len(lines)
        return len(lines)
    is_header = lines[line].lstrip().lstrip("\N{BYTE ORDER MARK}\N{ZERO WIDTH SPACE}").startswith("[")
    lines[line] = ""
    last = line
    while is_header and last + 1 < len(lines) and not lines[last + 1].lstrip().startswith("["):
        last += 1
        lines[last] = ""
    return last


def _goes_on(line: str, message: str, *, is_rest: bool) -> bool:
    """Return whether the invalid statement continues on the next line."""
    if message.startswith("Unclosed"):
        return False
    value = line.partition("=")[2]
    has_open_bracket = value.rfind("[") > value.rfind("]") or value.rfind("{") > value.rfind("}")
    return has_open_bracket or value.endswith(('"""', "'''")) or (is_rest and not _STATEMENT.match(line))
