"""The evidence of a disputed vote as it leaves a server's host: decoded, masked, and then cut.

A server runs this module as a child process for each job; `server.control.evidence` explains why. Everything except
`main` is pure, and the operator's tools use it to read the results.

No single server need hold both sides of a dispute. Each therefore describes a masked text by the digests of its blocks
and sends one block. The reader finds the first block that differs, and asks for that one.
"""

import codecs
import os
import re
import resource
import sys
import zlib
from contextlib import suppress
from hashlib import blake2s
from itertools import islice
from typing import NamedTuple

import msgspec

from exec_wrapper.protocol import groups, streams
from exec_wrapper.protocol.checked_requests import without_mark
from exec_wrapper.protocol.operator_requests import COMMAND, EXIT_STATUS_HEADER, PREFIX, decode_operator_request
from exec_wrapper.stores.labels import describe_update
from replica_manager.admin.disputes.nfs_evidence import nfs_request
from replica_manager.admin.disputes.sql_evidence import SqlEvidence, is_sql
from replica_manager.admin.disputes.stream_evidence import LINE, StreamEvidence
from replica_manager.admin.masking import KNOWN_BYTES, KNOWN_MAX, credentials_in, marker, mask
from replica_manager.protocol.control_messages import (
    EXAMINED_BYTES_MAX,
    MASKING_TIMEOUT_S,
    RESPONSE_BYTES_MAX,
    MaskDispute,
    MaskRequestLines,
)

BLOCK_BYTES = 16 * 1024
CONTEXT_BYTES = 2048
"""Sent on both sides of a block."""
HEAD_BYTES_MAX = 64 * 1024
CHUNKS_MAX = 50_000
PLACES_MAX = 500
LABEL_BYTES_MAX = 200
MEMORY_BYTES_MAX = 4 * 1024 * 1024 * 1024
"""The address space of the child process. It holds a few copies of each examined reply and update."""
NOBODY = 65534
"""The user and group id of the child process if the server runs as root."""

_FIRST_LINE = re.compile(rb"HTTP/1\.[01] |[A-Z_-]{1,32} \S+ HTTP/1\.[01]\r\n")
_CHUNK_SIZE = re.compile(rb"(?:\r\n)?([0-9A-Fa-f]{1,16})[^\r\n]{0,1024}\r\n")
_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS
_GZIP_MAGIC = b"\x1f\x8b"
_COMMAND = PREFIX + COMMAND.encode()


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
    """`head` (empty unless the reply is HTTP, or answers an NFS READ), `body` and `update`."""
    places: dict[str, str] = {}
    """For an update of the generic adapter: a digest of each changed row or file, by its masked label."""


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


def main() -> None:
    """Give up all privileges, read one job from the standard input, and write its result as JSON."""
    decoder = msgspec.msgpack.Decoder(MaskDispute | MaskRequestLines)
    codecs.lookup("unicode_escape")  # labels need this codec, and no module can be loaded after `confine`
    confine()
    job = decoder.decode(sys.stdin.buffer.read())
    result = _mask_dispute(job) if isinstance(job, MaskDispute) else _mask_lines(job)
    sys.stdout.buffer.write(msgspec.json.encode(result))


def confine() -> None:
    """Become the user `nobody`, and lose the ability to open files, create sockets and start processes.

    A process that may not change its user gets only the limits. That is the case without root, and for a root without
    capabilities or in a user namespace that has no other user.
    """
    with suppress(OSError):
        os.setgid(NOBODY)
        os.setgroups([])
    with suppress(OSError):
        os.setuid(NOBODY)
    os.nice(10)  # a viewer must not be able to slow the service down
    for kind, wanted in (
        (resource.RLIMIT_NOFILE, 0),
        (resource.RLIMIT_NPROC, 0),
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_AS, MEMORY_BYTES_MAX),
        (resource.RLIMIT_FSIZE, RESPONSE_BYTES_MAX),
        (resource.RLIMIT_CPU, MASKING_TIMEOUT_S),  # ends the process even if its server has died
    ):
        inherited = resource.getrlimit(kind)[1]
        limit = wanted if inherited == resource.RLIM_INFINITY else min(wanted, inherited)
        resource.setrlimit(kind, (limit, limit))


def _mask_dispute(job: MaskDispute) -> MaskedEvidence:
    values = {digest: (bytes(result.reply), bytes(result.update)) for digest, result in job.results.items()}
    masked = masked_evidence(job.request, values, job.key, job.block)
    for digest, result in job.results.items():  # the job has only the beginning of a large value
        masked.results[digest.hex()] = msgspec.structs.replace(
            masked.results[digest.hex()], reply_bytes=result.reply_bytes, update_bytes=result.update_bytes
        )
    return masked


def _mask_lines(job: MaskRequestLines) -> dict[int, bytes]:
    return {name: masked_request_line(request) for name, request in job.requests.items()}


