"""Injects faults into the channel: wraps a `Link`, and drops, alters or repeats the frames that the wrapper sends.

It relies on the wrapper writing only whole frames.
"""

import random
from collections.abc import Iterator

from exec_wrapper.links import Channel, Link
from exec_wrapper.protocol.framing import decode_from_wrapper, encode_frame
from exec_wrapper.protocol.wire import Applied, Executed, FromWrapper, Pong, ReadDone, StatePart, Tried, WrapperHello

from .orders import FaultKind, FaultOrder
from .service_faults import with_flipped_bit
from .treachery import FaultInjector

Result = Executed | Tried

ANY_FRAME_BYTES = (1 << 32) - 1
"""No size limit is needed: the frames come from our own wrapper, which respects the manager's limit."""
FLOOD_WRITE_BYTES = 64 * 1024
_KINDS = (FaultKind.STALLED_STATE, FaultKind.LATE_EQUIVOCATION, FaultKind.WRONG_CURSOR, FaultKind.WRONG_READ)
"""The kinds whose occasions this layer counts. `FaultyAdapter` counts the others and stages them for a response."""


class FaultyLink:
    """Wraps each channel of a link in a `FaultyChannel`."""

    def __init__(self, honest: Link, treachery: FaultInjector) -> None:
        """Wrap `honest`."""
        self._honest = honest
        self._frames = FrameFaults(treachery)

    def open_channel(self) -> Channel:
        """See `Link`."""
        return FaultyChannel(self._honest.open_channel(), self._frames)


class FaultyChannel:
    """One connection whose frames pass through `FrameFaults`. Implements `Channel`."""

    def __init__(self, honest: Channel, frames: "FrameFaults") -> None:
        """Wrap `honest`."""
        self._honest = honest
        self._frames = frames

    def read(self) -> bytes:
        return self._honest.read()

    def write(self, data: bytes) -> None:
        """Send the frames in `data`, altered by the fault commands; see `Channel`."""
        for piece in self._frames.changed(data):
            self._honest.write(piece)

    def close(self) -> None:
        self._honest.close()


class FrameFaults:
    """Alters frames according to the fault commands. Remembers the last result across connections."""

    def __init__(self, treachery: FaultInjector) -> None:
        """`treachery` holds the domain's fault commands."""
        self._injector = treachery
        self._last: Result | None = None
        self._is_late: bool = False
        """Whether to contradict the last reply on this connection.

        The contradiction follows the first response, because the manager disconnects a wrapper that sends anything
        unsolicited right after its hello.
        """

    def changed(self, data: bytes) -> Iterator[bytes]:
        """Yield the bytes to send instead of `data`, which holds whole frames. During a flood this never ends."""
        if not (self._injector.has_staged or self._injector.is_armed(*_KINDS)):
            yield data
            return
        messages: list[FromWrapper] = decode_from_wrapper(ANY_FRAME_BYTES).feed(data)
        for message in messages:
            yield from self._pieces(message)

    def _pieces(self, message: FromWrapper) -> Iterator[bytes]:
        if isinstance(message, WrapperHello):
            yield self._greeting(message)
            return
        late = contradiction(self._last) if self._is_late and self._last is not None else None
        if isinstance(message, StatePart):
            if self._injector.due(FaultKind.STALLED_STATE) is None:
                yield encode_frame(message)
        elif isinstance(message, (Executed, Tried)):
            self._last = message
            yield encode_frame(message)
            for order in self._injector.take_staged(message.sequence):
                yield from _after_response(message, order)
        elif isinstance(message, Applied):
            yield encode_frame(message)
            for order in self._injector.take_staged(message.up_to):
                yield from _after_response(message, order)
        elif isinstance(message, ReadDone) and self._injector.due(FaultKind.WRONG_READ) is not None:
            yield encode_frame(ReadDone(message.token, True, with_flipped_bit(message.reply)))
        else:
            yield encode_frame(message)
        if late is not None:
            self._is_late = False
            yield encode_frame(late)

    def _greeting(self, hello: WrapperHello) -> bytes:
        order = self._injector.due(FaultKind.WRONG_CURSOR)
        cursor = hello.cursor + (order.amount if order is not None else 0)
        self._is_late = self._injector.due(FaultKind.LATE_EQUIVOCATION) is not None
        return encode_frame(hello._replace(cursor=max(cursor, 0)))


def _after_response(answer: FromWrapper, order: FaultOrder) -> Iterator[bytes]:
    """Yield the bytes that a staged fault command sends after a response."""
    if order.kind is FaultKind.GARBAGE:
        yield garbage(order)
    elif order.kind is FaultKind.FLOOD:
        yield from flood(answer, order)
    elif isinstance(answer, (Executed, Tried)):
        yield encode_frame(contradiction(answer))


def contradiction(answer: Result) -> Result:
    """Return a different reply for the same sequence number."""
    return answer._replace(reply=with_flipped_bit(answer.reply))


def garbage(order: FaultOrder) -> bytes:
    """Return bytes that are not valid frames. The same command always produces the same bytes."""
    # Start with the invalid kind 0xff. Random bytes could look like the start of a long frame that never completes.
    return b"\xff" * 5 + random.Random(order.number).randbytes(max(order.amount - 5, 0))


def flood(answer: FromWrapper, order: FaultOrder) -> Iterator[bytes]:
    """Yield the response `order.amount` times, and then unsolicited `Pong` frames forever."""
    repeated, unasked = encode_frame(answer), b"".join(encode_frame(Pong(token)) for token in range(64))
    count = max(order.amount, 0)
    at_once = max(1, FLOOD_WRITE_BYTES // len(repeated))
    while count > 0:
        yield repeated * min(count, at_once)
        count -= at_once
    while True:
        yield unasked * (FLOOD_WRITE_BYTES // len(unasked))
