"""The repairs to the text of a mail that the adapter and the gateway must make in the same way."""

import email.utils
import re

QUOTED = re.compile(r'\\.|"(?:[^"\\]|\\.)*"|\([^()]*\)', re.DOTALL)
IN_BRACKETS = re.compile(r"<([^<>@]*@[^<>]*)>")
ENCODED_WORD = re.compile(r"(=\?[^\s?]+\?[BbQq]\?[^\s?]*\?=)")
_PREAMBLE = re.compile(rb"\A(?:\xef\xbb\xbf)?(?:(?:>?From +[^\s:].*\n)+(?=[!-9;-~]+[ \t]*:(?!//)))?")
_BEFORE_NAME = re.compile(r"(?:[^@]*@[^,;]*[,;])*[\s,;]*")
_SPECIAL = re.compile(r'[][()<>:;@\\,"]')


def without_preamble(data: bytes) -> bytes:
    """Remove a byte order mark, and the line that begins a mail in an mbox file. Either would hide the header."""
    return _PREAMBLE.sub(b"", data, count=1)


def quote_names(value: str) -> str:
    """Add the quotes that the names in a list of addresses lack, as in `Shop, Inc. <shop@example.org>`.

    A list with a group (`Team: a@example.org;`) stays as it is. So does a name that is itself a different address,
    because either of the two addresses may be the one meant.
    """
    # Blank out quoted strings and comments, so that their characters do not count as syntax. Positions stay the same.
    masked = QUOTED.sub(lambda found: found[0] if found[0][0] == "\\" else "x" * len(found[0]), value)
    if ";" in masked.partition(":")[2]:
        return value
    pieces, end = [], 0
    for address in IN_BRACKETS.finditer(masked):
        before = masked[end : address.start()]
        # The name begins after any plain addresses. The added `@` stands for the previous address in brackets.
        start = address.start() - len(_BEFORE_NAME.sub("", ("@" if end else "") + before, count=1))
        name = value[start : address.start()].strip()
        is_other = "@" in name and " " not in name and name.lower() != address[1].lower()
        if start >= end and not is_other and _SPECIAL.search(masked, start, address.start()):
            words = filter(None, (" ".join(word.split()) for word in ENCODED_WORD.split(name)))
            quoted = [f'"{email.utils.quote(word)}" ' if _SPECIAL.search(word) else word + " " for word in words]
            pieces += [value[end:start], *quoted]
            end = address.start()
        pieces.append(value[end : address.end()])
        end = address.end()
    return "".join([*pieces, value[end:]])
