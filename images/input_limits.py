"""Limits the size and the depth of the files that users supply, before a parser sees them.

Parsers recurse for each level, and `tomllib` needs quadratic memory for the parts of a dotted key.
"""

import errno
import re
import tomllib
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

import msgspec

TEXT_BYTES_MAX: Final = 1 << 20
"""For a file that is written by hand."""
GENERATED_BYTES_MAX: Final = 64 << 20
"""For a file that a tool has written, such as a lock file."""
TOML_LEVELS_MAX: Final = 16
"""For nested brackets, and for the parts of a dotted key."""
TOML_ITEMS_MAX: Final = 20_000
"""For keys, their parts and list elements together."""
DIGITS_MAX: Final = 100
JSON_LEVELS_MAX: Final = 100

# A string may lack its end, so that no alternative fails after it has read far.
_TOML_TOKEN: Final = re.compile(
    r'"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'[^'\n]*+'?"
    r"|#[^\n]*+"
    rf"|(?P<number>(?:0[xo][0-9A-Fa-f_]|[0-9])[0-9A-Fa-f_]{{{DIGITS_MAX}}})"
    r"|\w++"
    r"|(?P<mark>[][{}.,=\n])",
    re.DOTALL,
)
_JSON_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))


class TooComplex(ValueError):
    """Raised when a TOML text exceeds a limit."""

    def __init__(self, message: str, line: int) -> None:
        """`line` is the 1-based line on which the limit is exceeded."""
        super().__init__(message)
        self.line = line


def read_limited(path: Path, bytes_max: int = TEXT_BYTES_MAX) -> bytes:
    """Return the content of a file.

    Raises:
        OSError: it cannot be read, or has more than `bytes_max` bytes.
    """
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise OSError(errno.EMSGSIZE, f"the file is larger than {bytes_max >> 20} MiB", str(path))
    return content


def load_toml(text: str) -> dict[str, Any]:
    """Return the values of a TOML text.

    Raises:
        TooComplex: it exceeds a limit.
        tomllib.TOMLDecodeError: it is not TOML.
    """
    levels = dots = items = 0
    for token in _TOML_TOKEN.finditer(text):
        if mark := token["mark"]:
            levels = max(0, levels + (mark in "[{") - (mark in "]}"))
            dots = dots + 1 if mark == "." else 0
            items += mark in "[{.,="
        if token["number"]:
            problem = f"a number has more than {DIGITS_MAX} digits; if it is text, put it in quotes"
        elif levels > TOML_LEVELS_MAX or dots >= TOML_LEVELS_MAX:
            problem = f"brackets or dotted keys are nested more than {TOML_LEVELS_MAX} levels deep"
        elif items > TOML_ITEMS_MAX:
            problem = f"there are more than {TOML_ITEMS_MAX} keys and list elements"
        else:
            continue
        raise TooComplex(problem, text.count("\n", 0, token.start()) + 1)
    return tomllib.loads(text)


def load_json[Document](content: bytes, kind: type[Document]) -> Document:
    """Return a JSON document as a `kind`.

    Raises:
        msgspec.DecodeError: it is invalid, or nested too deeply.
        UnicodeDecodeError: it is not UTF-8.
    """
    brackets = _JSON_STRING.sub(b"", content).translate(None, _NOT_BRACKETS)
    if any(level > JSON_LEVELS_MAX for level in accumulate(1 if byte in b"[{" else -1 for byte in brackets)):
        raise msgspec.DecodeError(f"it is nested more than {JSON_LEVELS_MAX} levels deep")
    return msgspec.json.decode(content, type=kind)
