"""Turns the bytes of successive connections into messages, and finds where each connection begins."""

from collections import deque

from exec_wrapper.protocol.framing import HELLO_BYTES, HELLO_PREFIX, FrameDecoder, decode_to_wrapper
from exec_wrapper.protocol.wire import Hello, ToWrapper, WireError


class Inbox:
    """The messages that the manager has sent and the session has not handled. Input before a `Hello` is ignored."""

    def __init__(self) -> None:
        """Wait for the first `Hello`."""
        self.messages: deque[ToWrapper] = deque()
        self.error = ""
        """Why the input after `messages` is malformed; empty if it is not."""
        self._decoder: FrameDecoder[ToWrapper] | None = None
        self._stale = b""
        self._hello_again = HELLO_PREFIX
        """The first bytes of this manager's next `Hello`, which include the epoch of the current connection."""

    def feed(self, data: bytes) -> None:
        """Decode received bytes and append the messages."""
        data = self._find_hello(data) if self._decoder is None else self._cut_at_hello(data)
        if self._decoder is None:
            return
        try:
            self.messages.extend(self._decoder.feed(data))
        except WireError as error:
            self.messages.extend(error.messages)  # type: ignore[arg-type]  # they come from the same decoder
            self.error = str(error)

    def connected(self, hello: Hello) -> None:
        """Adopt the epoch and the frame limit of a new connection."""
        self._hello_again = HELLO_PREFIX + hello.epoch
        if self._decoder is not None:
            self._decoder.frame_bytes_max = hello.frame_bytes_max

    def disconnected(self) -> None:
        """Discard all input, and wait for the next `Hello`."""
        self._decoder = None
        self._stale = b""
        self.messages.clear()
        self.error = ""

    def _find_hello(self, data: bytes) -> bytes:
        """Discard input before the first `Hello`. Once that frame is complete, return the bytes from its start."""
        data = self._stale + data
        begin = data.find(HELLO_PREFIX)
        if begin < 0:
            self._stale = data[-(len(HELLO_PREFIX) - 1) :]
            return b""
        data = data[begin:]
        if len(data) < HELLO_BYTES:
            self._stale = data
            return b""
        self._stale = b""
        self._decoder = decode_to_wrapper()
        return data

    def _cut_at_hello(self, data: bytes) -> bytes:
        """Detect an unannounced reconnect: return `data` from the new `Hello` on, or all of it if there is none.

        On a virtio-serial port the wrapper can miss a disconnect, for example while the service is executing or the VM
        is paused. The stream may then contain half a frame, followed by the new `Hello`. Every read is therefore
        searched for that `Hello`, regardless of frame boundaries. A client cannot forge it in a payload, because it
        contains the previous connection's epoch, which only the manager and this wrapper know. It is never split across
        reads, because the manager sends it in one small write and the port does not split such writes.
        """
        position = data.rfind(self._hello_again)
        if position < 0:
            return data
        self._decoder = decode_to_wrapper()
        return data[position:]
