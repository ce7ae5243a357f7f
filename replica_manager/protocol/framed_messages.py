"""The framed client protocol: a 4-byte big-endian length, then one msgpack array that starts with a tag.

A connection may carry many clients. Each client numbers its requests from 1 and has at most one outstanding. A request
that is repeated with the same number and payload, even to another server, is answered without being executed again.
"""

import msgspec

from exec_wrapper.protocol import checked_requests, groups, streams
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.large_values import (
    LARGE_BYTES,
    MemoryBuffer,
    NewBuffer,
    ValueBuffer,
    decode_in_place,
    encode_in_parts,
    is_view,
)

LENGTH_BYTES = 4
HEADER_BYTES_MAX = 256
"""Space reserved for the fields around a payload."""


class _FramedMessage(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Base class: every message is encoded as a tagged msgpack array."""


class OpenClient(_FramedMessage, frozen=True, tag=1):
    """Client → server: request a client id."""

    token: int
    """Returned in `ClientOpened`."""


class Request(_FramedMessage, frozen=True, tag=2):
    """Client → server: execute a request, or repeat its reply if it was already executed."""

    client: bytes
    number: int
    payload: bytes


class ClientOpened(_FramedMessage, frozen=True, tag=3):
    """Server → client: the new client id; empty if the cell cannot issue one now."""

    token: int
    client: bytes


class Reply(_FramedMessage, frozen=True, tag=4):
    """Server → client: the outcome of a request, and its reply."""

    client: bytes
    number: int
    outcome: int
    """A value of `replica_manager.protocol.requests.Outcome`."""
    payload: bytes


class ListServers(_FramedMessage, frozen=True, tag=5):
    """Client → server: ask where the servers are. Use a connection of its own."""


class ServerList(_FramedMessage, frozen=True, tag=6):
    """Server → client: the reply to `ListServers`."""

    addresses: dict[int, Address]
    """Server id → framed address, for the sender and for the servers to which it has a link now.

    Empty while the sender is cut off from the majority of the members.
    """


class Admission(_FramedMessage, frozen=True, tag=7):
    """Server → proxy: the first message over TLS, and never sent in plain text."""

    refusal: str
    """Why the server is closing the connection; empty if it accepts the proxy."""


class Ordered(_FramedMessage, frozen=True, tag=8):
    """Server → client: the sequence number of a request, just before its `Reply`. See `WANTS_SEQUENCES`."""

    client: bytes
    number: int
    sequence: int


class Authenticated(_FramedMessage, frozen=True, tag=9):
    """Proxy → server: a `Request` whose payload has the mark of a checked request. Only after `OPEN_SESSION`."""

    client: bytes
    number: int
    payload: bytes
    code: bytes
    """Authenticates the other fields; see `front_sessions`."""


WANTS_SEQUENCES = Request(b"sequences", 0, b"")
"""Client → server: send `Ordered` on this connection.

It has the form of an invalid request.
"""

IS_RUNNING = b"is running"
"""Client → server, as `Request(IS_RUNNING, 0, client id)`: is this client's request merely slow?

If it is, the server sends `Reply(IS_RUNNING, 0, ANSWERED, client id)`, and otherwise nothing.
"""

TAKES_GROUPS = Request(b"takes groups", 0, groups.PREFIX)
"""Proxy → server: may this connection send envelopes of grouped writes?

The `Reply` has the outcome `ANSWERED` if so.
"""

TAKES_STREAMS = Request(b"takes streams", 0, streams.PREFIX)
"""Proxy → server: may this connection tag requests and send visits?

The `Reply` has the outcome `ANSWERED` if so. It comes again when that changes, and with the text of each `Ring`.
"""

OPEN_SESSION = b"open session"
"""Proxy → server, as `Request(OPEN_SESSION, 0, checked_requests.PREFIX + opening)`; see `front_sessions`.

The `Reply` has the server's answer.
"""

TAKES_CHECKED = Request(b"takes checked", 0, checked_requests.PREFIX)
"""Proxy → server, in a session: which checked requests does the cell take? The `Reply` has their prefix, or nothing."""

ToServer = OpenClient | Request | Authenticated
ToClient = ClientOpened | Reply

_encoder = msgspec.msgpack.Encoder()
_to_server: msgspec.msgpack.Decoder[ToServer | ListServers] = msgspec.msgpack.Decoder(ToServer | ListServers)
_to_client: msgspec.msgpack.Decoder[ToClient] = msgspec.msgpack.Decoder(ToClient)
_to_asking_client: msgspec.msgpack.Decoder[ToClient | Ordered] = msgspec.msgpack.Decoder(ToClient | Ordered)
_DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class FramedError(Exception):
    """Raised when the other side sends bytes that are not a valid frame. The connection must be closed."""

    bodies: tuple[bytes, ...] = ()
    """The complete frames before the invalid bytes that no earlier call has returned."""


def encode(message: ToServer | ToClient | ListServers | ServerList | Admission | Ordered) -> bytes:
    """Return the frame of `message`, length included."""
    body = _encoder.encode(message)
    return len(body).to_bytes(LENGTH_BYTES) + body


def frame_parts(message: ToServer | ToClient | ServerList | Ordered) -> list[bytes]:
    """Return the same as `encode` in consecutive parts; a large payload is one of them, and is not copied."""
    if not isinstance(message, (Reply, Request, Authenticated)) or len(message.payload) <= LARGE_BYTES:
        return [encode(message)]
    parts = encode_in_parts(message)
    return [sum(map(len, parts)).to_bytes(LENGTH_BYTES), *parts]


class FrameSplitter:
    """Splits a byte stream into the bodies of length-prefixed frames."""

    def __init__(self, frame_bytes_max: int, new_buffer: NewBuffer = MemoryBuffer) -> None:
        """Accept frames of at most `frame_bytes_max` bytes; `new_buffer` collects a large one while it arrives."""
        self._new_buffer = new_buffer
        self._large: ValueBuffer | None = None
        self._large_bytes = 0
        self._frame_bytes_max = frame_bytes_max
        self._buffer = bytearray()

    @property
    def pending_bytes(self) -> int:
        """Number of bytes received of the incomplete frame."""
        return len(self._buffer) if self._large is None else LENGTH_BYTES + len(self._large)

    @property
    def spooled_bytes(self) -> int:
        """Number of pending bytes that are on disk instead of in memory."""
        return 0 if self._large is None else len(self._large) - self._large.memory_bytes

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes; return the bodies of the frames that are now complete.

        Raises:
            FramedError: a frame exceeds the limit. The error's `bodies` are the complete frames before it.
        """
        size = int.from_bytes(data[:LENGTH_BYTES])
        if len(data) - LENGTH_BYTES == size <= self._frame_bytes_max and not self._buffer and self._large is None:
            return [bytes(data[LENGTH_BYTES:])]  # the usual case, with one copy instead of three
        bodies: list[bytes] = []
        if self._large is not None:
            missing = self._large_bytes - len(self._large)
            self._large.append(data[:missing])
            if len(data) < missing:
                return bodies
            bodies.append(self._large.value())
            self._large, data = None, data[missing:]
        buffer = self._buffer
        buffer += data
        position, end = 0, len(buffer)
        while end - position >= LENGTH_BYTES:
            size = int.from_bytes(buffer[position : position + LENGTH_BYTES])
            if size > self._frame_bytes_max:
                error = FramedError(f"a frame of {size} bytes exceeds the limit of {self._frame_bytes_max} bytes")
                error.bodies = tuple(bodies)
                raise error
            stop = position + LENGTH_BYTES + size
            if stop > end:
                if size > LARGE_BYTES:
                    self._large, self._large_bytes = self._new_buffer(), size
                    self._large.append(bytes(buffer[position + LENGTH_BYTES :]))
                    position = end
                break
            bodies.append(bytes(buffer[position + LENGTH_BYTES : stop]))
            position = stop
        del buffer[:position]
        return bodies


def decode_to_server(body: bytes) -> ToServer | ListServers:
    """Return the client's message.

    Raises:
        FramedError: not a message of this protocol.
    """
    try:
        return decode_in_place(_to_server.decode, body) if is_view(body) else _to_server.decode(body)
    except _DECODE_ERRORS as error:
        raise FramedError(str(error)) from error


def decode_to_client(body: bytes) -> ToClient:
    """Return the server's message.

    Raises:
        FramedError: not a message of this protocol.
    """
    try:
        return decode_in_place(_to_client.decode, body) if is_view(body) else _to_client.decode(body)
    except _DECODE_ERRORS as error:
        raise FramedError(str(error)) from error


def decode_with_sequences(body: bytes) -> ToClient | Ordered:
    """Like `decode_to_client`, for a client that has sent `WANTS_SEQUENCES`."""
    try:
        return decode_in_place(_to_asking_client.decode, body) if is_view(body) else _to_asking_client.decode(body)
    except _DECODE_ERRORS as error:
        raise FramedError(str(error)) from error
