"""Decides which files a `.dockerignore` leaves out of a build's context, by Docker's rules.

buildah has other rules. It copies files that `**.key` names, drops those of an exception such as `!src/**/*.go`, and
shows ignored files to `RUN --mount`. So it gets a context to which the patterns have been applied.

Source: "Build context", section ".dockerignore files", in Docker's manual.
"""

import posixpath
import re
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple

from images.errors import RecipeInvalid
from images.typed_text import NotText, decode_text

_ELEMENT: Final = re.compile(r"\*\*/?|\[(?:\\.|[^\]\\])+\]|\\?.")
_WILDCARDS: Final = {"**/": "(?:.*/)?", "**": "(?:.*/)?", "*": "[^/]*", "?": "[^/]"}


class _Rule(NamedTuple):
    is_exception: bool
    pattern: re.Pattern[str]
    start: str
    """What precedes the first wildcard."""
    depth: int | None
    """The number of names in a path that matches; `None` for any number."""


class IgnoreFile:
    """The patterns of one file. The last that matches a path, or a directory above it, decides."""

    def __init__(self, file: Path | None) -> None:
        """Read `file`. Without one, nothing is ignored.

        Raises:
            RecipeInvalid: it is not text, or a pattern is malformed.
        """
        self._rules: list[_Rule] = []
        try:
            text = decode_text(file.read_bytes()) if file else ""
        except NotText as error:
            raise RecipeInvalid(f"{file} {error}.", error.hint) from error
        for line in text.split("\n"):
            if line.strip() and not line.startswith("#"):
                try:
                    self._rules.insert(0, _rule(line.strip()))
                except re.error as error:
                    raise RecipeInvalid(f"{file} has the malformed pattern {line!r}.", "Correct it.") from error

    def has(self, parts: Sequence[str]) -> bool:
        """Return whether the path with these names is ignored."""
        paths = list(accumulate(parts, posixpath.join))
        return next((not rule.is_exception for rule in self._rules if any(map(rule.pattern.fullmatch, paths))), False)

    def asks_for(self, parts: Sequence[str]) -> bool:
        """Return whether an exception spells out the path with these names."""
        path = "/".join(parts)
        return any(rule.is_exception and rule.start == path and rule.pattern.fullmatch(path) for rule in self._rules)

    def may_keep_below(self, parts: Sequence[str]) -> bool:
        """Return whether an exception may name something in an ignored directory."""
        paths = list(accumulate(parts, posixpath.join))
        directory = f"{paths[-1]}/"
        for rule in self._rules:
            if any(map(rule.pattern.fullmatch, paths)):
                break
            is_deeper = rule.depth is None or rule.depth > len(parts)
            is_on_the_way = directory.startswith(rule.start) or rule.start.startswith(directory)
            if rule.is_exception and is_deeper and is_on_the_way:
                return True
        return False


def _rule(line: str) -> _Rule:
    text = posixpath.normpath(line.removeprefix("!").strip()).lstrip("/")
    elements = _ELEMENT.findall(text)
    pieces = list(map(_expression, elements))
    if elements[-1:] == ["**"]:
        pieces[-1] = ".*"
    if elements[:1] == ["**"] and not re.search(r"[*?\[\\]", text[2:]):  # As in `**.key`.
        pieces[0] = ".*"
    depth = None if "**" in text else text.count("/") + 1
    return _Rule(line.startswith("!"), re.compile("".join(pieces), re.DOTALL), re.split(r"[*?\[\\]", text)[0], depth)


def _expression(element: str) -> str:
    if element == "[":
        raise re.error("a bracket is not closed")
    if element.startswith("["):
        return element[0] + re.sub(r"\\(.)|([\[&~|])", lambda found: re.escape(found[1] or found[2]), element[1:])
    return _WILDCARDS.get(element) or re.escape(element[-1])
