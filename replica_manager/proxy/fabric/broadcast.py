"""Admits the envelopes of one channel, and has them ordered in batches."""

import asyncio
from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime

from images.fabric_orderer.chain import require_size, require_transaction
from images.fabric_orderer.configuration import Configuration
from images.fabric_orderer.identities import Identity
from images.fabric_orderer.messages import CONFIG_UPDATE, Envelope, Refused, Status, shown
from images.fabric_orderer.policies import is_satisfied
from images.fabric_orderer.requests import ITEMS_MAX
from replica_manager.proxy.fabric.channel import Channel

BATCH_BYTES = 256 << 10
QUEUED_BYTES_MAX = 32 << 20
REQUEST_OVERHEAD_BYTES = 4096
"""What a request to the cell needs besides its envelopes."""
UNSEALED_USUAL = 2 * ITEMS_MAX
"""With more unsealed blocks, each batch waits for this proxy's signatures."""


def require_right(configuration: Configuration, policy: str, envelope: Envelope) -> Identity:
    """Return the signer of an envelope, or raise `Refused` if it does not satisfy `Writers` or `Readers`."""
    identity = configuration.signer(envelope.creator, envelope.payload, envelope.signature)
    if not is_satisfied(configuration.rights[policy], [(identity.msp_id, identity.roles)]):
        signer = shown(f"{identity.msp_id}.{max(identity.roles).name.lower()}")
        reason = f"the sender is {signer}, which does not satisfy the policy /Channel/{policy}; use another identity"
        raise Refused(reason, Status.FORBIDDEN)
    return identity


def has_expired(identity: Identity) -> bool:
    """Return whether an identity's certificate has expired."""
    return identity.certificate.not_valid_after_utc < datetime.now(UTC)


@dataclass(slots=True, eq=False)
class Stream:
    """One call of `Broadcast`. As in Fabric, nothing is ordered after an envelope of it that was refused."""

    is_over: bool = False


@dataclass(slots=True)
class _Waiting:
    envelope: Envelope
    stream: Stream
    result: asyncio.Future[Refused | None]

    def end(self, error: Refused | None) -> None:
        self.stream.is_over |= error is not None
        if not self.result.done():
            self.result.set_result(error)


class Broadcasts:
    """Keeps one request under way, so the envelopes of a stream stay in order."""

    def __init__(self, channel: Channel, request_bytes_max: int) -> None:
        self.channel, self._bytes_max = channel, request_bytes_max - REQUEST_OVERHEAD_BYTES
        self._queue: deque[_Waiting] = deque()
        self._queued_bytes = self._unsealed_count = 0
        self._has_work = asyncio.Event()

    def submit(self, envelope: Envelope, stream: Stream) -> asyncio.Future[Refused | None]:
        """Queue an envelope. The result is None once it is ordered. Raises `Refused`."""
        require_size(envelope, self._bytes_max, "the cell's request_bytes_max")
        if self._queued_bytes + envelope.size > QUEUED_BYTES_MAX:
            raise Refused("too many envelopes are waiting; send it again later", Status.SERVICE_UNAVAILABLE)
        self._queue.append(waiting := _Waiting(envelope, stream, asyncio.get_running_loop().create_future()))
        self._queued_bytes += envelope.size
        self._has_work.set()
        return waiting.result

    async def work(self) -> None:
        """Order the queued envelopes until cancelled."""
        while True:
            await self._has_work.wait()
            batch = self._take()
            try:
                await self._order(batch)
            except Refused as error:
                status = Status.SERVICE_UNAVAILABLE if error.status is not Status.BAD_REQUEST else error.status
                for one in batch:
                    one.end(Refused(str(error), status))

    def _take(self) -> list[_Waiting]:
        """Return the next batch. An update of the configuration is a batch of its own."""
        batch = [self._queue.popleft()]
        size, bytes_max = batch[0].envelope.size, min(BATCH_BYTES, self._bytes_max)
        while self._queue and len(batch) < ITEMS_MAX and size + self._queue[0].envelope.size <= bytes_max:
            if CONFIG_UPDATE in (batch[0].envelope.header.type, self._queue[0].envelope.header.type):
                break
            batch.append(self._queue.popleft())
            size += batch[-1].envelope.size
        self._queued_bytes -= size
        if not self._queue:
            self._has_work.clear()
        return batch

    async def _order(self, batch: list[_Waiting]) -> None:
        channel = self.channel
        is_update = batch[0].envelope.header.type == CONFIG_UPDATE
        is_fresh = is_update or bool(channel.problem or channel.stall) or self._unsealed_count > UNSEALED_USUAL
        while True:
            if is_fresh:
                await channel.refresh()
                channel.require_progress()
            refusals = self._refusals(batch)
            admitted = [one.envelope for one, refusal in zip(batch, refusals, strict=True) if refusal is None]
            # A configuration that this proxy has not seen yet may admit the others.
            if (is_fresh or len(admitted) == len(batch)) and await self._submit(admitted, is_update):
                break
            is_fresh = True
        for one, refusal in zip(batch, refusals, strict=True):
            one.end(refusal)

    def _refusals(self, batch: list[_Waiting]) -> list[Refused | None]:
        configuration, ended = self.channel.configuration, set[Stream]()
        found: list[Refused | None] = []
        for one in batch:
            try:
                if one.stream.is_over or one.stream in ended:
                    raise Refused("the stream has ended")
                _admit(configuration, one.envelope)
                found.append(None)
            except Refused as error:
                ended.add(one.stream)
                found.append(error)
        return found

    async def _submit(self, envelopes: list[Envelope], is_update: bool) -> bool:
        """Return False if the channel has a newer configuration, under which they must be checked again."""
        channel = self.channel
        try:
            if envelopes and is_update:
                await channel.configure(envelopes[0])
            elif envelopes:
                self._unsealed_count = await channel.append([envelope.encode() for envelope in envelopes])
        except Refused as error:
            if error.status is Status.OUTDATED:
                return False
            raise
        return True


def _admit(configuration: Configuration, envelope: Envelope) -> None:
    require_size(envelope, configuration.limits.absolute_max_bytes, "the channel's AbsoluteMaxBytes")
    if has_expired(require_right(configuration, "Writers", envelope)):
        raise Refused("the signer's certificate has expired")
    if envelope.header.type != CONFIG_UPDATE:
        require_transaction(configuration, envelope)
