"""Suggests corrections for invalid values in a TOML file. Does no I/O.

A hint proposes a specific value only if the schema accepts that value.
"""

import json
import re
import shlex
import types
import typing
from typing import Any

import msgspec

from images.typed_text import hidden_character
from replica_manager.config.findings import did_you_mean, has_url_password

_CHARACTERS_MAX = 1000
"""A longer value gets no hint that quotes it."""
_TRUTH = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}
_NUMBER = re.compile(r"(?:0|[1-9][0-9]{0,30}(?:_[0-9]{3})*)(\.[0-9]+)?")
_SHELL_SYNTAX = re.compile(r"[|&;<>$`*]|^\w+=")


def value_hint(key: str, wanted: Any, value: Any) -> str:
    """Return a hint for a `value` of `key` that does not have the type `wanted`, or an empty string."""
    base = _base(wanted)
    if isinstance(value, dict):
        return "if the key contains a dot, put the key in quotes" if _is_union(wanted) else ""
    if isinstance(value, str) and (hidden := hidden_character(value)):
        return f"the value contains the character {hidden}"
    if typing.get_origin(base) is typing.Literal:
        return did_you_mean(value, typing.get_args(base)) if isinstance(value, str) else ""
    if isinstance(value, str):
        hint = _text_hint(key, wanted, value)
        return f"{hint} without quotes" if hint == f"write {value.lower()}" else hint
    return _text_hint(key, wanted, str(value)) if base is bool else ""


def command_hint(command: str) -> str:
    """Return a hint that shows how to write a command line as a TOML list."""
    try:
        words = shlex.split(command) if len(command) <= _CHARACTERS_MAX else []
    except ValueError:
        words = []
    if not words or _SHELL_SYNTAX.search(command):
        return "write a list with one string for each argument; no shell interprets it"
    return f"write {_literal(words)}"


def _text_hint(key: str, wanted: Any, text: str) -> str:
    """Return a hint that shows how to write `text` as a value of the type `wanted`."""
    base = _base(wanted)
    if base is bool:
        return f"write {_literal(_TRUTH[text.lower()])}" if text.lower() in _TRUTH else "write true or false"
    if base in (int, float):
        if (number := _NUMBER.fullmatch(text)) is None:
            return "write a plain number, without a unit, separators or leading zeros" if text[:1].isdigit() else ""
        return f"write {text}" if is_accepted(float(text) if number[1] else int(text), wanted) else ""
    if typing.get_origin(base) is list:
        if key == "command":
            return command_hint(text)
        is_one = not re.search(r"[\s,]", text) and is_accepted([text], wanted)
        return f"write {_literal([text])}" if is_one else 'write a list with one string for each element: ["a", "b"]'
    return f"a string needs quotes: {_literal(text)}" if is_accepted(text, wanted) else ""


def _is_union(wanted: Any) -> bool:
    return typing.get_origin(wanted) in (typing.Union, types.UnionType)


def _base(wanted: Any) -> Any:
    """Return a type without its constraints. For a union, return the first alternative."""
    while _is_union(wanted) or typing.get_origin(wanted) is typing.Annotated:
        wanted = typing.get_args(wanted)[0]
    return wanted


def is_accepted(value: Any, wanted: Any) -> bool:
    """Return whether `value` has the type `wanted`, and meets its constraints."""
    try:
        msgspec.convert(value, wanted, strict=True)
    except msgspec.ValidationError:
        return False
    return True


def _literal(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_literal, value))}]"
    return json.dumps("..." if has_url_password(str(value)) else value, ensure_ascii=False)
