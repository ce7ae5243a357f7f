"""The traffic sources that the command line selects: a recording, a HAR file, clients and a crawl, in this order."""

import selectors
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from exec_wrapper.protocol.outside_messages import MESSAGE_START, read_status
from replica_manager.intake.forwarding import ForwardedHeaders, Origin, parse_ip
from replica_manager.intake.http_framing import HttpFramer
from replica_manager.intake.http_head import HttpRejected
from replica_manager.intake.http_replies import ends_connection, error_reply
from replica_manager.protocol.addresses import Address
from replica_manager.records.recording.file import Recording
from replica_manager.records.recording.format import MalformedRecording
from replica_manager.services.errors import ServiceError
from replica_manager.services.rehearsal.browser import Browser, crawl
from replica_manager.services.rehearsal.findings import Cause
from replica_manager.services.rehearsal.har import read_har, replay_har
from replica_manager.services.rehearsal.messages import request_line, split_reply
from replica_manager.services.rehearsal.runner import Rehearsal
from replica_manager.system.tcp import family_of

REQUEST_BYTES_MAX: Final = 64 << 20
_SEND_TIMEOUT_S: Final = 60.0
_READ_BYTES: Final = 1 << 18


class Traffic:
    """The traffic of one rehearsal. Files are read immediately, so that a bad one is reported before an image build."""

    def __init__(
        self,
        recording: Path | None = None,
        har: Path | None = None,
        crawl_count: int = 0,
        paths: Sequence[str] = (),
        listen: Address | None = None,
    ) -> None:
        """`paths` are additional starting points for the crawl.

        Raises:
            ServiceError: the recording or the HAR file is invalid, or the address is in use.
        """
        self._recording = None if recording is None else _read_recording(recording)
        self._har = [] if har is None else read_har(har)
        self._crawl_count = crawl_count
        self._paths = paths
        self._address, self._listener = listen, None if listen is None else listen_at(listen)

    def __call__(self, rehearsal: Rehearsal) -> None:
        """Send the requests. The crawl continues the session of the HAR file, and also starts from its pages."""
        browser = Browser(rehearsal.send, rehearsal.description)
        mismatches = [] if self._recording is None else _replay_recording(rehearsal, self._recording)
        mismatches += replay_har(browser, self._har) if self._har else []
        if mismatches:
            evidence = f"{len(mismatches)} HTTP statuses differ from the recorded ones; the first is {mismatches[0]}"
            rehearsal.warn(Cause.COVERAGE, evidence)
        if self._address is not None and self._listener is not None:
            with rehearsal.comparing_live():
                rehearsal.tell(f"use the service at http://{self._address.text}/, then press Ctrl-C")
                serve(self._listener, rehearsal.send)
                rehearsal.tell("comparing your requests on further instances; Ctrl-C stops early, with a report")
        warm_up = [request.path for request in rehearsal.description.warm_up]
        crawl(browser, [*self._paths, "/", *warm_up, *browser.visited], self._crawl_count)


def _read_recording(path: Path) -> Recording:
    hint = "A cell writes recordings into the directory that `[service] record` names."
    try:
        recording = Recording(path)
    except MalformedRecording as error:
        raise ServiceError(f"{path} cannot be replayed: {error}.", hint) from error
    if not recording.request_count:
        raise ServiceError(f"{path} has no request.", hint)
    return recording


def _replay_recording(rehearsal: Rehearsal, recording: Recording) -> list[str]:
    """Send the requests with their recorded times and seeds, so that recorded sessions stay valid."""
    mismatches = []
    for request in recording.requests():
        if request.payload.startswith(MESSAGE_START):  # The rehearsal has a gateway of its own.
            continue
        status = split_reply(rehearsal.send(request.payload, request.timestamp_us, request.seed)).status
        recorded = split_reply(request.reply).status
        if status != recorded and read_status(request.reply) is None:
            mismatches.append(f"{request_line(request.payload)}: {status} instead of {recorded}")
    return mismatches


# -- real clients, whose requests are framed as in a cell ----------------------------------------------------


def listen_at(address: Address) -> socket.socket:
    """Return a listening socket.

    Raises:
        ServiceError: the address cannot be used.
    """
    try:
        return socket.create_server(address, family=family_of(address.host))
    except OSError as error:
        raise ServiceError(f"Cannot listen at {address.text}: {error.strerror}.", "Name another address.") from error


def serve(listener: socket.socket, send: Callable[[bytes], bytes]) -> None:
    """Answer requests with `send`, one at a time, until the process gets SIGINT or SIGTERM."""
    with selectors.DefaultSelector() as selector, _interruption() as interrupted:
        selector.register(listener, selectors.EVENT_READ)
        selector.register(interrupted, selectors.EVENT_READ)
        try:
            while interrupted not in (ready := {key.fileobj: key.data for key, _ in selector.select()}):
                for connection, framer in ready.items():
                    assert isinstance(connection, socket.socket)
                    if connection is listener:
                        _accept(listener, selector)
                    elif not _answer(connection, framer, send):
                        selector.unregister(connection)
                        connection.close()
        finally:
            for key in selector.get_map().values():
                assert isinstance(key.fileobj, socket.socket)
                key.fileobj.close()


def _accept(listener: socket.socket, selector: selectors.BaseSelector) -> None:
    connection, (host, *_) = listener.accept()
    connection.settimeout(_SEND_TIMEOUT_S)
    framer = HttpFramer(REQUEST_BYTES_MAX, edit=ForwardedHeaders(Origin(parse_ip(host), False), ()))
    selector.register(connection, selectors.EVENT_READ, framer)


def _answer(connection: socket.socket, framer: HttpFramer, send: Callable[[bytes], bytes]) -> bool:
    """Handle what a client has sent; return whether its connection stays open."""
    try:
        data = connection.recv(_READ_BYTES)
        for request in framer.feed(data):
            payload = bytes(request.raw)
            connection.sendall(reply := send(payload))
            if request.is_last or ends_connection(reply, is_head_request=payload.startswith(b"HEAD ")):
                return False
        if framer.wants_continue:
            framer.wants_continue = False
            connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
    except HttpRejected as rejected:
        with suppress(OSError):
            connection.sendall(error_reply(rejected.status, rejected.reason, is_last=True))
        return False
    except ConnectionError, TimeoutError:
        return False
    return bool(data)


@contextmanager
def _interruption() -> Iterator[socket.socket]:
    """Provide a socket that a signal makes readable, so that the current request is completed first."""
    reader, writer = socket.socketpair()
    former = {number: signal.signal(number, lambda *_: writer.send(b"!")) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        with reader, writer:
            yield reader
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
