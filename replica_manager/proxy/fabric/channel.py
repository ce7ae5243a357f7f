"""Follows one channel in the cell: has its blocks cut, signs them, and reads them."""

import asyncio
import contextlib
import errno
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from images.fabric_orderer import requests
from images.fabric_orderer.blocks import Header
from images.fabric_orderer.configuration import Configuration
from images.fabric_orderer.confirmations import DIGEST_BYTES, Confirmation, envelope_digest
from images.fabric_orderer.messages import Envelope, Refused, Status, encode, open_envelope
from images.fabric_orderer.requests import decode_reply, encode_request, header_of, number_of, unpack
from images.fabric_orderer.updates import config_payload, updated
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.fabric.files import Genesis, Signer, signature_header
from replica_manager.proxy.fabric.record import Batch, LastBlock

Block = tuple[Header, list[bytes], bytes]
"""The header, the signatures and the data."""
POLL_S_MIN, POLL_S_MAX = 0.02, 0.25
"""The pause before the next look for other proxies' blocks. It doubles while nothing changes."""
CACHED_BLOCKS = 2
STALL_S = 30
"""A channel is stalled if its oldest unsealed block stays the same for this long while the cell answers."""


class Cell(NamedTuple):
    """How a channel reaches the cell that serves now."""

    send: Callable[[bytes], Awaitable[tuple[Outcome, bytes]]]
    id: Callable[[], bytes]
    """A restore changes it, and so does the promotion of a standby."""
    accepted_ids: Collection[str] = ()
    """From `--fabric-accept-loss`: cells in which this proxy waits for nobody, and proxies that it replaces."""
    run: Callable[[], int] = int
    """See `Context.cell_run`. If the servers' files were put back, the id is the same, and only this has changed."""


