"""Substitutes variables, and reads `.env` files."""

import re
from collections import ChainMap
from collections.abc import Callable, Mapping
from typing import Final

from images.typed_text import character_hint
from replica_manager.services.compose.limits import ENTRIES_MAX, require_few
from replica_manager.services.compose.notes import Refusal

Observer = Callable[[str, str | None], None]
"""Is told each variable that is substituted, and its value; None if it has neither a value nor a default."""

_DEPTH_MAX: Final = 30
_CHARACTERS_MAX: Final = 1 << 20
_REFERENCE: Final = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{(?:([A-Za-z_]\w*)(\}|:?[-+?]))?)", re.ASCII)
"""Group 1 is the second sign of `$$`, 2 the name in `$NAME`, 3 the name in `${NAME`, and 4 the brace or operator."""
_BLANK: Final = re.compile(r"(?:\s|#.*)*")
_KEY: Final = re.compile(r"(?:export[ \t]+)?([\w.\[\]-]+)[^\S\n]*(?:([=:])[^\S\n]*|$)", re.MULTILINE)
_VALUE: Final = re.compile(r""""((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|(?!["'])([^\n]*)""", re.DOTALL)
"""Group 1 is a value in double quotes, 2 one in single quotes, and 3 one without quotes."""
_ESCAPES: Final = dict(zip('abfnrtv"\\', '\a\b\f\n\r\t\v"\\', strict=True)) | {"$": "$$"}


def interpolate(text: str, variables: Mapping[str, str], observe: Observer, depth: int = 0) -> str:
    """Replace `$NAME`, `${NAME}`, the forms with `-`, `+` and `?`, and `$$`."""
    parts: list[str] = []
    position = substituted = 0
    while found := _REFERENCE.search(text, position):
        if depth > _DEPTH_MAX or substituted > _CHARACTERS_MAX:
            raise Refusal("its variables are nested too deeply or are too long; simplify the value")
        parts.append(text[position : found.start()])
        position = found.end()
        if found[1]:
            parts.append("$")
            continue
        name, operator = found[2] or found[3], found[4] or "}"
        if not name:
            raise Refusal("has a malformed ${...}; write ${NAME} or ${NAME:-default}, or $$ for a dollar sign")
        value = variables.get(name)
        if operator != "}":
            end = _closing_brace(text, position)
            is_set = bool(value) if operator[0] == ":" else value is not None
            if operator[-1] == "?" and not is_set:
                raise Refusal(f"needs the variable {name}; set it in .env or in the shell")
            # The text after `+` applies if the variable is set, and the text after `-` if it is not.
            if is_set == (operator[-1] == "+"):
                value = interpolate(text[position:end], variables, observe, depth + 1)
            value, position = value or "", end + 1
        observe(name, value)
        parts.append(value or "")
        substituted += len(parts[-1])
    return "".join(parts) + text[position:]


def _closing_brace(text: str, start: int) -> int:
    depth = 1
    for index in range(start, len(text)):
        depth += (text[index] == "{") - (text[index] == "}")
        if not depth:
            return index
    raise Refusal("has a ${ without its }; add it, or write $$ for a dollar sign")


def parse_variables(
    text: str, outer: Mapping[str, str], earlier: Mapping[str, str], observe: Observer
) -> dict[str, str]:
    """Return `earlier` with the variables of an `.env` file. In a reference, `outer` takes precedence over both."""
    values, position = dict(earlier), 0
    known, line, counted = ChainMap(dict(outer), values), 1, 0
    while (blank := _BLANK.match(text, position)) and (position := blank.end()) < len(text):
        line, counted = line + text.count("\n", counted, position), position
        if not (key := _KEY.match(text, position)):
            hint = character_hint(text[position:].partition("\n")[0]) or "correct it, or start it with #"
            raise Refusal(f"line {line} does not have the form NAME=VALUE; {hint}")
        if not (value := _VALUE.match(text, key.end())):
            raise Refusal(f"line {line} opens a quote that is never closed; close it")
        position = value.end()
        try:
            if key[2]:
                values[key[1]] = _value(value, known, observe)
            elif key[1] in outer:
                values[key[1]] = outer[key[1]]
        except Refusal as refusal:
            raise Refusal(f"line {line} {refusal}") from None
        require_few(values, ENTRIES_MAX, "variables")
    return values


def _value(found: re.Match[str], variables: Mapping[str, str], observe: Observer) -> str:
    if found[2] is not None:
        return found[2].replace("\\'", "'")
    if found[1] is not None:
        unescaped = re.sub(r"\\(?:0([0-3][0-7]{2})|(.))", _unescaped, found[1])
        return interpolate(unescaped, variables, observe)
    return interpolate(found[3].partition(" #")[0].rstrip(), variables, observe)


def _unescaped(escape: re.Match[str]) -> str:
    return chr(int(escape[1], 8)) if escape[1] else _ESCAPES.get(escape[2], escape[0])
