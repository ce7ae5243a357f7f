"""Turns bytes and strings from clients and replicas into text that is safe to display. No I/O.

The result contains only visible characters and spaces, so it cannot move a terminal's cursor, reorder a line or hide
anything. It is still plain text: a page must insert it as text, and rich must receive it as `Text`.
"""

import re

from replica_manager.admin.masking import mask

_NOT_PLAIN = re.compile(r"[^ -~]")
_BLANK = re.compile("[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]")
"""Characters that count as printable but have no shape. Source: Unicode, `Default_Ignorable_Code_Point`."""


def safe_text(data: bytes | str, *, multiline: bool = False) -> str:
    r"""Return `data` with escapes such as `\x1b` and `\u202e` for everything that is not visible or not UTF-8.

    Safe text is returned unchanged. With `multiline`, LF stays and CR LF becomes LF.
    """
    text = data if isinstance(data, str) else data.decode(errors="surrogateescape")
    if multiline:
        return "\n".join(safe_text(line) for line in text.replace("\r\n", "\n").split("\n"))
    return _NOT_PLAIN.sub(_escape, text)


def masked_text(data: bytes | str, *, multiline: bool = False) -> str:
    """Return `safe_text` with `[masked]` in place of credentials. Pass the whole text, and cut the result."""
    raw = data.encode(errors="backslashreplace") if isinstance(data, str) else data
    return safe_text(mask(raw), multiline=multiline)


def _escape(found: re.Match[str]) -> str:
    character = found[0]
    if character.isprintable() and not _BLANK.match(character):
        return character
    if "\udc80" <= character <= "\udcff":  # a byte that is not UTF-8
        return f"\\x{ord(character) - 0xDC00:02x}"
    if "\x80" <= character <= "\xff":
        return f"\\u{ord(character):04x}"
    return character.encode("unicode_escape").decode()
