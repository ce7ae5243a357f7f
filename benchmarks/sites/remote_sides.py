"""The remote sides of benchmarks and tests: an SMTP relay, an HTTP endpoint and a payment endpoint.

Each is a context manager that listens on a free loopback port and records what it receives. Its host name ends in
`.test` and is never resolved: `section` and `rule` return the lines of `service.toml` that name its address and its
certificate.
"""

import asyncio
import contextlib
import email
import email.policy
import json
import logging
import secrets
import socket
import ssl
import threading
import urllib.parse
import warnings
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from email.message import EmailMessage, Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self

from aiosmtpd.smtp import SMTP, AuthResult, Envelope, LoginPassword, Session

from images.services.outside import authority_of, certificate_for
from replica_manager.deploy.machine.cell import config_text
from replica_manager.system.event_loop import close_server


def _certificate(directory: Path, host: str) -> tuple[Path, ssl.SSLContext]:
    """Return the certificate that a client must trust, and the context of the server."""
    chain, authority = certificate_for([host], directory), directory / f".{host}.crt"
    authority.write_text(authority_of(chain.read_text()))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain)
    return authority, context


@dataclass(frozen=True)
class Mail:
    sender: str
    recipients: list[str]
    data: bytes

    @property
    def message(self) -> EmailMessage:
        return email.message_from_bytes(self.data, policy=email.policy.default)

    @property
    def text(self) -> str:
        """The decoded plain text."""
        body = self.message.get_body(("plain",))
        return str(body.get_content()) if body else ""


class _Listener(socket.socket):
    """A listening socket that can end its connections, including those that asyncio hides during a TLS handshake."""

    def __init__(self, interface: str, port: int) -> None:
        super().__init__(fileno=socket.create_server((interface, port)).detach())
        self._accepted: weakref.WeakSet[socket.socket] = weakref.WeakSet()

    def accept(self) -> tuple[socket.socket, Any]:
        connection, address = super().accept()
        self._accepted.add(connection)
        return connection, address

    async def end_connections(self) -> None:
        """Disconnect every client, and wait until the event loop has closed the sockets."""
        for connection in self._accepted:
            with contextlib.suppress(OSError):  # It has ended already.
                connection.shutdown(socket.SHUT_RDWR)
        async with asyncio.timeout(60):
            while any(connection.fileno() >= 0 for connection in self._accepted):
                await asyncio.sleep(0.001)


class MailServer:
    """An SMTP relay that demands TLS and a password, unless `tls` is "none"."""

    host = "relay.test"
    user = "site"
    password = "relay-password-4f1c9a"  # noqa: S105 - of this server only

    def __init__(self, directory: Path, tls: str = "starttls", port: int = 0, interface: str = "127.0.0.1") -> None:
        logging.getLogger("mail.log").setLevel(logging.ERROR)  # aiosmtpd warns about its own code at each login.
        self.tls = tls
        self.ca_file, self._context = _certificate(directory, self.host)
        self.mails: list[Mail] = []
        self.refusals: dict[str, str] = {}
        """The reply to RCPT for a recipient, such as "550 No such user"."""
        self._socket = _Listener(interface, port)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Otherwise each mail waits for 40 ms.
        self.port: int = self._socket.getsockname()[1]
        self.address = f"{interface}:{self.port}"

    def section(self, *senders: str, **keys: Any) -> str:
        """Return `[mail]` for this relay. The secret `relay_password` must hold `password`."""
        own: dict[str, Any] = {"senders": senders, "relay": self.address, "tls": self.tls}
        if self.tls != "none":
            own |= {"relay": f"{self.host}:{self.port}", "address": self.address, "ca_file": self.ca_file}
            own |= {"user": self.user, "password": "relay_password"}
        return config_text({"mail": own | keys})

    def __enter__(self) -> Self:
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        context = self._context if self.tls == "implicit" else None
        server = await self._loop.create_server(self._session, sock=self._socket, ssl=context)
        await self._stop.wait()
        await close_server(server)
        await self._socket.end_connections()

    def _session(self) -> SMTP:
        is_starttls = self.tls == "starttls"
        # aiosmtpd does not notice implicit TLS, and warns about a password in clear.
        with warnings.catch_warnings(action="ignore"):
            return SMTP(
                self,
                hostname=self.host,
                enable_SMTPUTF8=True,
                tls_context=self._context if is_starttls else None,
                require_starttls=is_starttls,
                auth_required=self.tls != "none",
                auth_require_tls=is_starttls,
                authenticator=self._authenticate,
                loop=self._loop,
            )

    def _authenticate(self, _smtp: SMTP, _session: Session, _envelope: Envelope, _name: str, login: Any) -> AuthResult:
        return AuthResult(success=login == LoginPassword(self.user.encode(), self.password.encode()), handled=False)

    async def handle_RCPT(self, _smtp: SMTP, _session: Session, envelope: Envelope, address: str, _: Any) -> str:  # noqa: N802
        if address in self.refusals:
            return self.refusals[address]
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _smtp: SMTP, _session: Session, envelope: Envelope) -> str:  # noqa: N802
        self.mails.append(Mail(envelope.mail_from or "", list(envelope.rcpt_tos), envelope.original_content or b""))
        return "250 OK"


