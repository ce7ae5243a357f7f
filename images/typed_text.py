"""Text files as people save and type them: encodings, line ends, and characters that look like others.  Pure."""

import codecs
import re
import unicodedata
from typing import Final

_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_UNMARKED: Final = ((re.compile(rb"(?:[^\0]\0){2}"), "utf-16-le"), (re.compile(rb"(?:\0[^\0]){2}"), "utf-16-be"))
_STRING_OR_COMMENT: Final = re.compile(r"""("(?:\\.|[^"\\])*"|'[^']*')|#.*""")
_QUOTES: Final = re.compile("[\u00ab\u00b4\u00bb\u2018-\u201f\u2032\u2033\u2039\u203a\u300c\u300d\uff02\uff07]")


class NotText(ValueError):
    """Raised when bytes are in no encoding that can be recognised."""

    def __init__(self, encoding: str, line: int) -> None:
        """`line` counts from 1; 0: unknown."""
        super().__init__(f"is not {encoding} text")
        self.line = line
        self.hint = "save it with the encoding UTF-8"


def decode_text(content: bytes) -> str:
    """Return the text of a file in UTF-8, UTF-16 or UTF-32, without a byte order mark and with LF line ends.

    Raises:
        NotText: it is in another encoding; legacy ones cannot be told apart.
    """
    marked = (name for mark, name in _MARKS if content.startswith(mark))
    unmarked = (name for start, name in _UNMARKED if start.match(content))
    encoding = next(marked, None) or next(unmarked, "utf-8")
    try:
        text = content.decode(encoding).lstrip("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        line = content[: error.start].count(b"\n") + 1 if encoding == "utf-8" else 0
        raise NotText(encoding[:6].upper(), line) from error
    return text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")


def name_character(character: str) -> str:
    """Return the name and code point of a character."""
    name = "byte order mark" if character == "\N{BYTE ORDER MARK}" else unicodedata.name(character, "control character")
    return f"{name.lower()} (U+{ord(character):04X})"


def hidden_character(text: str) -> str:
    """Name the first character of `text` that is invisible, or imitates an ASCII one; empty if there is none."""
    for one in text:
        is_imitation = unicodedata.category(one) == "Pd" or "\uff01" <= one <= "\uff5e"
        if (not one.isprintable() and one not in "\t\n") or (is_imitation and not one.isascii()):
            return name_character(one)
    return ""


def character_hint(line: str) -> str:
    """Name what word processors and web pages have put into a TOML line, outside its strings and comment."""
    if line.lstrip().startswith("```"):
        return "delete this line of Markdown"
    bare = _STRING_OR_COMMENT.sub("", line)
    if quote := _QUOTES.search(bare):
        return f'the line contains a curly quote, the {name_character(quote[0])}; type a straight one: "'
    hidden = hidden_character(re.split("[\"']", bare)[0])
    return f"the line contains the character {hidden}; delete it, or type the ordinary one" if hidden else ""
