"""Follows a reply that arrives in pieces, so that a listener can end it cleanly. No I/O."""

_HEAD_END = b"\r\n\r\n"
_CLOSE = 0x8
_SERVICE_RESTART = bytes([0x80 | _CLOSE, 2]) + (1012).to_bytes(2)
"""A closing frame. With this status, a client is expected to reconnect."""
_LENGTH_BYTES = {126: 2, 127: 8}
"""The size of the longer length that follows these short ones."""


class StreamedReply:
    """The output of one stream."""

    def __init__(self) -> None:
        self.has_head = False
        self.is_websocket = False
        self.is_endless = False
        """Whether it is a WebSocket or an event stream, whose client reconnects."""
        self.ends_with_connection = False
        """Whether it has neither a length nor chunks, as for a client with HTTP/1.0."""
        self._start = b""
        self._frames = _ServerFrames()

    def feed(self, data: bytes) -> bytes:
        """Take the next output, and return what the client gets. That is nothing before the head is complete."""
        body = data
        if not self.has_head:
            data = self._start + data
            head, found, body = data.partition(_HEAD_END)
            self._start = b"" if found else data
            if not found:
                return b""
            self.has_head, self.is_websocket = True, head.startswith(b"HTTP/1.1 101 ")
            self.is_endless = self.is_websocket or b"\r\ncontent-type: text/event-stream" in head.lower()
            self.ends_with_connection = head.endswith(b"\r\nConnection: close")
        if self.is_websocket:
            self._frames.feed(body)
        return data

    def farewell(self) -> bytes:
        """Return what the client gets before its connection is closed against the server's will."""
        return _SERVICE_RESTART if self.is_websocket and self._frames.may_close else b""


class _ServerFrames:
    """Finds the ends of a WebSocket's frames. Source: RFC 6455, section 5.2."""

    def __init__(self) -> None:
        self._header = b""
        self._missing_bytes = 0
        self._has_closed = False

    def feed(self, data: bytes) -> None:
        data, position = self._header + data, self._missing_bytes
        while position + 2 <= len(data):
            length = data[position + 1] & 0x7F
            end = position + 2 + _LENGTH_BYTES.get(length, 0)
            if end > len(data):
                break
            self._has_closed |= data[position] & 0x0F == _CLOSE
            position = end + (int.from_bytes(data[position + 2 : end]) if length in _LENGTH_BYTES else length)
        self._header, self._missing_bytes = data[position:], max(position - len(data), 0)

    @property
    def may_close(self) -> bool:
        """Whether the server has sent no closing frame, and has not stopped inside a frame."""
        return not (self._has_closed or self._header or self._missing_bytes)