def masked_evidence(
    request: bytes | None,
    values: dict[bytes, tuple[bytes, bytes]],
    key: bytes,
    block: int,
) -> MaskedEvidence:
    """Mask a request and the results for it.

    The arguments, input and output of a management command are masked whole, because only admins may see them.

    Args:
        request: the request or its beginning.
        values: the reply and update for each vote digest.
        key: a secret that all servers share, so that their markers are comparable.
        block: the index of the block to include of each part.
    """
    request = request and without_mark(request)
    sql = SqlEvidence(request or b"", key) if is_sql(request or b"", values.values()) else None
    visit = StreamEvidence(request, key) if request is None or request.startswith(streams.PREFIX) else None
    if sql:
        shown, known = mask(sql.request, key, sql.known), sql.known
    else:
        shown, known = (visit.request, visit.known) if visit and request else _masked_request(request or b"", key)
    nfs = nfs_request(request or b"")
    results = {}
    for digest, (reply, update) in values.items():
        examined, change = bytes(reply[:EXAMINED_BYTES_MAX]), bytes(update[:EXAMINED_BYTES_MAX])
        answer = _Message(b"", sql.reply(examined)) if sql else _decode(examined, key, EXAMINED_BYTES_MAX)
        if nfs:
            answer = _Message(*nfs.split_reply(examined))
        if shown.startswith((_COMMAND, LINE)) or (request is None and EXIT_STATUS_HEADER in answer.head):
            answer = _Message(answer.head, marker(answer.body, key))
        texts = _masked_parts(answer, sql.update(change) if sql else change, key, known)
        if visit and (events := visit.reply(examined)) is not None:
            texts["body"] = events
        parts = {name: _describe(text, block) for name, text in texts.items()}
        results[digest.hex()] = MaskedResult(len(reply), len(update), parts, _places(update, key, known))
    return MaskedEvidence(None if request is None else shown[:BLOCK_BYTES], results)


def masked_request_line(request: bytes) -> bytes:
    """Return the beginning of a request's first line, of its last SQL statement, or of its NFS call."""
    request = without_mark(request)
    if request.startswith(streams.PREFIX):
        return LINE
    if nfs := nfs_request(request):
        return mask(nfs.line)[:CONTEXT_BYTES]
    if is_sql(request):
        sql = SqlEvidence(request, b"")
        return mask(sql.line, known=sql.known)[:CONTEXT_BYTES]
    return mask(request[: 4 * CONTEXT_BYTES].partition(b"\r\n")[0])[:CONTEXT_BYTES]


def _masked_request(request: bytes, key: bytes) -> tuple[bytes, list[bytes]]:
    """Return the masked request, and the credentials in it."""
    if nfs := nfs_request(request):
        return mask(nfs.line, key) + b"\r\n" + nfs.sender, []
    if groups.is_envelope(request):
        masked, known = _masked_members(request, key, [])
        return masked_request_line(request) + masked, known
    if request.startswith(_COMMAND):
        # The service may repeat any argument or line of input, or the value in `name=value`, so all count as known.
        line, _, rest = request.partition(b"\r\n")
        command = decode_operator_request(request)
        words = (*command.arguments, *command.input.splitlines()) if command else ()
        values = (value.encode() for word in words for value in (word, word.partition("=")[2]))
        return line + b"\r\n" + marker(rest, key), [value for value in values if len(value) in KNOWN_BYTES][:KNOWN_MAX]
    head, body, is_form = _decode(request, key, HEAD_BYTES_MAX)
    known = credentials_in(head) + credentials_in(body, is_form=is_form)
    return mask(head, key, known) + mask(body, key, known, is_form=is_form), known


def _masked_members(data: bytes, key: bytes, known: list[bytes]) -> tuple[bytes, list[bytes]]:
    """Mask each message in an envelope or its reply. Return them, and the credentials that are known afterwards."""
    members = [_decode(message, key, EXAMINED_BYTES_MAX // groups.MEMBERS_MAX) for message in groups.messages_in(data)]
    for head, body, is_form in members:
        known = known + credentials_in(head) + credentials_in(body, is_form=is_form)
    texts = (mask(head, key, known) + mask(body, key, known, is_form=is_form) for head, body, is_form in members)
    return b"".join(b"\r\n-- member %d --\r\n%s" % numbered for numbered in enumerate(texts, 1)), known


def _masked_parts(reply: _Message, update: bytes, key: bytes, known: list[bytes]) -> dict[str, bytes]:
    if not reply.head and groups.decode_replies(reply.body):
        body, known = _masked_members(reply.body, key, known)
        return {"head": b"", "body": body, "update": mask(update, key, known)}
    known = known + credentials_in(reply.head)
    return {
        "head": mask(reply.head, key, known),
        "body": mask(reply.body, key, known, is_form=reply.is_form),
        "update": mask(update, key, known),
    }


def _places(update: bytes, key: bytes, known: list[bytes]) -> dict[str, str]:
    """Return `MaskedResult.places`, as far as the update can be decoded."""
    places = {}
    # The update may come from another adapter or from a faulty domain.
    with suppress(Exception):
        for label, value in islice(describe_update(bytes(update[:EXAMINED_BYTES_MAX])), PLACES_MAX):
            masked = mask(label.encode(errors="replace"), key, known)[:LABEL_BYTES_MAX]
            places[masked.decode(errors="replace")] = blake2s(value, digest_size=8, key=key[:32]).hexdigest()
    return places


def _describe(text: bytes, block: int) -> MaskedText:
    blocks = (text[start : start + BLOCK_BYTES] for start in range(0, len(text), BLOCK_BYTES))
    digests = [blake2s(block, digest_size=8).hexdigest() for block in blocks]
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


if __name__ == "__main__":
    main()
