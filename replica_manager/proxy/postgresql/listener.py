"""Accepts PostgreSQL clients, and takes each through TLS and its login.

Source: the PostgreSQL manual, "Frontend/Backend Protocol": "Start-up", "SSL Session Encryption" and "Canceling Requests
in Progress".
"""

import asyncio
import secrets
import socket
import ssl
import struct
from collections.abc import Callable
from functools import partial
from typing import Protocol

from exec_wrapper.protocol.sql.kinds import Encryption, ToClient, ToServer
from exec_wrapper.protocol.sql.wire import SqlError, message
from replica_manager.intake.front_door import peer_of
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.proxy.postgresql.scram import Exchange, Verifier

LOGIN_S = 60.0
PACKET_BYTES_MAX = 10_000
"""The limits on a login and on each of its messages, as in PostgreSQL."""
EXTRA_CONNECTIONS = 64
"""Accepted beyond the limit, so that a full listener still takes a CancelRequest, and can send its refusal over TLS."""
CLOSE_S = 10.0
"""How long a client has to read its last messages."""
STOPPING = partial(SqlError, "57P01", "terminating connection because the proxy is stopping")
VERSION = 3 << 16
CANCEL_REQUEST, SSL_REQUEST, GSSENC_REQUEST = 80877102, 80877103, 80877104
_OK, _SASL, _SASL_CONTINUE, _SASL_FINAL = 0, 10, 11, 12
_NONCE_BYTES, _CANCEL_KEY_BYTES = 18, 8


class Backend(Protocol):
    """What the listener needs of `database.Database`. The coroutines raise `SqlError` to end the connection."""

    async def verifier(self, role: str) -> str | None:
        """Return the role's password as in `pg_authid`, or None if it cannot log in."""

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, parameters: dict[str, str]
    ) -> None:
        """Serve a client that has logged in, until it leaves."""

    def cancel(self, key: bytes) -> None:
        """Cancel the statement of the session with this key, if there is one."""

    def finish(self) -> None:
        """Let open transactions end, but begin no more."""

    @property
    def is_busy(self) -> bool:
        """Whether a transaction is open."""


