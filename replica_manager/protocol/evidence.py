"""The evidence of a disputed vote as it leaves a server: decoded, masked, and then cut. Pure.

No single server need hold both sides of a dispute. Each therefore describes a masked text by the digests of its blocks
and sends one block. The reader finds the first block that differs, and asks for that one.
"""

import re
import zlib
from hashlib import blake2s
from typing import NamedTuple

import msgspec

from replica_manager.protocol.masking import credentials_in, marker, mask

BLOCK_BYTES = 16 * 1024
CONTEXT_BYTES = 2048
"""Sent on both sides of a block."""
EXAMINED_BYTES_MAX = 32 * 1024 * 1024
"""How much of a reply or an update is compared, before and after decompression."""
HEAD_BYTES_MAX = 64 * 1024
CHUNKS_MAX = 50_000

_FIRST_LINE = re.compile(rb"HTTP/1\.[01] |[A-Z_-]{1,32} \S+ HTTP/1\.[01]\r\n")
_CHUNK_SIZE = re.compile(rb"(?:\r\n)?([0-9A-Fa-f]{1,16})[^\r\n]{0,1024}\r\n")
_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS
_GZIP_MAGIC = b"\x1f\x8b"


class MaskedText(msgspec.Struct, frozen=True):
    """One part of a result, after masking."""

    size: int
    block_digests: list[str]
    start: int
    """The offset of `window`."""
    window: bytes
    """The requested block with its context."""


class MaskedResult(msgspec.Struct, frozen=True):
    """A reply and an update for which some domain voted."""

    reply_bytes: int
    update_bytes: int
    parts: dict[str, MaskedText]
    """`head` (empty unless the reply is HTTP), `body` and `update`."""


class MaskedEvidence(msgspec.Struct, frozen=True):
    """What one server holds of a dispute."""

    request: bytes | None
    """The beginning of the request; None if the server had already released it."""
    results: dict[str, MaskedResult]
    """By vote digest."""


class _Message(NamedTuple):
    head: bytes
    body: bytes
    is_form: bool = False


def masked_evidence(
    request: bytes | None, values: dict[bytes, tuple[bytes, bytes]], key: bytes, block: int
) -> MaskedEvidence:
    """Mask a request and the results for it.

    Args:
        request: the request or its beginning.
        values: the reply and update for each vote digest.
        key: a secret that all servers share, so that their markers are comparable.
        block: the index of the block to include of each part.
    """
    asked = _decode(request or b"", key, HEAD_BYTES_MAX)
    known = credentials_in(asked.head) + credentials_in(asked.body, is_form=asked.is_form)
    results = {digest.hex(): _masked_result(*value, key, known, block) for digest, value in values.items()}
    shown = mask(asked.head, key, known) + mask(asked.body, key, known, is_form=asked.is_form)
    return MaskedEvidence(None if request is None else shown[:BLOCK_BYTES], results)


def masked_request_line(request: bytes) -> bytes:
    """Return the beginning of a request's first line."""
    return mask(request[: 4 * CONTEXT_BYTES].partition(b"\r\n")[0])[:CONTEXT_BYTES]


def _masked_result(reply: bytes, update: bytes, key: bytes, known: list[bytes], block: int) -> MaskedResult:
    head, body, is_form = _decode(bytes(reply[:EXAMINED_BYTES_MAX]), key, EXAMINED_BYTES_MAX)
    known = known + credentials_in(head)
    parts = {
        "head": _describe(mask(head, key, known), block),
        "body": _describe(mask(body, key, known, is_form=is_form), block),
        "update": _describe(mask(bytes(update[:EXAMINED_BYTES_MAX]), key, known), block),
    }
    return MaskedResult(len(reply), len(update), parts)


def _describe(text: bytes, block: int) -> MaskedText:
    blocks = (text[start : start + BLOCK_BYTES] for start in range(0, len(text), BLOCK_BYTES))
    digests = [blake2s(one, digest_size=8).hexdigest() for one in blocks]
    start = max(0, block * BLOCK_BYTES - CONTEXT_BYTES)
    return MaskedText(len(text), digests, start, text[start : (block + 1) * BLOCK_BYTES + CONTEXT_BYTES])


def _decode(data: bytes, key: bytes, bytes_max: int) -> _Message:
    """Split an HTTP message, and remove the encodings of its body. Any other data is a body without a head.

    A body that cannot be decoded is masked whole: a reader might decode it and find credentials.
    """
    end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX)
    if end < 0 or not _FIRST_LINE.match(data):
        return _Message(b"", data)
    head, body = data[: end + 4], data[end + 4 :]
    lines = (line.partition(b":") for line in head.lower().split(b"\r\n"))
    headers = {name: value.strip() for name, _, value in lines}
    if b"chunked" in headers.get(b"transfer-encoding", b""):
        body = _join_chunks(body)
    if body and (headers.get(b"content-encoding", b"identity") != b"identity" or body.startswith(_GZIP_MAGIC)):
        try:
            body = zlib.decompressobj(_GZIP_OR_ZLIB).decompress(body, bytes_max)
        except zlib.error:
            body = marker(body, key)
    return _Message(head, body, b"x-www-form-urlencoded" in headers.get(b"content-type", b""))


def _join_chunks(data: bytes) -> bytes:
    """Return the content of the leading chunks that are well formed."""
    chunks: list[bytes] = []
    position = 0
    while len(chunks) < CHUNKS_MAX and (line := _CHUNK_SIZE.match(data, position)) and (size := int(line[1], 16)):
        position = min(line.end() + size, len(data))
        chunks.append(data[line.end() : position])
    return b"".join(chunks)
