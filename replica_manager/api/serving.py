"""Opens the dashboard's port and runs the web server."""

import ipaddress
import os
import socket
import sys
import threading
from pathlib import Path

import uvicorn
from starlette.types import ASGIApp

from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.system.tcp import port_failure

CONNECTIONS_MAX = 256
"""A browser opens up to six. Further connections get 503."""
STOP_TIMEOUT_S = 2

Tls = tuple[Path, Path]
"""A certificate chain and its key."""


def open_port(address: Address, tls: Tls | None) -> socket.socket:
    """Return a listening socket.

    Raises:
        ProcessError: the port cannot be opened, or tokens would cross the network unencrypted.
        CertificateUnusable: the files in `tls` cannot be used.
    """
    if tls is not None:
        SiteCertificate(*tls)
    try:
        family, _, _, _, resolved = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        if tls is None and not ipaddress.ip_address(resolved[0]).is_loopback:
            raise ProcessError(
                f"{address.host} is not a loopback address, so the login token would travel unencrypted",
                "add --tls-certificate and --tls-key, or use an SSH tunnel",
            )
        return socket.create_server(resolved, family=family)
    except OSError as error:
        message, _ = port_failure(address.text, error)
        raise ProcessError(message, "choose another address with --listen") from error


def url_of(listening: socket.socket, name: str, tls: Tls | None) -> str:
    """Return the URL of the page under the host name or IP address `name`."""
    host = "localhost" if name in ("0.0.0.0", "::") else f"[{name}]" if ":" in name else name  # noqa: S104
    return f"{'https' if tls else 'http'}://{host}:{listening.getsockname()[1]}/"


def serve(app: ASGIApp, listening: socket.socket, tls: Tls | None, *, exits_with_stdin: bool = False) -> None:
    """Serve until SIGINT or SIGTERM, or with `exits_with_stdin` until the parent exits. Requests are not logged."""
    settings = uvicorn.Config(
        app,
        ssl_certfile=tls and tls[0],
        ssl_keyfile=tls and tls[1],
        http="h11",  # limits the size of a request's head
        ws="none",
        lifespan="off",
        log_level="warning",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        limit_concurrency=CONNECTIONS_MAX,
        timeout_graceful_shutdown=STOP_TIMEOUT_S,
    )
    server = uvicorn.Server(settings)
    if exits_with_stdin:
        threading.Thread(target=_stop_at_end_of_input, args=(server,), daemon=True).start()
    server.run([listening])


def _stop_at_end_of_input(server: uvicorn.Server) -> None:
    while os.read(sys.stdin.fileno(), 1024):
        pass
    server.should_exit = True
