"""Turns YAML into dictionaries, lists, text and None.

PyYAML parses the text. Its own values would follow YAML 1.1, in which `no` is false and the ports `22:22` are the
number 1342. So this module builds the values from the parser's events, and spells each scalar as Compose passes it on.
"""

import math
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final, NamedTuple

import yaml

from images.typed_text import character_hint
from replica_manager.services.compose.limits import CHARACTERS_MAX, ENTRIES_MAX
from replica_manager.services.compose.notes import Refusal

_DEPTH_MAX: Final = 50
_VALUES_MAX: Final = 200_000
"""Counts an alias as all of its values, since nested aliases multiply."""
_INTEGER: Final = re.compile(r"[-+]?(?:0x[0-9a-f]+|0b[01]+|0o[0-7]+|(0[0-7]*)|[1-9][0-9]{0,20})", re.IGNORECASE)
_FLOAT: Final = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?")


class Tagged(NamedTuple):
    """A value with the tag `!reset` or `!override`."""

    tag: str
    value: Any


def parse_documents(text: str) -> list[Any]:
    """Return the documents of a file that are not empty."""
    # Unlike PyYAML's parser in Python, libyaml accepts tabs wherever Compose does.
    events = yaml.parse(text, getattr(yaml, "CBaseLoader", yaml.BaseLoader))
    builder = _Builder(events)
    try:
        documents = [builder.value(event, 0) for event in events if isinstance(event, yaml.NodeEvent)]
    except yaml.MarkedYAMLError as error:
        index = error.problem_mark.line if error.problem_mark else 0
        before, line = ["", *text.split("\n")][index : index + 2] if index <= text.count("\n") else ("", "")
        hint = "indent with spaces, not tabs" if re.match(r" *\t", line) else character_hint(line)
        if not hint and (earlier := character_hint(before)):
            index, hint = index - 1, earlier
        hint = hint or "check the indentation and the quotes, also in the line before"
        raise Refusal(f"line {index + 1} is not valid YAML ({error.problem}); {hint}") from None
    except yaml.YAMLError:
        raise Refusal("contains a control character; delete it") from None
    return [document for document in documents if document is not None]


class _Anchor(NamedTuple):
    """A value, and what an alias of it adds to the document."""

    value: Any
    values: int
    characters: int
    levels: int


class _Builder:
    """Builds values from the parser's events, and measures them as if each alias were written out."""

    def __init__(self, events: Iterator[Any]) -> None:
        self._events = events
        self._anchors: dict[str, _Anchor] = {}
        self._count = self._characters = 0
        self._deepest = 0
        """The greatest depth within the value that is being built."""

    def value(self, event: Any, depth: int) -> Any:
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise _refusal(event, "no anchor precedes this alias; define it first, or put the value in quotes")
            anchor = self._anchors[event.anchor]
            self._add(event, anchor.values, anchor.characters, depth + anchor.levels)
            return anchor.value
        count, characters, deepest, self._deepest = self._count, self._characters, self._deepest, depth
        self._add(event, 1, len(getattr(event, "value", "")), depth)
        if isinstance(event, yaml.MappingStartEvent):
            value: Any = self._mapping(depth + 1)
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self.value(child, depth + 1) for child in self._children()]
        elif "\0" in event.value:
            raise _refusal(event, "a value has a NUL character; delete it")
        else:
            is_text = event.style or event.tag in ("tag:yaml.org,2002:str", "!override")
            value = event.value if is_text else _scalar(event.value)
        if isinstance(value, dict | list) and len(value) > ENTRIES_MAX:
            raise _refusal(event, f"more than {ENTRIES_MAX} entries; remove some")
        if event.tag in ("!reset", "!override"):
            value = Tagged(event.tag, value)
        elif event.tag and not re.fullmatch("tag:yaml.org,2002:(str|int|float|bool|null|map|seq)", event.tag):
            raise _refusal(event, "unknown tag; put a value that starts with ! in quotes")
        if event.anchor:
            size = self._count - count, self._characters - characters, self._deepest - depth
            self._anchors[event.anchor] = _Anchor(value, *size)
        self._deepest = max(self._deepest, deepest)
        return value

    def _add(self, event: Any, values: int, characters: int, depth: int) -> None:
        self._count += values
        self._characters += characters
        self._deepest = max(self._deepest, depth)
        if depth > _DEPTH_MAX or self._count > _VALUES_MAX:
            raise _refusal(event, f"more than {_DEPTH_MAX} levels or {_VALUES_MAX} values; simplify the file")
        if self._characters > CHARACTERS_MAX:
            raise _refusal(event, f"the aliases expand to more than {CHARACTERS_MAX >> 20} MiB; simplify the file")

    def _children(self) -> Iterator[Any]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _mapping(self, depth: int) -> dict[str, Any]:
        own: dict[str, Any] = {}
        others: list[dict[str, Any]] = []
        for event in self._children():
            is_scalar = isinstance(event, yaml.ScalarEvent) and not event.anchor
            key, value = event.value if is_scalar else self.value(event, depth), self.value(next(self._events), depth)
            if not isinstance(key, str):
                raise _refusal(event, "a key must be text; if this file is a template, fill it in first")
            self._add(event, 0, len(key), depth)
            if key in own:
                raise _refusal(event, f"the key `{key}` is repeated; keep one")
            if key != "<<":
                own[key] = value
                continue
            for other in value if isinstance(value, list) else [value]:
                if not isinstance(other, dict):
                    raise _refusal(event, "<< can merge only mappings; write the anchor's entries as NAME: VALUE")
                others.append(other)
        merged = {key: value for other in reversed(others) for key, value in other.items()}
        for key in merged.keys() & own.keys():
            if isinstance(own[key], Tagged) and own[key].tag == "!reset":  # It resets other files, but not anchors.
                own[key] = Tagged("!override", merged[key])
        return merged | own


def _refusal(event: Any, text: str) -> Refusal:
    return Refusal(f"line {event.start_mark.line + 1}: {text}")


def _scalar(text: str) -> str | None:
    """Return an unquoted scalar as Compose passes it on: None for null, and a standard form for the rest."""
    if text in ("", "~", "null", "Null", "NULL"):
        return None
    if text in ("True", "TRUE", "False", "FALSE", "-0"):
        return text.lower()
    digits = text[0] + text[1:].replace("_", "")
    if (integer := _INTEGER.fullmatch(digits)) and -(2**63) <= (number := int(digits, 8 if integer[1] else 0)) < 2**64:
        return str(number)
    if not _FLOAT.fullmatch(digits) or math.isinf(float(digits)):
        return text
    # Write the shortest digits that identify the float, with an exponent if it is below 1e-4 or at least 1e6.
    exact = Decimal(repr(float(digits))).normalize()
    return f"{exact:f}" if -4 <= exact.adjusted() < 6 else f"{float(digits):.{len(exact.as_tuple().digits) - 1}e}"
