"""The two calls of Fabric's service `orderer.AtomicBroadcast`, on encoded messages."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping

from fabric_protos.orderer import ab_pb2

from images.fabric_orderer.messages import Envelope, Message, Refused, Status, encode, open_envelope, parse, shown
from replica_manager.proxy.fabric.broadcast import Broadcasts, Stream, has_expired, require_right
from replica_manager.proxy.fabric.channel import Channel

WINDOW, WINDOW_BYTES = 256, 1 << 20
"""A stream is read ahead of its responses by this many envelopes, or by this many bytes."""
TIME_WINDOW_S = 15 * 60
"""Fabric's default for the difference between the time in a request for blocks and the orderer's clock."""
_ACCEPTED = encode(ab_pb2.BroadcastResponse(status=Status.SUCCESS))


class AtomicBroadcast:
    """Serves the channels of one proxy. Each call ends after its first refusal, as in Fabric."""

    def __init__(self, channels: Mapping[str, Broadcasts], on_refused: Callable[[str], None]) -> None:
        self._channels, self._on_refused = channels, on_refused
        self.open_count = 0
        """The envelopes that have had no response yet."""
        self.is_finishing = False

    def _channel(self, envelope: Envelope, status: Status) -> Broadcasts:
        if (found := self._channels.get(envelope.header.channel_id)) is None:
            raise Refused(f"this proxy does not serve the channel {shown(envelope.header.channel_id)}", status)
        if self.is_finishing:
            raise Refused("the proxy is stopping", Status.SERVICE_UNAVAILABLE)
        return found

    async def broadcast(self, messages: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield a response to each envelope, in order."""
        stream = Stream()
        results: asyncio.Queue[asyncio.Future[Refused | None] | Refused | None] = asyncio.Queue(WINDOW)
        reading = asyncio.create_task(self._read(messages, stream, results))
        try:
            while (result := await results.get()) is not None:
                self.open_count += 1
                try:
                    error = result if isinstance(result, Refused) else await result
                    if error is not None:
                        self._on_refused(f"{error.status.name}: {error}")
                        yield encode(ab_pb2.BroadcastResponse(status=error.status, info=str(error)))
                        return
                    yield _ACCEPTED
                finally:
                    self.open_count -= 1
        finally:
            stream.is_over = True
            reading.cancel()

    async def _read(
        self,
        messages: AsyncIterator[bytes],
        stream: Stream,
        results: asyncio.Queue[asyncio.Future[Refused | None] | Refused | None],
    ) -> None:
        ahead_bytes, last, ending = 0, None, None
        try:
            async for message in messages:
                envelope = open_envelope(message)
                channel = self._channel(envelope, Status.BAD_REQUEST)
                if last and (ahead_bytes > WINDOW_BYTES or channel is not last[0]):
                    await asyncio.shield(last[1])
                if last and last[1].done():
                    ahead_bytes = 0
                last, ahead_bytes = (channel, channel.submit(envelope, stream)), ahead_bytes + envelope.size
                await results.put(last[1])
        except Refused as error:
            ending = error
        await results.put(ending)

    async def deliver(self, messages: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield the blocks that each `SeekInfo` asks for, and then a status."""
        async for message in messages:
            try:
                envelope = open_envelope(message)
                if abs(envelope.header.timestamp.seconds - time.time()) > TIME_WINDOW_S:
                    raise Refused("the request's time differs from the proxy's by over 15 minutes; check both clocks")
                async for block in _blocks(self._channel(envelope, Status.NOT_FOUND).channel, envelope):
                    yield encode(ab_pb2.DeliverResponse(block=block))
            except Refused as error:
                status = Status.SERVICE_UNAVAILABLE if error.status is Status.FORKED else error.status
                self._on_refused(f"{status.name}: {error}")
                yield encode(ab_pb2.DeliverResponse(status=status))
                return
            yield encode(ab_pb2.DeliverResponse(status=Status.SUCCESS))


async def _blocks(channel: Channel, envelope: Envelope) -> AsyncIterator[Message]:
    seek = parse(ab_pb2.SeekInfo, envelope.data)
    await channel.refresh()
    configuration = channel.configuration
    reader = require_right(configuration, "Readers", envelope)
    start = _position(seek.start, channel.sealed, 0, channel.sealed)
    stop = _position(seek.stop, channel.sealed, start, start)
    if start > channel.sealed:
        raise Refused(f"the channel {channel.name} has only {channel.sealed} blocks", Status.NOT_FOUND)
    if stop < start:
        raise Refused("the request stops before its start")
    for number in range(start, stop + 1):
        if number >= channel.sealed and seek.behavior == ab_pb2.SeekInfo.FAIL_IF_NOT_READY:
            raise Refused(f"the channel {channel.name} has only {channel.sealed} blocks", Status.NOT_FOUND)
        await channel.wait_for(number)
        if configuration is not channel.configuration:
            configuration = channel.configuration
            reader = require_right(configuration, "Readers", envelope)
        if has_expired(reader):
            raise Refused("the reader's certificate has expired", Status.FORBIDDEN)
        header, signatures, data = await channel.block(number)
        is_bare = seek.content_type == ab_pb2.SeekInfo.HEADER_WITH_SIG and header.last_config != number
        yield header.block(signatures, None if is_bare else data)


def _position(position: Message, height: int, oldest: int, next_commit: int) -> int:
    numbers = {"oldest": oldest, "newest": height - 1, "next_commit": next_commit}
    if (kind := position.WhichOneof("Type")) is None:
        raise Refused("the request lacks its start or its stop")
    return numbers.get(kind, position.specified.number)
