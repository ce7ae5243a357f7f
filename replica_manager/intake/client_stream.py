"""The layers below HTTP on a client connection: an optional PROXY protocol header, then optional TLS.

TLS runs on memory buffers because asyncio's own TLS layer cannot start after a header that arrived in the same read.
This also makes a connection count against the listener's limits from its first byte.
"""

import asyncio
import contextlib
import fcntl
import socket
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
    """Raised on an invalid PROXY protocol header or invalid TLS. The caller must close the connection."""


class ClientStream:
    """The plaintext byte stream to and from one client."""

    def __init__(self, transport: asyncio.Transport, door: FrontDoor) -> None:
        self._transport = transport
        self.origin = Origin(peer_of(transport), is_https=door.certificate is not None)
        """The client's address and scheme. Final once `receive` has returned the first plaintext byte."""
        self._header = b"" if door.has_proxy_protocol and door.trusts(self.origin.address) else None
        """The part of the PROXY protocol header received so far, or None if no header is expected."""
        self._tls = None if door.certificate is None else AcceptedTls(door.certificate.context)
        self.writer = PacedWriter(transport, bytes if self._tls is None else self._tls.encrypt)
        self._resets = False

    @property
    def is_open(self) -> bool:
        """Whether the PROXY protocol header and the TLS handshake are complete."""
        return self._header is None and (self._tls is None or self._tls.is_open)

    @property
    def has_client_ended(self) -> bool:
        """Whether the client has sent a TLS `close_notify`."""
        return self._tls is not None and self._tls.has_client_ended

    @property
    def queued_bytes(self) -> int:
        """The bytes in the kernel's send queue that the client has not acknowledged. Source: tcp(7), SIOCOUTQ."""
        link = self._transport.get_extra_info("socket")
        if link is None or link.fileno() < 0:
            return 0
        return int(struct.unpack("i", fcntl.ioctl(link.fileno(), termios.TIOCOUTQ, bytes(4)))[0])

    def receive(self, data: bytes) -> bytes:
        """Process received bytes, and return the plaintext that is now available.

        Raises:
            StreamError: the caller must close the connection. Any error reply or TLS alert has already been sent.
        """
        if self._header is not None:
            data = self._behind_header(self._header + data)
        if self._tls is None or not data:
            return data
        try:
            return self._tls.decrypt(data)
        except ssl.SSLError as error:
            if error.reason == "HTTP_REQUEST":
                self._transport.write(error_reply(400, "this address requires HTTPS", is_last=True))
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

    def reset_unless_closed(self) -> None:
        """Let any end other than `close` reset the connection, even a crash of this process."""
        self._set_resets(True)

    def _set_resets(self, resets: bool) -> None:
        """Source: socket(7), SO_LINGER."""
        if resets != self._resets and not self._transport.is_closing():
            self._resets, link = resets, self._transport.get_extra_info("socket")
            link.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))

    def close(self) -> None:
        """Close the connection after all written data has been handed to the transport."""
        if self._resets:  # Until the kernel has the last byte, an abort must not look like the end.
            self.writer.when_sent(self._close_now)
        else:
            self.writer.when_drained(self._close_now)

    def _close_now(self) -> None:
        self._set_resets(False)
        self._send_close_notify()
        self._transport.close()

    def write_eof(self) -> None:
        """Shut down the sending side. All written data must already have been sent."""
        self._send_close_notify()
        with contextlib.suppress(OSError):  # the client has reset the connection
            self._transport.write_eof()

    def _send_close_notify(self) -> None:
        if self._tls is not None and self._tls.is_open and not self._transport.is_closing():
            self._transport.write(self._tls.shut_down())


class AcceptedTls:
    """The server's end of one TLS connection."""

    def __init__(self, context: ssl.SSLContext) -> None:
        """Wait for the client's handshake."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self.is_open = False
        self.has_client_ended = False

    def decrypt(self, data: bytes) -> bytes:
        """Return the plaintext that `data` completes. Raises `ssl.SSLError`. Afterwards, send `take_output`."""
        self._incoming.write(data)
        records: list[bytes] = []
        try:
            if not self.is_open:
                self.session.do_handshake()
                self.is_open = True
            while record := self.session.read(_RECORD_BYTES_MAX):
                records.append(record)
            self.has_client_ended = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.is_open = False
            raise
        return b"".join(records)

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data`. It is dropped before the handshake is complete and after the session has ended."""
        if self.is_open and data:
            with contextlib.suppress(ssl.SSLError):  # the client has ended the session with an alert
                self.session.write(data)
        return self.take_output()

    def take_output(self) -> bytes:
        """Return the bytes to send to the client."""
        return self._outgoing.read()

    def shut_down(self) -> bytes:
        """Return `close_notify`, which shows the client that a reply without a length was not truncated."""
        self.is_open = False
        with contextlib.suppress(ssl.SSLError):  # do not wait for the client's `close_notify`
            self.session.unwrap()
        return self.take_output()
