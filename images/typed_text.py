"""Decodes hand-edited text files, and diagnoses invisible or look-alike characters in them. No I/O."""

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
_EXAMINED_CHARACTERS_MAX: Final = 1000
_QUOTES: Final = re.compile("[\u00ab\u00b4\u00bb\u2018-\u201f\u2032\u2033\u2039\u203a\u300c\u300d\uff02\uff07]")


class NotText(ValueError):
    """Raised when the encoding of a file is not recognized."""

    def __init__(self, encoding: str, line: int) -> None:
        """`line` is the 1-based line of the error, or 0 if it is unknown."""
        super().__init__(f"is not {encoding} text")
        self.line = line
        self.hint = "save it with the encoding UTF-8"


def decode_text(content: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, remove the byte order mark, and convert line endings to LF.

    Raises:
        NotText: the content has another encoding. Legacy encodings cannot be detected reliably.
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
    """Return the name of the first character that is invisible or looks like an ASCII one; empty if there is none."""
    for character in text:
        is_invisible = not character.isprintable() and character not in "\t\n"
        is_imitation = unicodedata.category(character) == "Pd" or "\uff01" <= character <= "\uff5e"
        if is_invisible or (is_imitation and not character.isascii()):
            return name_character(character)
    return ""


def character_hint(line: str) -> str:
    """Return a hint if a TOML line contains artifacts of copy and paste outside its strings and comment."""
    if line.lstrip().startswith("```"):
        return "delete this line of Markdown"
    bare = _STRING_OR_COMMENT.sub("", line[:_EXAMINED_CHARACTERS_MAX])
    if quote := _QUOTES.search(bare):
        return f'the line contains a curly quote, the {name_character(quote[0])}; type a straight one: "'
    hidden = hidden_character(re.split("[\"']", bare)[0])
    return f"the line contains the character {hidden}; delete it, or type its ASCII equivalent" if hidden else ""
