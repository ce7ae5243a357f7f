"""The control socket protocol: one line of JSON per message.

Request: `{"id": 1, "method": "status", "params": {}}`.
Response: `{"id": 1, "result": …}`, or `{"id": 1, "error": {"code", "message", "hint"}}`.
Stream: any number of `{"id": 1, "item": …}`, followed by `{"id": 1, "end": true}` or an error.

The module also has the jobs that a server passes to the child process that masks the evidence of disputes.
"""

from typing import Any

import msgspec

REQUEST_BYTES_MAX = 64 * 1024
"""Size limit of a request, which contains only a few numbers and names."""
RESPONSE_BYTES_MAX = 16 * 1024 * 1024
"""Size limit of a response. Both sides enforce the limits, so that neither can make the other buffer without bound."""


class Request(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request from an operator's command."""

    id: int
    """Chosen by the client; repeated in every response."""
    method: str
    params: dict[str, Any] = {}


class Failure(msgspec.Struct, frozen=True):
    """The error in a response."""

    code: str
    message: str
    hint: str = ""


class Response(msgspec.Struct, frozen=True, omit_defaults=True):
    """One response; exactly one of `result`, `error`, `item` and `end` is set."""

    id: int
    """The id of the request; 0 if the request could not be parsed."""
    result: Any | msgspec.UnsetType = msgspec.UNSET
    error: Failure | msgspec.UnsetType = msgspec.UNSET
    item: Any | msgspec.UnsetType = msgspec.UNSET
    end: bool = False


class GarbageRequest(Exception):
    """Raised when a client sends a line that is not a valid request. The connection is closed."""


def decode_request(line: bytes) -> Request:
    """Parse the request in `line`.

    Raises:
        GarbageRequest: the line is not a valid request.
    """
    try:
        return _decoder.decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise GarbageRequest(f"not a request: {error}") from error


def encode(message: Request | Response) -> bytes:
    """Encode `message` as one line. Values that JSON cannot represent are converted to strings."""
    return msgspec.json.encode(message, enc_hook=str) + b"\n"


_decoder = msgspec.json.Decoder(Request)


# -- jobs for the process that masks evidence -------------------------------------------------------------------

EXAMINED_BYTES_MAX = 32 * 1024 * 1024
"""How much of a disputed reply or update is compared, before and after decompression."""
MASKING_TIMEOUT_S = 60


class DisputedResult(msgspec.Struct, frozen=True):
    """The first `EXAMINED_BYTES_MAX` of a reply and of an update, and their whole sizes."""

    reply: memoryview
    update: memoryview
    reply_bytes: int
    update_bytes: int


class MaskDispute(msgspec.Struct, frozen=True, tag=True):
    """The job for the method `dispute`. The fields are the arguments of `admin.disputes.evidence.masked_evidence`."""

    request: bytes | None
    results: dict[bytes, DisputedResult]
    key: bytes
    block: int


class MaskRequestLines(msgspec.Struct, frozen=True, tag=True):
    """The job for the method `disputes`. The result has the masked first line of each request under the same number."""

    requests: dict[int, bytes]
