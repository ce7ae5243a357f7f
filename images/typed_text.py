"""Decodes hand-edited text files, and diagnoses invisible or look-alike characters in them. No I/O."""

import re
import unicodedata
from typing import Final

_STRING_OR_COMMENT: Final = re.compile(r"""("(?:\\.|[^"\\])*"|'[^']*')|#.*""")
_EXAMINED_CHARACTERS_MAX: Final = 1000
_QUOTES: Final = re.compile("[\u00ab\u00b4\u00bb\u2018-\u201f\u2032\u2033\u2039\u203a\u300c\u300d\uff02\uff07]")


class NotText(ValueError):
    """Raised when a file is not text in UTF-8."""

    hint = "save it with the encoding UTF-8"

    def __init__(self, line: int) -> None:
        """`line` is the 1-based line of the first wrong byte."""
        super().__init__("is not UTF-8 text")
        self.line = line


def decode_text(content: bytes) -> str:
    """Decode UTF-8, without a byte order mark, and convert line endings to LF.

    Raises:
        NotText: the content has another encoding, or a NUL character.
    """
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotText(error.object.count(b"\n", 0, error.start) + 1) from error
    if "\0" in text:  # ASCII in UTF-16 is valid UTF-8 too.
        raise NotText(text.count("\n", 0, text.index("\0")) + 1)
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
