"""An asyncio client that fails over between a cell's servers. It performs the I/O for `FailoverCore`.

Example:
    async with FailoverClient(addresses) as cell:
        session = await cell.open_session()
        outcome, reply = await session.request(b"…")
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self, cast

from replica_manager.client.errors import CellUnreachable, ClientClosed, SessionBusy
from replica_manager.client.failover_core import FailoverCore
from replica_manager.client.failover_values import Connect, Decided, FailoverSettings, HangUp, Noted, Opened, Send
from replica_manager.intake.paced_writer import PacedWriter
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.framed_messages import (
    TAKES_STREAMS,
    WANTS_SEQUENCES,
    FramedError,
    FrameSplitter,
    Ordered,
    Reply,
    ToClient,
    ToServer,
    decode_to_client,
    decode_with_sequences,
    frame_parts,
)
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import MemoryBuffer, NewBuffer
from replica_manager.protocol.requests import Outcome
from replica_manager.system.event_loop import cancel_all
lazy from replica_manager.client.front_link import FrontLink

# -- one connection to a server --------------------------------------------------------------------------------

REPLY_BYTES_MAX = 1024 * 1024 * 1024
"""The size limit for one frame. In any working cell, the limit on a domain's reply (`frame_bytes_max`) is lower."""


class ServerLine(asyncio.Protocol):
    """Reports messages, protocol violations and the loss of the connection to callbacks, until `hang_up` is called."""

    def __init__(
        self,
        on_message: Callable[[ToClient], None],
        on_garbage: Callable[[str], None],
        on_end: Callable[[str], None],
        on_progress: Callable[[], None],
        new_buffer: NewBuffer = MemoryBuffer,
        on_ordered: Callable[[Ordered], None] | None = None,
    ) -> None:
        """`on_garbage` and `on_end` receive a reason. `on_progress` is called when part of a large message arrives.

        With `on_ordered`, the server is asked for the sequence numbers of the requests.
        """
        self._on_progress, self._on_ordered = on_progress, on_ordered
        self._on_message, self._on_garbage, self._on_end = on_message, on_garbage, on_end
        self._splitter = FrameSplitter(REPLY_BYTES_MAX, new_buffer)
        self._transport: asyncio.Transport | None = None
        self._out: list[bytes] = []
        self._is_hung_up = False
        self.has_ended = False

    def send(self, message: ToServer) -> None:
        """Queue a message. All messages from one iteration of the event loop are written together."""
        if not self._out:
            asyncio.get_running_loop().call_soon(self._flush)
        self._out += frame_parts(message)

    def hang_up(self) -> None:
        """Abort the connection. No callback is called afterwards."""
        self._is_hung_up = True
        if self._transport is not None:
            self._transport.abort()

    def _flush(self) -> None:
        if self._transport is not None and not self._is_hung_up:
            self._writer.write_all(self._out)
        self._out.clear()

    # -- asyncio.Protocol --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, or abort it if `hang_up` was already called."""
        # Cast instead of using isinstance, because uvloop's transports do not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._writer = PacedWriter(self._transport)
        if self._is_hung_up:
            self._transport.abort()
        elif self._on_ordered is not None:
            self.send(WANTS_SEQUENCES)

    def pause_writing(self) -> None:
        """Stop writing, because the transport's buffer is full."""
        self._writer.pause()

    def resume_writing(self) -> None:
        """Continue writing, because the transport's buffer has drained."""
        self._writer.resume()

    def data_received(self, data: bytes) -> None:
        """Report each complete message, then any protocol violation."""
        fault: FramedError | None = None
        try:
            bodies = self._splitter.feed(data)
        except FramedError as error:
            fault, bodies = error, list(error.bodies)
        try:
            for body in bodies:
                if self._is_hung_up:
                    break
                if self._on_ordered is None:
                    self._on_message(decode_to_client(body))
                elif isinstance(message := decode_with_sequences(body), Ordered):
                    self._on_ordered(message)
                else:
                    self._on_message(message)
        except FramedError as error:
            fault = error
        if fault is not None and not self._is_hung_up:
            self._on_garbage(str(fault))
        elif self._splitter.spooled_bytes and not self._is_hung_up:
            self._on_progress()

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the loss of the connection."""
        self._transport = None
        self._writer.discard()
        self.has_ended = True
        if not self._is_hung_up:
            self._on_end(str(exc or "the server closed the connection"))


# -- the client ------------------------------------------------------------------------------------------------

OnOpened = Callable[[ClientId | None], None]
OnDecided = Callable[[Outcome, bytes], None]
Dial = Callable[[asyncio.Protocol, Address], Awaitable[asyncio.Transport]]
"""Connects a protocol to a server, or raises `OSError`."""


async def _dial(protocol: asyncio.Protocol, address: Address) -> asyncio.Transport:
    return (await asyncio.get_running_loop().create_connection(lambda: protocol, *address))[0]


def monotonic_ms() -> float:
    """Return the monotonic clock in milliseconds."""
    return time.monotonic() * 1000


class FailoverClient:
    """Keeps connections to all servers of a cell, and retries pending requests until they have an outcome."""

    def __init__(
        self,
        addresses: Sequence[Address],
        settings: FailoverSettings | None = None,
        *,
        generator: random.Random | None = None,
        on_note: Callable[[Noted], None] = lambda note: None,
        new_buffer: NewBuffer = MemoryBuffer,
        dial: Dial | None = None,
        on_ordered: Callable[[bytes, int], None] | None = None,
        new_front: Callable[[Callable[[ToServer], None]], FrontLink] | None = None,
    ) -> None:
        """Create a client. Start it with `open` or `async with`.

        Args:
            addresses: the framed-protocol address of each server.
            settings: timeouts and limits.
            generator: the random source for back-off delays. Clients must not share a seed.
            on_note: called when a connection changes state or a server refuses a request.
            new_buffer: creates the buffers for large replies.
            dial: opens the connections, by default in plain text.
            on_ordered: called with a request's payload and sequence number before its outcome, if a server reports one.
            new_front: opens the session for checked requests on a connection, given the function that writes to it.
        """
        self._new_buffer, self._dial, self._on_ordered = new_buffer, dial or _dial, on_ordered
        self._addresses = list(addresses)
        self._on_note = on_note
        self.core = FailoverCore(
            len(self._addresses), settings or FailoverSettings(), generator or random.Random(), monotonic_ms()
        )
        self._lines: dict[int, ServerLine] = {}
        self._new_front = new_front
        self._fronts: dict[int, FrontLink] = {}
        self._connecting: dict[int, asyncio.Task[None]] = {}
        self._opening: dict[int, OnOpened] = {}
        self._deciding: dict[ClientId, OnDecided] = {}
        self._waiting: set[asyncio.Future[Any]] = set()
        self._next_token = 1
        self._timer_ms = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._pump_handle: asyncio.Handle | None = None
        self._is_closed = False
        self._offers: dict[int, bool] = {}
        self.on_stream_news: Callable[[bool, str], None] | None = None
        """For a proxy with a key: gets each server's answers to `TAKES_STREAMS`. Set it before `open`."""

    async def __aenter__(self) -> Self:
        """Start the client."""
        self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the client."""
        await self.close()

    def open(self) -> None:
        """Start connecting. Requests can be submitted immediately; they wait until a server is connected."""
        self._loop = asyncio.get_running_loop()
        self._on_timer()

    async def close(self) -> None:
        """Close all connections. Waiting coroutines get `ClientClosed`; pending callbacks are never called."""
        self._is_closed = True
        for handle in (self._timer, self._pump_handle):
            if handle is not None:
                handle.cancel()
        for line in self._lines.values():
            line.hang_up()
        await cancel_all(self._connecting.values())
        for future in self._waiting:
            if not future.done():
                future.set_exception(ClientClosed("the client was closed; the outcome of the request is unknown"))

    def is_connected(self, server: int) -> bool:
        """Return whether the connection to the server with this index in `addresses` is open."""
        return server in self._lines

    def move(self, server: int, address: Address, *, hang_up: bool) -> None:
        """Connect to a server at `address` from now on. With `hang_up`, close an open connection to it first."""
        self._addresses[server] = address
        if hang_up and (line := self._lines.get(server)) is not None:
            line.hang_up()
            self._on_end(server, line, "the server has moved")

    # -- callback interface ------------------------------------------------------------------------------------

    def open_client(self, on_opened: OnOpened) -> None:
        """Request a client id. `on_opened` receives it, or `None` if the cell did not issue one in time."""
        token = self._next_token
        self._next_token += 1
        self._opening[token] = on_opened
        self.core.open_client(token, monotonic_ms())
        self._touch()

    def submit(self, client: ClientId, payload: bytes, on_decided: OnDecided) -> int:
        """Send a client's next request and return its number. The previous request must have an outcome.

        `on_decided` receives the outcome and the reply exactly once, and never before this method returns.
        """
        number = self.core.submit(client, payload, monotonic_ms())
        self._deciding[client] = on_decided
        self._touch()
        return number

    def retire(self, client: ClientId) -> None:
        """Stop using a client id. Its last request must have an outcome."""
        self.core.retire(client)

    def takes_groups(self) -> bool:
        """Return whether the cell has last said that it takes envelopes of grouped writes from this client."""
        self._touch()
        return self.core.takes_groups(monotonic_ms())

    def checked_mark(self, is_read: bool) -> bytes:
        """Return the mark with which the next request needs no signature; empty if it needs one."""
        now_ms = monotonic_ms()
        for front in self._fronts.values():  # Each server must know the key before a request fails over to it.
            front.maybe_ask(now_ms)
        chosen = self._fronts.get(self.core.preferred)
        return b"" if chosen is None else chosen.mark(is_read)

    # -- coroutine interface -----------------------------------------------------------------------------------

    async def open_session(self) -> ClientSession:
        """Open a session with a new client id.

        Raises:
            CellUnreachable: no server issued an id before the deadline.
            ClientClosed: the client was closed meanwhile.
        """
        future: asyncio.Future[ClientId | None] = self._loop.create_future()
        self.open_client(lambda client: _resolve(future, client))
        client = await self._awaited(future)
        if client is None:
            raise CellUnreachable("no server of the cell issued a client id in time")
        return ClientSession(self, client)

    async def decision(self, client: ClientId, payload: bytes) -> tuple[Outcome, bytes]:
        """Submit a request and return its outcome and reply; see `ClientSession.request`.

        Raises:
            ClientClosed: the client was closed meanwhile.
        """
        future: asyncio.Future[tuple[Outcome, bytes]] = self._loop.create_future()
        self.submit(client, payload, lambda outcome, reply: _resolve(future, (outcome, reply)))
        return await self._awaited(future)

    async def _awaited[ResultT](self, future: asyncio.Future[ResultT]) -> ResultT:
        self._waiting.add(future)
        try:
            return await future
        finally:
            self._waiting.discard(future)

    # -- executing the core's actions --------------------------------------------------------------------------

    def _touch(self) -> None:
        """Have the core's actions executed, once the event loop has handled the present batch of events."""
        if self._pump_handle is None and not self._is_closed:
            self._pump_handle = self._loop.call_soon(self._pump)

    def _on_timer(self) -> None:
        self._timer = None
        self.core.on_timer(monotonic_ms())
        self._touch()

    def _pump(self) -> None:
        self._pump_handle = None
        for action in self.core.take_output():
            match action:
                case Send(server, message):
                    self._send(server, message)
                case Decided(client, _, outcome, reply):
                    self._deciding.pop(client)(outcome, reply)
                case Opened(token, client):
                    self._opening.pop(token)(client)
                case Connect(server):
                    self._connecting[server] = self._loop.create_task(self._connect(server))
                case HangUp(server):
                    self._hang_up(server)
                case Noted():
                    self._on_note(action)
        self._arm()

    def _send(self, server: int, message: ToServer) -> None:
        line = self._lines.get(server)
        # The connection may have closed since the core queued this message. The core has then already seen the loss,
        # and treats the attempt as possibly accepted.
        if line is not None:
            self._fronts.get(server, line).send(message)

    def _arm(self) -> None:
        """Set the timer to the time that the core asks for."""
        due_ms = self.core.next_timer_ms
        if self._timer is not None:
            if due_ms == self._timer_ms and not self._is_closed:
                return
            self._timer.cancel()
        self._timer, self._timer_ms = None, due_ms
        if due_ms != float("inf") and not self._is_closed:
            self._timer = self._loop.call_at(
                self._loop.time() + max(0.0, due_ms - monotonic_ms()) / 1000, self._on_timer
            )

    async def _connect(self, server: int) -> None:
        line = ServerLine(
            on_message=lambda message: self._on_message(server, message),
            on_garbage=lambda reason: self._on_garbage(server, reason),
            on_end=lambda reason: self._on_end(server, line, reason),
            on_progress=lambda: self.core.on_progress(server),
            new_buffer=self._new_buffer,
            on_ordered=None if self._on_ordered is None else self._report_sequence,
        )
        try:
            await self._dial(line, self._addresses[server])
        except OSError as error:
            self._forget_task(server)
            self.core.on_lost(server, error.strerror or str(error), monotonic_ms())
            self._touch()
        except asyncio.CancelledError:
            line.hang_up()
            raise
        else:
            self._forget_task(server)
            self._keep(server, line)

    def _forget_task(self, server: int) -> None:
        if self._connecting.get(server) is asyncio.current_task():
            del self._connecting[server]

    def _keep(self, server: int, line: ServerLine) -> None:
        if not self.core.on_connected(server, monotonic_ms()):
            line.hang_up()
            return
        self._lines[server] = line
        if self.on_stream_news is not None:
            line.send(TAKES_STREAMS)
        if self._new_front is not None:
            self._fronts[server] = self._new_front(line.send)
        if line.has_ended:
            # The server accepted and closed the connection before this task resumed.
            self._on_end(server, line, "the server closed the connection")
        self._touch()

    def _hang_up(self, server: int) -> None:
        task = self._connecting.pop(server, None)
        if task is not None:
            task.cancel()
        line = self._lines.pop(server, None)
        self._fronts.pop(server, None)
        if line is not None:
            line.hang_up()

    def _on_message(self, server: int, message: ToClient) -> None:
        if (front := self._fronts.get(server)) is not None and front.take(message):
            return
        if self.on_stream_news is not None and isinstance(message, Reply) and message.client == TAKES_STREAMS.client:
            self._offers[server] = message.outcome == Outcome.ANSWERED  # A server that has just started may not know.
            self.on_stream_news(any(map(self._offers.get, self._lines)), str(message.payload, "latin-1"))
            return
        self.core.on_message(server, message, monotonic_ms())
        self._touch()

    def _report_sequence(self, ordered: Ordered) -> None:
        payload = self.core.pending_payload(ClientId(ordered.client), ordered.number)
        if payload is not None and self._on_ordered is not None:
            self._on_ordered(payload, ordered.sequence)

    def _on_garbage(self, server: int, reason: str) -> None:
        self.core.on_misbehaviour(server, reason, monotonic_ms())
        self._touch()

    def _on_end(self, server: int, line: ServerLine, reason: str) -> None:
        if self._lines.get(server) is not line:
            return
        del self._lines[server]
        self._fronts.pop(server, None)
        self.core.on_lost(server, reason, monotonic_ms())
        self._touch()


class ClientSession:
    """One client id with one request at a time. A request is executed at most once, however often it is retried."""

    def __init__(self, client: FailoverClient, client_id: ClientId) -> None:
        """Use `FailoverClient.open_session` instead."""
        self._client = client
        self.client_id = client_id

    async def request(self, payload: bytes) -> tuple[Outcome, bytes]:
        """Send a request, and return its outcome and the stable reply.

        After `UNKNOWN_CLIENT` the session is unusable; open a new one. After `UNDECIDED` the request may have been
        executed, but once the session's next request is agreed, it can no longer start. If the awaiting task is
        cancelled, the request continues, and the session stays busy until it has an outcome.

        Raises:
            SessionBusy: the previous request has no outcome yet.
            ClientClosed: the client was closed meanwhile.
        """
        if self._client.core.has_open_request(self.client_id):
            raise SessionBusy("the session's previous request is still pending; wait for it, or open another session")
        return await self._client.decision(self.client_id, payload)


def _resolve[ResultT](future: asyncio.Future[ResultT], result: ResultT) -> None:
    if not future.done():
        future.set_result(result)
