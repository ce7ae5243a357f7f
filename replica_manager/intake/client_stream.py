"""The bytes of one HTTP client below HTTP: a PROXY protocol header, then TLS, where these are configured.

TLS runs over memory buffers instead of the event loop's own layer, which cannot begin behind a header that arrived in
the same read.  A connection also counts against the listener's limits from its first byte that way.
"""

import asyncio
import contextlib
import fcntl
import ssl
import struct
import termios

from replica_manager.intake.forwarding import Origin
from replica_manager.intake.front_door import FrontDoor, peer_of
from replica_manager.intake.http_replies import error_reply
from replica_manager.intake.paced_writer import PacedWriter
from replica_manager.intake.proxy_protocol import ProxyHeaderError, read_proxy_header

_RECORD_BYTES_MAX = 16 * 1024


class StreamError(Exception):
    """Raised when a client's bytes are no PROXY protocol header or no TLS: its fault.  The connection must end."""


class ClientStream:
    """Plain bytes to and from one client."""

    def __init__(self, transport: asyncio.Transport, door: FrontDoor) -> None:
        """Begin a connection that was just accepted."""
        self._transport = transport
        is_needed = door.forwards_headers or door.has_proxy_protocol
        self.origin = Origin(peer_of(transport) if is_needed else None, is_https=door.certificate is not None)
        """Final when the first plain byte is returned."""
        self._header = b"" if door.has_proxy_protocol and door.trusts(self.origin.address) else None
        """What has come of a PROXY protocol header; None: none is expected."""
        self._tls = None if door.certificate is None else _Tls(door.certificate.context)
        self.writer = PacedWriter(transport, bytes if self._tls is None else self._tls.encrypt)

    @property
    def is_open(self) -> bool:
        """Whether header and handshake are complete."""
        return self._header is None and (self._tls is None or self._tls.is_open)

    @property
    def has_client_ended(self) -> bool:
        """Whether the client has said within TLS that it sends no more."""
        return self._tls is not None and self._tls.has_client_ended

    @property
    def queued_bytes(self) -> int:
        """What the kernel holds and the client has not acknowledged.  Source: tcp(7), SIOCOUTQ."""
        link = self._transport.get_extra_info("socket")
        if link is None or link.fileno() < 0:
            return 0
        return int(struct.unpack("i", fcntl.ioctl(link.fileno(), termios.TIOCOUTQ, bytes(4)))[0])

    def receive(self, data: bytes) -> bytes:
        """Take bytes of the connection; return the plain bytes that they complete.

        Raises:
            StreamError: close the connection; the client was told what it can be told.
        """
        if self._header is not None:
            data = self._behind_header(self._header + data)
        if self._tls is None or not data:
            return data
        try:
            return self._tls.decrypt(data)
        except ssl.SSLError as error:
            if error.reason == "HTTP_REQUEST":
                self._transport.write(error_reply(400, "this address speaks HTTPS", is_last=True))
            raise StreamError(f"TLS failed: {error.reason or 'protocol error'}") from error
        finally:
            self._transport.write(self._tls.take_output())

    def _behind_header(self, data: bytes) -> bytes:
        try:
            found = read_proxy_header(data)
        except ProxyHeaderError as error:
            raise StreamError(str(error)) from error
        if found is None:
            self._header = data
            return b""
        client, length = found
        self._header = None
        self.origin = Origin(client.address or self.origin.address, client.is_https or self.origin.is_https)
        return data[length:]

    def close(self) -> None:
        """End the connection behind everything that was written."""
        self.writer.when_drained(self._close_now)

    def _close_now(self) -> None:
        self._say_end()
        self._transport.close()

    def write_eof(self) -> None:
        """Send no more; everything that was written has left."""
        self._say_end()
        with contextlib.suppress(OSError):  # the client has reset it
            self._transport.write_eof()

    def _say_end(self) -> None:
        if self._tls is not None and self._tls.is_open and not self._transport.is_closing():
            self._transport.write(self._tls.shut_down())


class _Tls:
    """The server's end of one TLS connection."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self.is_open = False
        self.has_client_ended = False

    def decrypt(self, data: bytes) -> bytes:
        self._incoming.write(data)
        records: list[bytes] = []
        try:
            if not self.is_open:
                self._session.do_handshake()
                self.is_open = True
            while record := self._session.read(_RECORD_BYTES_MAX):
                records.append(record)
            self.has_client_ended = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.is_open = False
            raise
        return b"".join(records)

    def encrypt(self, data: bytes) -> bytes:
        """Nothing can be said before the handshake, or after the end."""
        if self.is_open and data:
            with contextlib.suppress(ssl.SSLError):  # the client has ended the session with an alert
                self._session.write(data)
        return self.take_output()

    def take_output(self) -> bytes:
        return self._outgoing.read()

    def shut_down(self) -> bytes:
        """Return `close_notify`, by which a client tells a reply that ends with its connection from a truncated one."""
        self.is_open = False
        with contextlib.suppress(ssl.SSLError):  # the client's own is not waited for
            self._session.unwrap()
        return self.take_output()