class PostgresListener:
    """The connections of one listening socket. With a certificate, a login requires TLS."""

    def __init__(
        self,
        backend: Backend,
        secret: bytes,
        certificate: SiteCertificate | None,
        connections_max: int,
        on_rejected: Callable[[str], None],
        login_s: float = LOGIN_S,
    ) -> None:
        """`secret` must be the same in all proxies of a cell; see `Verifier.of`. `on_rejected` gets a log line."""
        self.backend, self._secret, self._certificate = backend, secret, certificate
        self._connections_max, self._on_rejected, self._login_s = connections_max, on_rejected, login_s
        self.connections: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}
        self._sessions: dict[asyncio.StreamWriter, _Reader] = {}
        """The connections that have logged in."""

    def connection(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        reader = _Reader()
        return asyncio.StreamReaderProtocol(reader, lambda _, writer: self._accept(reader, writer))

    def sweep(self) -> None:
        """Do nothing: a login has its own timer, and a session may be idle for any time."""

    def close(self) -> None:
        """End all connections."""
        for writer, task in self.connections.items():
            # Any other session may be in the middle of a row, or of a commit that can still succeed.
            if writer in self._sessions and self._sessions[writer].is_awaited:
                _send_fatal(writer, STOPPING())
            writer.transport.abort()
            task.cancel()

    def _accept(self, reader: _Reader, writer: asyncio.StreamWriter) -> None:
        if len(self.connections) < self._connections_max + EXTRA_CONNECTIONS:
            self.connections[writer] = asyncio.create_task(self._serve(reader, writer))
        else:
            self._refuse(writer, self._too_many())
            writer.close()

    async def _serve(self, reader: _Reader, writer: asyncio.StreamWriter) -> None:
        try:
            # asyncio sets this only on a socket that was created with IPPROTO_TCP.
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if parameters := await self._log_in(reader, writer):
                await self.backend.serve(reader, writer, parameters)
        except SqlError as error:
            _send_fatal(writer, error)
        except ssl.SSLError as error:
            self._on_rejected(f"TLS failed: {error.reason}")
        except OSError, asyncio.IncompleteReadError:
            pass  # The client has left.
        finally:
            del self.connections[writer]
            self._sessions.pop(writer, None)
            if not writer.is_closing() and writer.transport.get_write_buffer_size():
                asyncio.get_running_loop().call_later(CLOSE_S, writer.transport.abort)
            writer.close()

    async def _log_in(self, reader: _Reader, writer: asyncio.StreamWriter) -> dict[str, str] | None:
        """Return the startup parameters of a client that has proved its password, or None if there is no session."""
        try:
            async with asyncio.timeout(self._login_s):
                code, body, certificate_hash = await self._negotiate(reader, writer)
                if code == CANCEL_REQUEST:  # libpq before version 17 sends it without TLS.
                    if len(body) == _CANCEL_KEY_BYTES:
                        self.backend.cancel(body)
                    return None
                parameters, negotiation = parse_startup(code, body)
                if self._certificate is not None and writer.get_extra_info("ssl_object") is None:
                    raise SqlError("28000", "this server requires TLS; connect with sslmode=verify-full")
                _send(writer, negotiation)
                await self._authenticate(reader, writer, parameters["user"], certificate_hash)
            if len(self._sessions) >= self._connections_max:
                raise self._too_many()
        except TimeoutError:
            text = f"the login took more than {self._login_s:g} s: the client or the cell has not answered"
            self._refuse(writer, SqlError("57P03", text))
        except SqlError as error:
            self._refuse(writer, error)
        else:
            self._sessions[writer] = reader
            return parameters
        return None

    async def _negotiate(self, reader: _Reader, writer: asyncio.StreamWriter) -> tuple[int, bytes, bytes]:
        """Answer requests for encryption. Return the next packet's code and body, and the certificate's hash if any."""
        unasked, certificate_hash = {SSL_REQUEST, GSSENC_REQUEST}, b""
        while True:
            packet = await reader.read_packet()
            if (code := int.from_bytes(packet[:4])) not in unasked:
                return code, packet[4:], certificate_hash
            unasked.remove(code)
            if code == GSSENC_REQUEST or self._certificate is None:
                _send(writer, Encryption.REFUSED)
                continue
            # Bytes that are already buffered would later pass for encrypted ones (CVE-2021-23214). No more can arrive,
            # because `start_tls` takes the transport over before it first yields.
            if reader.has_unread_bytes:
                raise SqlError("08P01", "unencrypted data has followed the SSLRequest")
            _send(writer, Encryption.ACCEPTED)
            certificate_hash = self._certificate.end_point_hash
            await writer.start_tls(self._certificate.context)
            unasked.clear()

    async def _authenticate(
        self, reader: _Reader, writer: asyncio.StreamWriter, role: str, certificate_hash: bytes
    ) -> None:
        async def ask(code: int, data: bytes) -> bytes:
            _send(writer, _authentication(code, data))
            if await reader.readexactly(1) != ToServer.SASL_RESPONSE:
                raise SqlError("08P01", "expected a SASL response; the client must support SCRAM-SHA-256")
            return await reader.read_packet()

        verifier = Verifier.of(role, await self.backend.verifier(role), self._secret)
        exchange = Exchange(verifier, secrets.token_hex(_NONCE_BYTES).encode(), certificate_hash)
        mechanism, _, rest = (await ask(_SASL, b"\0".join(exchange.mechanisms) + b"\0\0")).partition(b"\0")
        if int.from_bytes(rest[:4]) != len(rest) - 4:
            raise SqlError("08P01", "malformed SASL response")
        proof = exchange.verify(await ask(_SASL_CONTINUE, exchange.challenge(mechanism, rest[4:])))
        if proof is None:
            raise SqlError("28P01", f'password authentication failed for user "{role}"')
        _send(writer, _authentication(_SASL_FINAL, proof) + _authentication(_OK, b""))

    def _too_many(self) -> SqlError:
        return SqlError("53300", f"too many connections: the proxy accepts {self._connections_max}")

    def _refuse(self, writer: asyncio.StreamWriter, error: SqlError) -> None:
        peer = None if writer.is_closing() else peer_of(writer.transport)
        self._on_rejected(f"{peer or 'disconnected'}: {ascii(str(error)[:200])[1:-1]}")  # It may quote the client.
        _send_fatal(writer, error)


def parse_startup(version: int, body: bytes) -> tuple[dict[str, str], bytes]:
    """Return the parameters of a StartupMessage, and a NegotiateProtocolVersion if it asks for more than version 3.0.

    Raises:
        SqlError: the message is malformed, or asks for something that is not supported.
    """
    if version >> 16 != VERSION >> 16:
        raise SqlError("0A000", f"protocol {version >> 16}.{version & 0xFFFF} is not supported; use version 3.0")
    words = body.decode(errors="replace").split("\0")
    if len(words) % 2 or words[-2:] != ["", ""] or "" in words[:-2:2]:
        raise SqlError("08P01", "malformed startup packet")
    parameters = dict(zip(words[:-2:2], words[1:-2:2], strict=True))
    if not parameters.get("user"):
        raise SqlError("28000", "the startup packet names no user")
    if parameters.pop("replication", "off").lower() not in ("off", "false", "no", "0"):
        raise SqlError("0A000", "replication connections are not supported; use pg_dump or `spare backup`")
    parameters["database"] = parameters.get("database") or parameters["user"]
    extensions = [name for name in parameters if name.startswith("_pq_.")]
    if version == VERSION and not extensions:
        return parameters, b""
    known = {name: value for name, value in parameters.items() if name not in extensions}
    names = "".join(f"{name}\0" for name in extensions).encode()
    return known, message(ToClient.NEGOTIATE_VERSION, struct.pack("!II", VERSION, len(extensions)) + names)


class _Reader(asyncio.StreamReader):
    _buffer: bytearray
    _waiter: object

    @property
    def is_awaited(self) -> bool:
        return self._waiter is not None

    @property
    def has_unread_bytes(self) -> bool:
        return bool(self._buffer)

    async def read_packet(self) -> bytes:
        """Read a length, which counts itself, and return what follows it."""
        length = int.from_bytes(await self.readexactly(4))
        if not 8 <= length <= PACKET_BYTES_MAX:
            raise SqlError("08P01", "a login message has an invalid length; is this a PostgreSQL client?")
        return await self.readexactly(length - 4)


def _authentication(code: int, data: bytes) -> bytes:
    return message(ToClient.AUTHENTICATION, code.to_bytes(4) + data)


def _send_fatal(writer: asyncio.StreamWriter, error: SqlError) -> None:
    _send(writer, error.encode("FATAL"))


def _send(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not writer.is_closing():  # uvloop would raise RuntimeError
        writer.write(data)