class Channel:
    """One proxy's view of a channel. `follow` keeps it current."""

    def __init__(
        self, genesis: Genesis, signer: Signer, last: LastBlock, cell: Cell, log: Callable[[str, str], None]
    ) -> None:
        self._genesis, self._signer, self._last, self._cell, self._log = genesis, signer, last, cell, log
        self.name = genesis.configuration.channel
        self.sealed = 0
        """The number of blocks that peers can get."""
        self.problem = "the proxy is starting"
        """Why the last look at the cell has failed; empty if it has not."""
        self.stall = ""
        """Why new blocks do not reach peers although the cell answers; usually empty."""
        self._waiting_since_s: float | None = None
        self._wake = asyncio.Event()
        self._looking = self._looked = asyncio.Event()
        """Set at the end of the next look that ends, and of the next one that begins."""
        self._blocks: dict[int, asyncio.Future[Block]] = {}
        self._recording: asyncio.Future[None] | None = None
        """The write of the record, until its result has been seen."""
        self._recorder = asyncio.Lock()
        self._complete = b"", 0
        """The cell and its run that were found to have all envelopes in the record."""
        self._entered_run: int | None = None
        self._can_confirm = True
        """False if the cell's image is of 0.5.0."""
        self._creator, self.signing_problem = b"", ""
        self._adopt(0, genesis.configuration)

    async def call(self, kind: bytes, fields: Iterable[bytes | int]) -> list[bytes]:
        """Have the cell execute a request on the chain that this proxy knows. Raises `Refused`."""
        outcome, reply = await self._cell.send(encode_request(kind, self._last.anchor, fields))
        if outcome is Outcome.TOO_LARGE:
            raise Refused("the request exceeds the cell's request_bytes_max")
        if outcome is not Outcome.ANSWERED:
            effect = "was not executed" if outcome is Outcome.UNAVAILABLE else "may have been executed"
            raise Refused(f"the cell has not answered; the request {effect}", Status.SERVICE_UNAVAILABLE)
        return decode_reply(reply)

    # -- following ---------------------------------------------------------------------------------------------

    @property
    def trouble(self) -> str:
        """What the log and `/healthz` report; usually empty."""
        return self.problem or "; ".join(filter(None, (self.signing_problem, self.stall)))

    def wake(self) -> None:
        """Look at the cell without a pause."""
        self._wake.set()

    async def refresh(self) -> None:
        """Wait for a look at the cell that begins after this call. Raises `Refused` if that fails."""
        self.wake()
        await self._looked.wait()
        if self.problem:
            raise Refused(self.problem, Status.SERVICE_UNAVAILABLE)

    async def wait_for(self, number: int) -> None:
        """Wait until a block is sealed. Raises `Refused` if none can be, so that a peer tries another proxy."""
        while number >= self.sealed:
            await self._looking.wait()
            self.require_progress()

    def require_progress(self) -> None:
        """Raise `Refused` if the last look at the cell has failed, or the channel is stalled."""
        if reason := self.problem or self.stall:
            raise Refused(reason, Status.SERVICE_UNAVAILABLE)

    async def follow(self) -> None:
        """Look at the cell until cancelled."""
        pause_s, told = POLL_S_MIN, self.trouble
        while True:
            self._wake.clear()
            self._looking, self._looked = self._looked, asyncio.Event()
            before, wait_s, problem = (self.sealed, self._last.anchor), POLL_S_MAX, ""
            try:
                wait_s = await self._look()
            except Refused as error:
                problem = str(error)
                if error.status is Status.FORKED:
                    problem += f", which this proxy has recorded in {self._last.path}; continuing could fork the chain"
            except OSError as error:
                problem = f"{self._last.path} cannot be written: {error.strerror}"
            self.problem = problem
            if told != self.trouble:
                told = self.trouble
                self._log(
                    f"fabric {self.name}", f"channel {self.name}: {told or f'serving, with {self.sealed} blocks'}"
                )
            done, self._looking = self._looking, self._looked
            done.set()
            pause_s = min(2 * pause_s, POLL_S_MAX) if before == (self.sealed, self._last.anchor) else POLL_S_MIN
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(pause_s, wait_s)):
                    await self._wake.wait()

    async def _look(self) -> float:
        """Do what is due, and return when to look again at the latest."""
        async with self._recorder:
            await self._finish_recording(0)
        cell_id = self._cell.id()
        try:
            sealed, wait_us, *headers = await self.call(requests.STATUS, [self._creator])
        except Refused as error:
            if error.status is not Status.NOT_FOUND:
                raise
            await self.call(requests.JOIN, [self._genesis.envelope])
            sealed, wait_us, *headers = await self.call(requests.STATUS, [self._creator])
        newest, *unsigned = map(header_of, headers)
        creator = self._creator
        if newest.last_config != self.config_number:
            _, _, data = await self._read(newest.last_config, must_be_sealed=False)
            self._adopt(newest.last_config, Configuration.of(open_envelope(unpack(data)[0])))
        if not self._has_entered(cell_id) or self._may_have_restarted(self._entered_run):
            await self._enter(cell_id)
        self._require_cell(cell_id)
        if newest.number > self._last.anchor.number:
            await self._record(self._last.advance, newest)
        self._note_progress(number_of(sealed), newest.number + 1)
        if unsigned:
            own = signature_header(creator)
            pairs = [(header.number, self._signer.sign(header.signed_bytes(own))) for header in unsigned]
            await self.call(requests.SIGN, [own, *(field for pair in pairs for field in pair)])
        if is_due := number_of(wait_us) == 0:
            await self.call(requests.CUT, [newest.number + 1])
        return 0 if unsigned else POLL_S_MIN if is_due else number_of(wait_us) / 1e6

    async def _enter(self, cell_id: bytes) -> None:
        """Confirm a cell that has everything in the record. Raises `Refused` until the others have done so too."""
        last, name, run = self._last, cell_id.hex()[:16], self._cell.run()
        has_entered = self._has_entered(cell_id)
        has_moved = bool(last.cell_id) and not has_entered
        own = Confirmation(cell_id, has_moved, last.proxy_id, last.rival_id)
        if cell_id in last.confirmed[:-1] and name not in self._cell.accepted_ids:
            raise Refused(
                "this proxy has left this cell for another, in which the channel may continue; give it the keys of "
                f"that cell, or, if that cell will never serve again, add --fabric-accept-loss {name}",
                Status.SERVICE_UNAVAILABLE,
            )
        self._require_no_rival()
        try:
            if self._complete != (cell_id, run):
                await self._require_envelopes(last.batches)
                self._complete = cell_id, run
            await self._leave_others(cell_id)
            signature = b"" if self.signing_problem else self._signer.sign(own.signed_bytes(last.anchor.channel_id))
            _, _, rival_id, *awaited = await self.call(requests.CONFIRM, [*own, self._creator, signature])
            self._can_confirm = True
        except Refused as error:
            if error.status is not Status.BAD_REQUEST:
                raise
            if has_moved and name not in self._cell.accepted_ids:
                reason = "the cell's image is too old to check that a restore has lost nothing; restore with a new one"
                raise Refused(f"{reason}, or add --fabric-accept-loss {name}", Status.SERVICE_UNAVAILABLE) from None
            await self._leave_others(cell_id)
            rival_id, awaited, self._can_confirm = b"", [], False
        if rival_id != last.rival_id:
            await self._record(last.yield_to, rival_id)
        if rival_id:
            self._require_no_rival()
            raise Refused("this proxy is replacing the organization's former one", Status.SERVICE_UNAVAILABLE)
        if awaited and not has_entered and name not in self._cell.accepted_ids:
            raise Refused(
                f"waiting for {b', '.join(awaited).decode()} to confirm that the cell has lost nothing; start their "
                f"proxies and read their logs, or go on without them with --fabric-accept-loss {name}",
                Status.SERVICE_UNAVAILABLE,
            )
        self._require_cell(cell_id)
        await self._record(last.enter, cell_id)
        self._entered_run = run

    def _has_entered(self, cell_id: bytes) -> bool:
        return cell_id == self._last.cell_id and self._last.confirmed[-1:] == [cell_id]

    def _may_have_restarted(self, run: int | None) -> bool:
        """An image of 0.5.0 is not asked again, because its domains and new ones would differ during a roll-out."""
        return self._can_confirm and run != self._cell.run()

    def _require_no_rival(self) -> None:
        if (name := self._last.rival_id.hex()) and name not in self._cell.accepted_ids:
            raise Refused(
                "this organization has another proxy, and a restore would wait for only one; use that proxy or its "
                f"--state-dir, or, if it will never serve again, add --fabric-accept-loss {name}",
                Status.SERVICE_UNAVAILABLE,
            )

    async def _leave_others(self, cell_id: bytes) -> None:
        """A confirmation stays valid in its cell, so the proxy must add nothing to its record in an earlier one."""
        if self._last.confirmed[-1:] != [cell_id]:
            await self._record(self._last.confirm, cell_id)

    async def _require_envelopes(self, batches: Sequence[Batch]) -> None:
        """Raise `Refused` unless each of these envelopes is in a block, or in the open one."""
        unsigned = Confirmation(self._cell.id(), False, self._last.proxy_id)
        height, open_digests, *_ = await self.call(requests.CONFIRM, [*unsigned, b"", b""])
        lost = _split(b"".join(batch.digests for batch in batches)) - _split(open_digests)
        numbers = {one for batch in batches for one in range(batch.first, min(batch.last + 1, number_of(height)))}
        for number in sorted(numbers):
            _, _, data = await self._read(number, must_be_sealed=False)
            lost.difference_update(map(envelope_digest, unpack(data)))
        if lost:
            reason = f"the cell has lost {len(lost)} of the accepted envelopes in {self._last.path}"
            raise Refused(reason, Status.SERVICE_UNAVAILABLE)

    def _require_cell(self, cell_id: bytes) -> None:
        if cell_id != self._cell.id():
            raise Refused("another cell has taken over; the request may have been executed", Status.SERVICE_UNAVAILABLE)

    async def _record(self, write: Callable[[Any], None], value: object) -> None:
        async with self._recorder:
            await self._finish_recording(0)
            self._recording = asyncio.ensure_future(asyncio.to_thread(write, value))
            await self._finish_recording(STALL_S)

    async def _finish_recording(self, timeout_s: float) -> None:
        """Raise `OSError` if the write fails or hangs. It cannot be stopped, so no look continues before its end."""
        if (recording := self._recording) is not None:
            await asyncio.wait([recording], timeout=timeout_s)
            if not recording.done():
                raise OSError(errno.ETIMEDOUT, f"the disk has not answered for more than {STALL_S} s")
            self._recording = None
            recording.result()

    def _note_progress(self, sealed: int, height: int) -> None:
        now_s = asyncio.get_running_loop().time()
        if self._waiting_since_s is None or sealed != self.sealed or self.problem:
            self._waiting_since_s = now_s
        self.sealed, self.stall = sealed, ""
        if sealed == height:
            self._waiting_since_s = None
        elif now_s - self._waiting_since_s > STALL_S:
            self.stall = (
                f"block {sealed} has lacked signatures for more than {STALL_S} s; check that the other organizations' "
                "proxies run with the same genesis block, and read their logs"
            )

    def _adopt(self, number: int, configuration: Configuration) -> None:
        self.config_number, self.configuration = number, configuration
        if self.signing_problem:  # A proxy that begins to sign has not confirmed yet.
            self._entered_run = None
        self.signing_problem = ""
        try:
            self._creator = self._signer.creator_in(configuration)
        except Refused as error:  # The former identity stays, because it may still have to sign earlier blocks.
            self.signing_problem = str(error)

    # -- blocks ------------------------------------------------------------------------------------------------

    async def block(self, number: int) -> Block:
        """Return a sealed block. Peers that want it at the same time share one read. Raises `Refused`."""
        reading = self._blocks.get(number)
        if reading is None or (reading.done() and reading.exception()):
            reading = self._blocks[number] = asyncio.ensure_future(self._read(number, must_be_sealed=True))
            reading.add_done_callback(lambda done: done.cancelled() or done.exception())  # Its waiters may be gone.
            if len(self._blocks) > CACHED_BLOCKS:
                del self._blocks[next(iter(self._blocks))]
        return await asyncio.shield(reading)

    async def _read(self, number: int, *, must_be_sealed: bool) -> Block:
        pages: list[bytes] = []
        while True:
            header, size, is_sealed, page, *signatures = await self.call(requests.BLOCK, [number, sum(map(len, pages))])
            if must_be_sealed and not any(is_sealed):  # A standby may have been promoted since the last look.
                raise Refused(f"the cell has lost signatures of block {number}", Status.SERVICE_UNAVAILABLE)
            pages.append(page)
            if sum(map(len, pages)) >= number_of(size):
                return header_of(header), signatures, b"".join(pages)

    # -- envelopes ---------------------------------------------------------------------------------------------

    async def append(self, envelopes: Sequence[bytes]) -> int:
        """Have envelopes stored and recorded. Return the number of unsealed blocks. Raises `Refused`."""
        config_number, run = self.config_number, await self._begin_write()
        cell_id, first = self._last.cell_id, self._last.anchor.number + 1
        self._require_cell(cell_id)
        height, sealed = map(number_of, await self.call(requests.APPEND, [config_number, *envelopes]))
        if height > self.sealed:
            self.wake()
        await self._accept(cell_id, batch := Batch(first, height, b"".join(map(envelope_digest, envelopes))))
        if self._may_have_restarted(run):  # The new run may have been checked without this batch.
            await self._require_envelopes([*self._last.batches, batch])
        return height - sealed

    async def _begin_write(self) -> int | None:
        """Return the cell's run, once this proxy has found its record there. Raises `Refused`."""
        if self._may_have_restarted(self._entered_run):
            await self.refresh()
        if self.signing_problem:  # After a restore, the others wait only for the confirmations of signers.
            raise Refused(self.signing_problem, Status.SERVICE_UNAVAILABLE)
        return self._entered_run

    async def _accept(self, cell_id: bytes, batch: Batch) -> None:
        try:
            await self._record(self._last.accept, batch)
        except OSError as error:
            reason = f"the proxy cannot write its record: {error.strerror}; the request may have been executed"
            raise Refused(reason, Status.SERVICE_UNAVAILABLE) from None
        self._require_cell(cell_id)  # Otherwise the next cell may have been confirmed without this batch.

    async def configure(self, request: Envelope) -> None:
        """Apply an update to the configuration that this proxy knows. Raises `Refused`."""
        number, result = self.config_number, updated(self.configuration, request)
        run = await self._begin_write()
        payload = encode(config_payload(result, request, signature_header(self._creator), int(time.time())))
        envelope = request._replace(payload=payload, signature=self._signer.sign(payload))
        cell_id = self._last.cell_id
        await self.call(requests.CONFIGURE, [number, envelope.encode()])
        await self.refresh()  # It records the new block.
        self._require_cell(cell_id)
        if self._may_have_restarted(run):
            raise Refused("the servers have restarted; the request may have been executed", Status.SERVICE_UNAVAILABLE)


def _split(digests: bytes) -> set[bytes]:
    return {digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES)}