@dataclass(frozen=True)
class Call:
    method: str
    target: str
    headers: Message
    body: bytes

    @property
    def path(self) -> str:
        return self.target.partition("?")[0]

    @property
    def fields(self) -> dict[str, str]:
        """The fields of the query and of a form."""
        return dict(urllib.parse.parse_qsl(self.target.partition("?")[2] + "&" + self.body.decode(errors="replace")))


@dataclass(frozen=True)
class Answer:
    status: int = 200
    body: Any = b""
    """Bytes, or a value that is sent as JSON."""
    headers: dict[str, str] = field(default_factory=dict)


class _Handler(BaseHTTPRequestHandler):
    server: Endpoint
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        call = Call(self.command, self.path, self.headers, self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.server.calls.append(call)
        answer = self.server.answer(call)
        self.server.on_call(call)
        self.server.answering.wait()
        is_json = not isinstance(answer.body, bytes)
        body = json.dumps(answer.body).encode() if is_json else answer.body
        self.send_response(answer.status)
        own = {"Content-Type": "application/json" if is_json else "text/plain", "Content-Length": str(len(body))}
        for name, value in (own | answer.headers).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        """Log nothing."""


class Endpoint(ThreadingHTTPServer):
    """An HTTP server that answers 200. Override or assign `answer` for other answers."""

    host = "api.test"
    request_queue_size = 128

    def __init__(self, directory: Path, tls: bool = True, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.ca_file: Path | None = None
        self._context: ssl.SSLContext | None = None
        if tls:
            self.ca_file, self._context = _certificate(directory, self.host)
        self.port: int = self.server_address[1]
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"{'https' if tls else 'http'}://{self.host}"
        """The URL that the service uses."""
        self.calls: list[Call] = []
        self.on_call: Callable[[Call], None] = lambda call: None
        """Runs after a call has taken effect and before it is answered: the worst moment for a fault."""
        self.answering = threading.Event()
        """Clear it to make the server silent. Calls still take effect."""
        self.answering.set()

    def rule(self, path: str = "/", **keys: Any) -> str:
        """Return an `[[outside]]` rule for a path prefix of this server, with further `keys`."""
        own = {"url": self.url + path, "address": self.address, "ca_file": self.ca_file}
        return config_text({"outside": [own | keys]})

    def answer(self, call: Call) -> Answer:
        return Answer(body={"path": call.path})

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with self._context.wrap_socket(request, server_side=True) if self._context else request as connection:
                super().finish_request(connection, client_address)
        except OSError:
            pass  # The client has rejected the certificate, or was killed.

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.answering.set()
        self.shutdown()
        self.server_close()


class PaymentServer(Endpoint):
    """`POST /v1/charges` charges a form, and `GET /v1/rates` is a lookup. Both need `Authorization: Bearer KEY`.

    It ignores `Idempotency-Key`, so a call that is sent twice is charged twice.
    """

    host = "pay.test"
    api_key = "test-key-7be20c5d91a4f368"

    def __init__(self, directory: Path, tls: bool = True, port: int = 0) -> None:
        super().__init__(directory, tls, port)
        self.charges: list[dict[str, str]] = []
        """The fields of each charge, and its `id`."""

    def rules(self, **keys: Any) -> str:
        """Return the rules for both paths. The secret `payment_key` must hold `api_key`."""
        keys = {"secret": "payment_key", "header": "Authorization", "prefix": "Bearer "} | keys
        charges = self.rule("/v1/charges", methods=["POST"], kind="effect", **keys)
        return charges + self.rule("/v1/rates", methods=["GET"], kind="lookup", **keys)

    def answer(self, call: Call) -> Answer:
        if call.headers.get_all("Authorization") != [f"Bearer {self.api_key}"]:
            return Answer(401, {"error": "wrong API key"})
        if (call.method, call.path) == ("GET", "/v1/rates"):
            return Answer(body={"EUR": 1.25})
        if (call.method, call.path) == ("POST", "/v1/charges"):
            charge = call.fields | {"id": f"ch_{secrets.token_hex(8)}"}
            self.charges.append(charge)
            return Answer(body=charge | {"status": "paid"})
        return Answer(404, {"error": "no such path"})
