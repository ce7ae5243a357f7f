"""Serves real clients during a rehearsal, through the listener of a cell."""

import asyncio
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Final

from exec_wrapper.protocol.streams import Ring
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.services.errors import ServiceError
from replica_manager.services.rehearsal.runner import Rehearsal
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.tcp import family_of

REQUEST_BYTES_MAX: Final = 64 << 20
_CONNECTIONS_MAX: Final = 512
_TICK_S: Final = 1.0
"""The managers of a cell let a kept server's time pass this often."""


def listen_at(address: Address) -> socket.socket:
    """Return a listening socket.

    Raises:
        ServiceError: the address cannot be used.
    """
    try:
        return socket.create_server(address, family=family_of(address.host))
    except OSError as error:
        raise ServiceError(f"Cannot listen at {address.text}: {error.strerror}.", "Name another address.") from error


def serve(listening: socket.socket, rehearsal: Rehearsal, on_ready: Callable[[], None]) -> None:
    """Pass requests to the rehearsal, one at a time, until the process gets SIGINT or SIGTERM."""
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(_serve(listening, rehearsal, on_ready))


class _Queue:
    """The `IntakePort` of the listener. No request is repeated, so its clients need no ids."""

    def __init__(self) -> None:
        self.submissions: asyncio.Queue[tuple[ReplySink, Submission]] = asyncio.Queue()

    def open_client(self, sink: ReplySink, token: int) -> None:
        sink.client_opened(token, ClientId(b""))

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        self.submissions.put_nowait((sink, submission))

    def forget(self, sink: ReplySink) -> None:
        """As in a cell, its request is still executed."""


async def _serve(listening: socket.socket, rehearsal: Rehearsal, on_ready: Callable[[], None]) -> None:
    loop, port, door = asyncio.get_running_loop(), _Queue(), FrontDoor(forwards_headers=True)
    listener = HttpListener(port, REQUEST_BYTES_MAX, _CONNECTIONS_MAX, lambda _: None, monotonic_ms, door)
    listener.visits = visits = StreamVisits(port, REQUEST_BYTES_MAX, loop.call_later)
    visits.is_offered = True  # Also for a replaceable server, so that the rehearsal learns of its WebSockets.
    rehearsal.on_ring = partial(visits.on_news, True)

    def tick() -> None:
        listener.sweep()
        if rehearsal.description.keeps_server:  # Any visit lets its timers fire.
            rehearsal.on_ring(Ring(visits.listener, rehearsal.position, 0).encode())
        loop.call_later(_TICK_S, tick)

    async def work() -> None:
        on_ready()
        while True:
            sink, (client, number, payload) = await port.submissions.get()
            sink.replied(client, number, Outcome.ANSWERED, rehearsal.send(bytes(payload)))
            await asyncio.sleep(0)  # The sockets and the signals get their turn.

    server, working = await loop.create_server(listener.connection, sock=listening), loop.create_task(work())
    try:
        with _on_interruption(lambda: loop.call_soon_threadsafe(working.cancel)):
            tick()
            await asyncio.wait([working])
    finally:
        rehearsal.on_ring = lambda _: None
        server.close()
        listener.close()
        await server.wait_closed()
    if not working.cancelled():
        working.result()


@contextmanager
def _on_interruption(action: Callable[[], object]) -> Iterator[None]:
    """A signal raises no exception, so that the current request is completed first."""
    former = {number: signal.signal(number, lambda *_: action()) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
