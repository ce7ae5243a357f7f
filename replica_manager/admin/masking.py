"""Replaces the credentials in a request, reply or update with markers such as `[masked 3fa1c2]`. Pure.

A credential is recognized by its name (in a header, query, form, multipart field, JSON, XML or HTML), by its form (URL
userinfo, a bearer token, a JWT, a password hash, a private key), or as a copy of one that is already known. A secret
that has none of these signs is not recognized.

The digits of a marker are a keyed hash of the value. Texts that differ only in a credential therefore still differ, and
a reader without the key cannot test guesses. A value without an end is masked to the end of the data, so the beginning
of a message may be masked alone. Any other excerpt must be cut after masking.

The work is bounded for any input.
"""

import re
from collections.abc import Iterable, Iterator
from hashlib import blake2s
from urllib.parse import unquote_to_bytes

MARKER = re.compile(rb"\[masked(?: [0-9a-f]{6})?\]")
STEPS_MAX = 50_000
"""How many possible credentials are examined in one text. Everything after them is masked."""
KNOWN_MAX = 32
"""How many known credentials are searched for."""
KNOWN_BYTES = range(6, 4097)
"""Their lengths. A shorter one would also match ordinary text."""
PIECE_BYTES = 16 * 1024
"""One step searches this much, which takes about a millisecond."""
_NEAR_BYTES = 512
_NAME_BYTES = 96

Span = tuple[int, int]
"""The start and end of a credential in the data."""

# These patterns are matched against the data in lower case.
# A hint is a piece of text after which a credential may follow: a part of its name, or the start of a known form.
_HINT = re.compile(
    rb"pass(?:w|phrase|code|chk|conf|(?![a-z]))|pw(?:d|(?![a-z]))|secret(?!ar)|token|cookie|auth(?!or(?!i[sz]ation))|credential"
    rb"|sess(?:ion|id)|[cx]srf|sectok|signature|jwt|(?:otp|sid)(?![a-z])|(?:api|access|private|[-_?&])key(?![a-z])"
    rb"|nonce|(?:&p|\Ap|[?&](?:code|sig))(?==)|://|bearer |private key-----|eyj|sess_|pbkdf2|scram-sha-256\$"
    rb"|\$(?=(?:2[abxy]|[156hpsy]|apr1|argon2id?)\$)"
)
_REST_OF_NAME = re.compile(rb"(?:[\w.\[\]-]|%5[bd]){0,64}")
_HEADER_NAME = re.compile(rb"[\w.-]+")
_BOUNDARY = re.compile(rb"(?:\A|\n)(--[^\r\n]+)\r?\n")
# Each repetition of a group takes memory, so their number is limited, and a value with more has no end. Possessive
# groups would avoid this, but match wrongly before Python 3.11.5.
_STRING = rb"""[^"\\]*(?:\\.[^"\\]*){0,4096}(?:\\.*)?"""
_QUOTED = rb""""(%b)|'(%b)""" % (_STRING, _STRING.replace(b'"', b"'"))
_PASSWORD_HASH = re.compile(rb"[\w:-]{0,32}\$([\w./+=$,-]{20,512})")
_BY_FORM = {
    b"$": _PASSWORD_HASH,
    b"pbkdf2": _PASSWORD_HASH,
    b"scram-sha-256$": re.compile(rb"([\w+/=$:]+)"),
    b"eyj": re.compile(rb"([\w-]{8,1024}\.[\w.-]{8,})"),  # a JWT
    b"sess_": re.compile(rb"([\w,-]{20,})"),  # the name of a PHP session file
    b"://": re.compile(rb"""([^/\s"<>]{1,1024})@"""),
    b"bearer ": re.compile(rb"([\w.~+/=-]{8,})"),
    b"private key-----": re.compile(rb"((?:\s|\\[rn])(?:.{0,16384}?(?=-----)|.*))", re.DOTALL),
}
_HEADER_VALUE = re.compile(rb":[ \t]*([^\r\n]*(?:\r?\n[ \t][^\r\n]*){0,64}(?:\r?\n[ \t].*)?)", re.DOTALL)
_FORM_VALUE = re.compile(rb"=([^&]*)")
_MULTIPART_VALUE = re.compile(rb".{0,1024}?\r?\n\r?\n", re.DOTALL)
_TAG_VALUE = re.compile(rb"\s(?:value|content)=(?:%b|([^\s>]+))" % _QUOTED, re.DOTALL)
_NESTED = re.compile(rb"""["']\s{0,64}:\s{0,64}(?=[\[{])""")
_NESTING = re.compile(rb""""%b"?|[\[\]{}]""" % _STRING, re.DOTALL)
_VALUES = tuple(
    re.compile(pattern, re.DOTALL)
    for pattern in (
        rb"""["'`]?\s{0,64}(?:=>|[:=]|[;|]s:\d{1,9}:)\s{0,64}(?:%b)""" % _QUOTED,  # JSON, code, SQL, PHP sessions
        rb"""["']\s{0,64}:\s{0,64}([^\s,\]}]+)""",  # a number in JSON
        rb"""\\{1,7}"\s{0,64}:(%b)""" % _STRING,  # JSON inside a JSON string
        rb"""(?:=|%3d)([^&\r\n"<> ]*(?: (?!http/1)[^&\r\n"<> ]*){0,64})""",  # a query
        rb"(?::| =) ([^\r\n<]+)",  # a line of a log or of a configuration file
        rb">([^<]+)",  # XML
    )
)
_PART_OF_VALUE = re.compile(rb"(?i)(?:domain|path|expires|samesite|max-age)=[^;]*|[= ]([^;, ]{8,})")
_REQUEST_LINE = re.compile(rb"[A-Z]{1,32} /[^\s?]{0,65536}")
_URL_HEADER = re.compile(rb"\n(?:referer|location):[^\r\n?]*")
_HEAD_BYTES = 64 * 1024
_PATH_TOKEN = re.compile(rb"(?<![\w-])(?:(?=[a-z_]{0,64}\d)\w{20,}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})")


