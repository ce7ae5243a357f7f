"""Turns an SQL request into a labelled payload. Images of every release accept its signed form. No I/O."""

import json
import re
from base64 import b64encode
from functools import lru_cache
from typing import NamedTuple

from exec_wrapper.protocol.sql import extras, requests, wire
from exec_wrapper.protocol.sql.kinds import ToServer
from exec_wrapper.protocol.sql.requests import Request
from exec_wrapper.protocol.sql.signing import SIGNATURE_HEADER, signed_data
from exec_wrapper.protocol.sql.statements import shape, split
from exec_wrapper.protocol.wire import UNVOTED_PREFIX
from images.services.front_key import front_secrets, signing_keys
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
_LOCAL_NAME = re.compile(
    rb"\b(pg_stat(?:io)?_\w+|pg_stats(?:_\w+)?|pg_locks|txid_(?:current\w*|status)|pg_current_(?:xact_id|snapshot|wal)\w*"
    rb"|pg_(?:postmaster_start_time|conf_load_time|export_snapshot|cancel_backend|terminate_backend|relation_file\w+)"
    rb"|pg_blocking_pids|setseed)\b"
)
"""What the shim refuses or replaces. Images of release 0.3.0 would execute it."""


class Payload(NamedTuple):
    """An encoded request."""

    data: bytes
    local_name: str
    """If not empty, images of release 0.3.0 refuse the request, because it has this name or command."""


class Signer:
    """Has the proxy's private keys."""

    def __init__(self, front_key: bytes) -> None:
        self._secrets = front_secrets(front_key)
        self._keys = signing_keys(front_key)
        self._earlier_steps = b""
        """Of the last transcript. The next one usually continues it, so they need not be parsed again."""

    def encode(self, request: Request) -> Payload:
        """Images of release 0.3.0 ignore the headers, and check the authenticator in the body instead."""
        texts = self._last_texts(request.tail) if request.session else []
        local_name = "" if request.sharing else next(filter(None, map(_local_name, texts)), "")
        plain = request.encode(b"" if local_name else self._secrets[-1])
        data, (line, rest) = signed_data(plain), plain.split(b"\r\n", 1)
        line = UNVOTED_PREFIX.rstrip() if request.action == extras.LOOK_UP else line
        signatures = [SIGNATURE_HEADER + b": " + b64encode(key.sign(data)) for key in self._keys]
        return Payload(b"\r\n".join([line, *_labels(request, texts), *signatures, rest]), local_name)

    def encode_unsigned(self, request: Request) -> bytes:
        """Return what follows the mark of a checked request."""
        return request.encode(None, _labels(request, self._last_texts(request.tail) if request.session else []))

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


def _local_name(text: bytes) -> str:
    lowered = text.lower()
    if b"listen" in lowered or b"explain" in lowered:
        for outline in (shape(statement.tokens) for statement in split(text)):
            if outline.startswith(b"listen ") or extras.UNVOTED_EXPLAIN.match(outline):
                return "LISTEN" if outline.startswith(b"listen ") else "EXPLAIN with costs or ANALYZE"
    if not any(word in lowered for word in (b"pg_", b"txid_", b"setseed")) or not _LOCAL_NAME.search(lowered):
        return ""
    found = _LOCAL_NAME.search(b"".join(shape(statement.tokens) for statement in split(text)))
    return found[1][:63].decode() if found else ""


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
