"""Turns an SQL request into a labelled payload. No I/O."""

import json
import re
from base64 import b64encode
from functools import lru_cache

from exec_wrapper.protocol.sql import extras, requests, wire
from exec_wrapper.protocol.sql.kinds import ToServer
from exec_wrapper.protocol.sql.requests import Request
from exec_wrapper.protocol.sql.signing import SIGNATURE_HEADER, signed_data
from exec_wrapper.protocol.wire import UNVOTED_PREFIX
from images.services.front_key import signing_keys
from replica_manager.protocol.requests import LABEL_HEADER

_LABEL_BYTES_MAX = 120
_TEXT_INDEXES = {ToServer.QUERY: 0, ToServer.PARSE: 1, requests.REPARSE: 2}
"""That many strings precede the SQL text of a message."""
_BEFORE_VALUES = re.compile(
    rb"""(?: \s | --[^\n\r]*+ | /\*[^*/]*\*/ )*
    ( (?:select|with|table|insert|update|delete|merge|call)\b (?:[a-z_]\w*+ | "\w++" | [\s,.*()])* | [a-z]*+ )""",
    re.IGNORECASE | re.VERBOSE,
)
"""The start of a statement, up to its first constant or operator. In other commands, a bare word can be a value."""


class Signer:
    """Has the proxy's private keys."""

    def __init__(self, front_key: bytes) -> None:
        self._keys = signing_keys(front_key)
        self._earlier_steps = b""
        """Of the last transcript. The next one usually continues it, so they need not be parsed again."""

    def encode(self, request: Request) -> bytes:
        """Return the payload, signed with each key."""
        texts = self._last_texts(request.tail) if request.session else []
        plain = request.encode()
        data = signed_data(plain)
        line, rest = plain.split(b"\r\n", 1)
        if request.action == extras.LOOK_UP:
            line = UNVOTED_PREFIX.rstrip()
        signatures = [SIGNATURE_HEADER + b": " + b64encode(key.sign(data)) for key in self._keys]
        return b"\r\n".join([line, *_labels(request, texts), *signatures, rest])

    def encode_unsigned(self, request: Request) -> bytes:
        """Return what follows the mark of a checked request."""
        return request.encode(_labels(request, self._last_texts(request.tail) if request.session else []))

    def _last_texts(self, transcript: bytes) -> list[bytes]:
        """Return the SQL texts of the last step."""
        texts: list[bytes] = []
        start = offset = len(self._earlier_steps) if transcript.startswith(self._earlier_steps + requests.STEP) else 0
        for kind, body in wire.read_messages([transcript[start:]]):
            if kind == requests.STEP:
                texts, start = [], offset
            elif kind in _TEXT_INDEXES:
                index = _TEXT_INDEXES[kind]
                texts += body.split(b"\0", index + 1)[index : index + 1]
            offset += wire.HEAD.size + len(body)
        self._earlier_steps = transcript[:start]
        return texts


def _labels(request: Request, texts: list[bytes]) -> list[bytes]:
    labels = [_label(request.session, texts)] if request.session else []
    labels += [b"statements of writers; see pg_stat_activity"] if request.sharing == requests.IN_ROUND else []
    return [LABEL_HEADER + b": " + label for label in labels]


def _label(session: bytes, texts: list[bytes]) -> bytes:
    """Events and the unauthenticated `/healthz` show this, so it has no values."""
    found = _BEFORE_VALUES.match(texts[-1], 0, 1024) if texts else None
    words = [_role(session) + b":", *(found[1].split() if found else ())]
    return b" ".join(words)[:_LABEL_BYTES_MAX] + b"..."


@lru_cache(16)
def _role(session: bytes) -> bytes:
    return re.sub(r"[^!-~]", "?", json.loads(session)[0].get("user", "")).encode()