def mask(
    data: bytes,
    key: bytes = b"",
    known: Iterable[bytes] = (),
    *,
    is_form: bool = False,
) -> bytes:
    """Return `data` with a marker in place of each credential.

    Args:
        data: a whole message or part of one, or its beginning.
        key: at most 32 secret bytes. Without a key, all markers are equal.
        known: credentials to mask wherever they occur; see `credentials_in`.
        is_form: whether `data` is a URL-encoded form, in which only `&` ends a value.
    """
    spans = list(_credentials(data, is_form))
    for value in known:
        spans += _copies(data, value)
    pieces, done = [], 0
    for start, end in _merged(spans):
        pieces += [data[done:start], marker(data[start:end], key)]
        done = end
    return b"".join([*pieces, data[done:]])


def marker(value: bytes, key: bytes) -> bytes:
    """Return the text that stands for `value`."""
    return b"[masked %b]" % blake2s(value, key=key, digest_size=3).hexdigest().encode() if key else b"[masked]"


def names_credential(text: bytes) -> bool:
    """Return whether `text` has a word such as `password` or `token`, or another sign of a credential."""
    return _HINT.search(text.lower()) is not None


def credentials_in(data: bytes, *, is_form: bool = False) -> list[bytes]:
    """Return the credentials in `data` as a service may repeat them: whole, decoded, and each cookie's value."""
    found: dict[bytes, None] = {}
    for start, end in _credentials(data, is_form):
        value = data[start : min(end, start + KNOWN_BYTES.stop)]
        forms = (value, unquote_to_bytes(value.replace(b"+", b" ")), *_PART_OF_VALUE.findall(value))
        found |= {form: None for form in forms if len(form) in KNOWN_BYTES}
    return list(found)[:KNOWN_MAX]


def _merged(spans: list[Span]) -> list[Span]:
    merged: list[Span] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        elif start < end:
            merged.append((start, end))
    return merged


def _copies(data: bytes, value: bytes) -> Iterator[Span]:
    end = 0
    for _ in range(STEPS_MAX // KNOWN_MAX):
        if (start := data.find(value, end)) < 0:
            return
        end = start + len(value)
        yield start, end
    yield end, len(data)


def _credentials(data: bytes, is_form: bool) -> Iterator[Span]:
    """Yield each credential: first the tokens in URL paths, then the value after each hint."""
    text, position, steps = data.lower(), 0, iter(range(STEPS_MAX))
    for line in filter(None, (_REQUEST_LINE.match(data), *_URL_HEADER.finditer(text, 0, _HEAD_BYTES))):
        yield from (token.span() for token in _PATH_TOKEN.finditer(text, *line.span()))
    while position < len(text):
        hint = _HINT.search(text, position, position + PIECE_BYTES + _NEAR_BYTES)
        if hint is None or hint.start() >= position + PIECE_BYTES:
            position += PIECE_BYTES
        elif next(steps, None) is None:  # `STEPS_MAX` is used up, so mask the rest.
            yield position, len(text)
            return
        elif span := _value_after(text, hint, is_form, steps):
            yield span
            position = max(span[1] - _NAME_BYTES, hint.end())  # a malformed value may end with the next name
        else:
            position = hint.end()


def _value_after(text: bytes, hint: re.Match[bytes], is_form: bool, steps: Iterator[int]) -> Span | None:
    """Return the value that belongs to the name in which `hint` was found."""
    if hint[0] in _BY_FORM:
        return _span(_BY_FORM[hint[0]].match(text, hint.end()))
    name = _REST_OF_NAME.match(text, hint.end())
    assert name is not None, "the pattern matches the empty string"
    end = name.end()
    before = text[max(0, end - _NEAR_BYTES) : end]
    line, tag = before[before.rfind(b"\n") + 1 :], before[before.rfind(b"<") :]
    if line.startswith(b"content-disposition:") and (head := _MULTIPART_VALUE.match(text, end)):
        boundaries = _BOUNDARY.findall(before)
        stop = text.find(b"\r\n" + boundaries[-1], head.end() - 2) if boundaries else -1
        return head.end(), len(text) if stop < 0 else stop
    if text[end : end + 1] == b":" and _HEADER_NAME.fullmatch(line):
        return _span(_HEADER_VALUE.match(text, end))
    if is_form and (field := _FORM_VALUE.match(text, end)):
        return _span(field)
    if nested := _NESTED.match(text, end):
        return nested.end(), _end_of_nested(text, nested.end(), steps)
    found = next(filter(None, (pattern.match(text, end) for pattern in _VALUES)), None)
    if found is None and tag.startswith((b"<input", b"<meta")) and b">" not in tag:
        attribute = _TAG_VALUE.search(text, end - len(tag), end + _NEAR_BYTES)
        if attribute and b">" not in text[end : attribute.start()]:
            found = _TAG_VALUE.match(text, attribute.start())
    return _span(found)


def _span(found: re.Match[bytes] | None) -> Span | None:
    return None if found is None else found.span(found.lastindex or 0)


def _end_of_nested(text: bytes, start: int, steps: Iterator[int]) -> int:
    """Return the end of the JSON array or object that begins at `start`."""
    depth = 0
    for token, _ in zip(_NESTING.finditer(text, start), steps, strict=False):
        depth += (token[0] in (b"[", b"{")) - (token[0] in (b"]", b"}"))
        if depth == 0:
            return token.end()
    return len(text)
