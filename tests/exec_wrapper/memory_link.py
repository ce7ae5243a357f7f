"""Runs the loop of a wrapper over channels in memory."""

import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from exec_wrapper.errors import LinkClosed
from exec_wrapper.host_link import HostLink
from exec_wrapper.protocol.framing import decode_from_wrapper, encode_frame
from exec_wrapper.protocol.wire import (
    Execute,
    FromWrapper,
    Hello,
    ToWrapper,
)
from exec_wrapper.service_adapter import ServiceAdapter

TIMEOUT_S = 60.0
HELLO = Hello(bytes(16), 1 << 20, 1 << 16)
SEED = bytes(32)


class MemoryChannel:
    """A connection whose other end is the test."""

    def __init__(self) -> None:
        self.input: queue.Queue[bytes] = queue.Queue()
        self.output: queue.Queue[bytes] = queue.Queue()
        self.is_open = True
        self._decoder = decode_from_wrapper()
        self._messages: list[FromWrapper] = []

    def read(self) -> bytes:
        return self.input.get(timeout=TIMEOUT_S)

    def write(self, data: bytes) -> None:
        if not self.is_open:
            raise LinkClosed("hung up")
        self.output.put(data)

    def close(self) -> None:
        self.is_open = False

    def say(self, *messages: ToWrapper) -> None:
        """Send messages in one read."""
        self.input.put(b"".join(encode_frame(message) for message in messages))

    def hang_up(self) -> None:
        """End the connection, as a host does that disconnects."""
        self.input.put(b"")

    def hear(self, count: int = 1) -> list[FromWrapper]:
        """Wait for messages."""
        while len(self._messages) < count:
            self._messages += self._decoder.feed(self.output.get(timeout=TIMEOUT_S))
        heard, self._messages = self._messages[:count], self._messages[count:]
        return heard


class MemoryLink:
    """Gives the prepared channels, one after the other, then breaks."""

    def __init__(self, channels: Sequence[MemoryChannel]) -> None:
        self._channels = list(channels)

    def open_channel(self) -> MemoryChannel:
        if not self._channels:
            raise EndOfTest
        return self._channels.pop(0)


class EndOfTest(Exception):
    """Ends a wrapper that waits for another connection."""


@contextmanager
def serving(adapter: ServiceAdapter, *channels: MemoryChannel) -> Iterator[Callable[[], int | None]]:
    """Run a wrapper in a thread; yields a function that waits for its exit code, `None` if it waits for a host."""
    results: list[int | None] = []

    def serve() -> None:
        try:
            results.append(HostLink(adapter, MemoryLink(channels), "image").serve())
        except EndOfTest:
            results.append(None)

    thread = threading.Thread(target=serve)
    thread.start()

    def wait() -> int | None:
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()
        return results[0]

    try:
        yield wait
    finally:
        for channel in channels:
            channel.hang_up()
        thread.join(TIMEOUT_S)


def execute(sequence: int, payload: bytes = b"w") -> Execute:
    """Return a request that follows the number before it."""
    return Execute(sequence - 1, sequence, 0, SEED, payload)
