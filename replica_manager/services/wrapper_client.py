"""A synchronous client of the wrapper protocol, for tools that drive one instance without a cell."""

import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.protocol import wire
from exec_wrapper.protocol.framing import decode_from_wrapper, encode_frame
from replica_manager.services.errors import InstanceFailed, InstanceStartFailed

FRAME_BYTES_MAX: Final = 256 * 1024 * 1024
PART_BYTES_MAX: Final = 256 * 1024
"""The default of a cell, so that a snapshot is split into the same parts."""
_READ_BYTES: Final = 1024 * 1024


class WrapperClient:
    """A connection to a wrapper. Every method waits for the response, and raises `InstanceFailed` if none arrives.

    Attributes:
        hello: the wrapper's handshake message.
        cursor: the first sequence number that has not been sent to the wrapper.
    """

    def __init__(
        self,
        connection: socket.socket,
        *,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        part_bytes_max: int = PART_BYTES_MAX,
        diagnose: Callable[[], str] = str,
    ) -> None:
        """Perform the handshake. The timeout of `connection` applies to each response. `diagnose` returns a hint."""
        self._connection = connection
        self._diagnose = diagnose
        self._decoder = decode_from_wrapper(frame_bytes_max)
        self._inbox: deque[wire.FromWrapper] = deque()
        self._notices: list[wire.Notice] = []
        self.send(wire.Hello(secrets.token_bytes(wire.EPOCH_BYTES), frame_bytes_max, part_bytes_max))
        self.hello = self.receive(wire.WrapperHello)
        self.cursor = self.hello.cursor

    def execute(
        self, payload: bytes, timestamp_us: int | None = None, seed: bytes | None = None, sequence: int | None = None
    ) -> wire.Executed:
        """Execute a request. The defaults are the current time, a random seed, and the sequence number `cursor`."""
        timestamp_us = time.time_ns() // 1000 if timestamp_us is None else timestamp_us
        seed = seed or secrets.token_bytes(wire.SEED_BYTES)
        self.send(wire.Execute(self.cursor - 1, sequence or self.cursor, timestamp_us, seed, payload))
        executed = self.receive(wire.Executed)
        self.cursor = executed.sequence + 1
        return executed

    def apply(self, updates: Sequence[tuple[int, bytes]], up_to: int | None = None) -> None:
        """Apply pairs of sequence number and update as a passive replica does; `up_to` defaults to the last number."""
        last = updates[-1][0] if updates else self.cursor - 1
        changes = tuple((sequence, update) for sequence, update in updates if update)
        self.send(wire.ApplyUpdates(self.cursor - 1, last if up_to is None else up_to, changes))
        self.cursor = self.receive(wire.Applied).up_to + 1

    def take_state(self, state_format: int | None = None) -> Iterator[bytes]:
        """Yield the parts of a snapshot at `cursor`. Consume all parts before calling another method."""
        wanted = self.hello.state_format if state_format is None else state_format
        self.send(wire.TakeState(self.cursor - 1, self.cursor, wanted))
        while True:
            self.send(wire.NextPart(1))
            part = self.receive(wire.StatePart)
            yield part.data
            if part.is_last:
                return

    def set_state(self, point: int, parts: Iterable[bytes], state_format: int | None = None) -> None:
        """Replace the whole state; afterwards `cursor == point`."""
        self.send(wire.SetState(point, self.hello.state_format if state_format is None else state_format))
        remaining = iter(parts)
        index, part = 0, next(remaining, b"")
        for following in remaining:
            self.send(wire.SetPart(index, False, part))
            index, part = index + 1, following
        self.send(wire.SetPart(index, True, part))
        self.cursor = self.receive(wire.StateSet).point

    def sync(self) -> int:
        """Make the state durable; return the durable cursor."""
        self.send(wire.Sync())
        return self.receive(wire.Synced).cursor

    def take_notices(self) -> list[wire.Notice]:
        """Return the notices that the wrapper has had since the last call."""
        for token in (wire.NOTICES_TOKEN, 0):  # The notices come between the two answers.
            self.send(wire.Ping(token))
            self.receive(wire.Pong)
        notices, self._notices = self._notices, []
        return notices

    def send(self, message: wire.ToWrapper) -> None:
        """Send one message to the wrapper."""
        try:
            self._connection.sendall(encode_frame(message))
        except OSError as error:
            raise self._failure(error) from error

    def receive[Answer](self, kind: type[Answer]) -> Answer:
        """Return the next message, which must be of type `kind`."""
        while not self._inbox:
            try:
                data = self._connection.recv(_READ_BYTES)
                messages = self._decoder.feed(data)
            except (OSError, wire.WireError) as error:
                raise self._failure(error) from error
            if not data:
                raise InstanceFailed("The service has exited.", self._diagnose())
            self._notices += [message for message in messages if isinstance(message, wire.Notice)]
            self._inbox.extend(message for message in messages if not isinstance(message, wire.Notice))
        message = self._inbox.popleft()
        if isinstance(message, kind):
            return message
        if isinstance(message, wire.Failed):
            failure = InstanceStartFailed if f"{StartFailed.__name__}: " in message.text else InstanceFailed
            raise failure(f"The service failed: {message.text}", self._diagnose())
        raise InstanceFailed(f"The wrapper sent {type(message).__name__} instead of {kind.__name__}.")

    def close(self) -> None:
        """Close the connection. The wrapper then waits for a new one."""
        self._connection.close()

    def _failure(self, error: Exception) -> InstanceFailed:
        if isinstance(error, TimeoutError):
            text = f"The service did not answer within {self._connection.gettimeout():.0f} s."
        elif isinstance(error, ConnectionError):
            text = "The service has exited."
        else:
            text = f"The connection to the service failed: {error}."
        return InstanceFailed(text, self._diagnose())
