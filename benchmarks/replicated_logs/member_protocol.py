"""The minimal client protocol of the SPARE and PySyncObj members. Does no I/O.

A message is `length (4 bytes) ‖ number (4 bytes) ‖ body`, where the length counts the number and the body. The body of
a request is its payload. The reply has the same number, and its body is empty or `REFUSED`. A request with the number
`STATUS` returns the member's status as a JSON object.
"""

import struct

STATUS = 0xFFFF_FFFF
REFUSED = b"!"
_HEADER = struct.Struct(">II")
_LENGTH = struct.Struct(">I")
MESSAGE_BYTES_MAX = 1024 * 1024
"""A greater length means that the stream is corrupt or uses another protocol."""


def encode(number: int, body: bytes = b"") -> bytes:
    """Return the bytes of one message."""
    return _HEADER.pack(4 + len(body), number) + body


class MessageReader:
    """Splits a byte stream into messages."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Add received bytes, and return each message that is now complete as `(number, body)`.

        Raises:
            ValueError: a length is below 4 or above `MESSAGE_BYTES_MAX`.
        """
        data = self._rest + data if self._rest else data
        messages, start, end = [], 0, len(data)
        while end - start >= 4:
            (length,) = _LENGTH.unpack_from(data, start)
            if not 4 <= length <= MESSAGE_BYTES_MAX:
                raise ValueError(f"invalid message length: {length} bytes")
            if end - start < 4 + length:
                break
            (number,) = _LENGTH.unpack_from(data, start + 4)
            messages.append((number, data[start + 8 : start + 4 + length]))
            start += 4 + length
        self._rest = data[start:]
        return messages
