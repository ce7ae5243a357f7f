"""A minimal gRPC client for the only request that the benchmark sends to etcd. Does no I/O.

Clients share the processors with the members. With 64 puts in flight, grpcio needs seven times the CPU time of this
client, which costs about as much as the cell's clients. It never decodes headers: a put has succeeded if
its stream carries a response message before it ends.

Source: etcd 3.4, `rpc.proto`: `message PutRequest { bytes key = 1; bytes value = 2; … }`; protobuf's encoding guide;
        "gRPC over HTTP2"; RFC 9113 (HTTP/2); RFC 7541 (HPACK).
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass

from benchmarks.harness.load.results import LoadFailed

PUT = b"/etcdserverpb.KV/Put"
_KEY_TAG = b"\x0a"
_VALUE_TAG = b"\x12"

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4
INITIAL_WINDOW_SETTING = 4
WINDOW_BYTES = 65_535
FRAME_BYTES_MAX = 16_384
_HEAD = struct.Struct(">IBI")
"""The length (24 bits) and type of a frame, its flags, and its stream."""
_FIRST_HEADERS = b"\x83\x86\x44%c%b\x41\x04etcd\x5f\x10application/grpc\x40\x02te\x08trailers" % (len(PUT), PUT)
"""`POST`, `http`, and four fields that enter the dynamic table: path, authority, content type and `te`."""
_LATER_HEADERS = b"\x83\x86\xc1\xc0\xbf\xbe"
"""The same fields, by their indexes."""


def put_request(key: bytes, value: bytes) -> bytes:
    """Return an encoded `PutRequest`."""
    return _KEY_TAG + varint(len(key)) + key + _VALUE_TAG + varint(len(value)) + value


def varint(number: int) -> bytes:
    """Return a base-128 varint."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    """Return an HTTP/2 frame."""
    return _HEAD.pack(len(body) << 8 | kind, flags, stream) + body


@dataclass(slots=True)
class _Unsent:
    """The rest of a request that waits for flow control."""

    data: bytes
    credit_bytes: int = 0
    """The stream's window, minus the initial window, which the server may change at any time."""


class PutConnection:
    """The client's side of one HTTP/2 connection, with any number of puts in flight."""

    def __init__(self) -> None:
        """Begin the connection; `take_output` returns the preface."""
        self._output = [PREFACE, frame(SETTINGS, 0, 0)]
        self._input = b""
        self._next_stream = 1
        self._unsent: dict[int, _Unsent] = {}
        self._answered: set[int] = set()
        self._window_bytes = self._initial_window_bytes = WINDOW_BYTES
        self._received_bytes = 0

    def put(self, key: bytes, value: bytes) -> int:
        """Queue a put, and return the id of its stream."""
        stream, message = self._next_stream, put_request(key, value)
        self._next_stream += 2
        self._output.append(frame(HEADERS, END_HEADERS, stream, _FIRST_HEADERS if stream == 1 else _LATER_HEADERS))
        self._unsent[stream] = _Unsent(struct.pack(">BI", 0, len(message)) + message)
        return stream

    def take_output(self) -> bytes:
        """Return the bytes that flow control allows to be sent now."""
        for stream, rest in list(self._unsent.items()):
            while rest.data and (size := self._sendable_bytes(rest)) > 0:
                piece, rest.data = rest.data[:size], rest.data[size:]
                self._window_bytes -= size
                rest.credit_bytes -= size
                self._output.append(frame(DATA, 0 if rest.data else END_STREAM, stream, piece))
            if not rest.data:
                del self._unsent[stream]
        output, self._output = self._output, []
        return b"".join(output)

    def _sendable_bytes(self, rest: _Unsent) -> int:
        return min(len(rest.data), FRAME_BYTES_MAX, self._window_bytes, self._initial_window_bytes + rest.credit_bytes)

    def feed(self, data: bytes) -> list[int]:
        """Take bytes from the server, and return the streams whose puts they acknowledge.

        Raises:
            LoadFailed: etcd refused a put, or is closing the connection.
        """
        acknowledged = []
        for kind, flags, stream, body in self._frames(data):
            if kind == DATA:
                self._answered.add(stream)
                self._count_received(len(body))
            elif kind == HEADERS and flags & END_STREAM:
                if stream not in self._answered:
                    raise LoadFailed("etcd refused a request")
                self._answered.remove(stream)
                acknowledged.append(stream)
            elif kind != HEADERS:
                self._control(kind, flags, stream, body)
        return acknowledged

    def _frames(self, data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
        data, start = self._input + data, 0
        while len(data) >= start + _HEAD.size:
            length_and_kind, flags, stream = _HEAD.unpack_from(data, start)
            end = start + _HEAD.size + (length_and_kind >> 8)
            if end > len(data):
                break
            yield length_and_kind & 0xFF, flags, stream, data[start + _HEAD.size : end]
            start = end
        self._input = data[start:]

    def _count_received(self, size_bytes: int) -> None:
        self._received_bytes += size_bytes
        if self._received_bytes > WINDOW_BYTES // 2:
            self._output.append(frame(WINDOW_UPDATE, 0, 0, self._received_bytes.to_bytes(4)))
            self._received_bytes = 0

    def _control(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == WINDOW_UPDATE and stream == 0:
            self._window_bytes += int.from_bytes(body)
        elif kind == WINDOW_UPDATE and stream in self._unsent:
            self._unsent[stream].credit_bytes += int.from_bytes(body)
        elif kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", body))
            self._initial_window_bytes = settings.get(INITIAL_WINDOW_SETTING, self._initial_window_bytes)
            self._output.append(frame(SETTINGS, ACK, 0))
        elif kind == PING and not flags & ACK:
            self._output.append(frame(PING, ACK, 0, body))
        elif kind == GO_AWAY or (kind == RESET and any(body)):
            raise LoadFailed(f"etcd ended a request or the connection: {body!r}")
