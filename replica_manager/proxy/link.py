"""Opens a proxy's connections to the servers of a cell with `mode = "spare"`.

`spare proxy` always uses mutual TLS. `intake.link_admission` describes the server's end.
"""

import asyncio
import datetime
import re
import ssl
from pathlib import Path
from typing import cast

import msgspec

from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.framed_messages import Admission, FramedError, FrameSplitter
from replica_manager.system.certificate_fields import expiry_in
from replica_manager.system.tcp import watch_server

ADMISSION_BYTES_MAX = 1024
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)


async def dial_plain(protocol: asyncio.Protocol, address: Address) -> asyncio.Transport:
    """Connect `protocol` to a server in plain text. Raises `OSError`."""
    transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, *address)
    if not transport.is_closing():
        watch_server(transport.get_extra_info("socket"))
    return transport


class LinkKey:
    """The file from `spare keys proxy add`: the proxy's certificate, its private key, and the members' authority."""

    def __init__(self, file: Path, cell: str) -> None:
        """Load the file.

        Raises:
            ProcessError: it cannot be used.
        """
        self._server = re.compile(re.escape(f"spare://{cell}/server-") + "[0-9]+")
        self._context = context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # A server is identified by the URI in its certificate, so it may move to another address.
        context.minimum_version, context.check_hostname = ssl.TLSVersion.TLSv1_3, False
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        try:
            own, authority = map(ssl.PEM_cert_to_DER_cert, _CERTIFICATE.findall(file.read_text()))
            context.load_cert_chain(file, password="")
            context.load_verify_locations(cadata=authority)
            self.expires: datetime.datetime = min(expiry_in(own), expiry_in(authority))
        except (OSError, ValueError) as error:
            is_unreadable = isinstance(error, OSError) and not isinstance(error, ssl.SSLError)
            reason = cast(OSError, error).strerror if is_unreadable else "it is not the key file of a proxy"
            raise ProcessError(f"{file} cannot be used: {reason}", "create one with `spare keys proxy add`") from error

    async def dial(self, protocol: asyncio.Protocol, address: Address) -> asyncio.Transport:
        """Connect `protocol` to a server, once each end has accepted the other. The caller must limit the time.

        Raises:
            OSError: that has failed. Nothing was sent except the handshake.
        """
        waiting = _AwaitingAdmission()
        try:
            transport, _ = await asyncio.get_running_loop().create_connection(
                lambda: waiting, *address, ssl=self._context
            )
        except ssl.SSLCertVerificationError as error:
            raise ConnectionError(f"its certificate is not accepted: {error.verify_message}") from error
        except ConnectionResetError as error:
            raise ConnectionError("it has ended the TLS handshake; its release may be too old") from error
        try:
            refusal = await waiting.refusal
            if refusal or transport.is_closing():
                raise ConnectionError(f"it refuses this proxy: {refusal or 'it has closed the connection'}")
            names = transport.get_extra_info("peercert").get("subjectAltName", ())
            identity = " and ".join(value for kind, value in names if kind == "URI")
            if not self._server.fullmatch(identity):
                raise ConnectionError(f"its certificate names {identity or 'no one'}, not a server of this cell")
            watch_server(transport.get_extra_info("socket"))
        except BaseException:
            transport.abort()
            raise
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        return transport


class _AwaitingAdmission(asyncio.Protocol):
    """Reads the server's first message. The server sends no other until it is asked something."""

    def __init__(self) -> None:
        self._splitter = FrameSplitter(ADMISSION_BYTES_MAX)
        self.refusal: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._splitter.feed(data):
                self._end(msgspec.msgpack.decode(body, type=Admission).refusal)
        except FramedError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            self._end("it does not speak the framed protocol")

    def connection_lost(self, exc: Exception | None) -> None:
        self._end("it does not accept the certificate, which may have expired")

    def _end(self, refusal: str) -> None:
        if not self.refusal.done():
            self.refusal.set_result(refusal)
