"""The web server of the dashboard: the REST API and the page. Reading routes never wait for a member."""

import ipaddress
import os
import socket
import sys
import threading
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import uvicorn
from fastapi import APIRouter, Depends, FastAPI, Query, Request
from fastapi import Path as PathParameter
from fastapi.exceptions import RequestValidationError
from fastapi.responses import FileResponse, Response
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from replica_manager.admin.disputes.collection import DisputeSummary
from replica_manager.api import operations
from replica_manager.api.models import (
    Cell,
    DisputedVote,
    DrillRequest,
    Event,
    Operation,
    Problem,
    RecoveryRequest,
    Sample,
    Session,
)
from replica_manager.api.tokens import Role, role_of
from replica_manager.api.watcher import Watcher
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.system.manual import locate_pages
from replica_manager.system.release import release
from replica_manager.system.tcp import port_failure

PREFIX = "/api/v1"
STATIC = Path(__file__).with_name("static")
_ERRORS = {
    400: "The body is not JSON",
    401: "The token is missing or not valid",
    403: "The role does not allow this, or the request comes from another site",
    404: "Not kept, or never existed",
    409: "Another operation is running",
    413: "The body is too large",
    421: "The host name is not allowed",
    422: "A parameter is not valid",
}
BODY_BYTES_MAX = 4096
"""The largest valid body is under 100 bytes."""
SECURITY_HEADERS = {
    # Trusted Types make the browser refuse `innerHTML` and similar sinks, whatever the page's code does.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
CONNECTIONS_MAX = 256
"""A browser opens up to six. Further connections get 503."""
STOP_TIMEOUT_S = 2

Tls = tuple[Path, Path]
"""A certificate chain and its key."""


def create_app(watcher: Watcher, tokens: Mapping[Role, str], host_names: Collection[str] = ()) -> ASGIApp:
    """Return the application for the cell that `watcher` observes."""
    app = FastAPI(
        title="SPARE",
        version=release(),
        summary="Observes one cell, and starts recoveries and drills.",
        openapi_url=f"{PREFIX}/openapi.json",
        docs_url=None,  # these two pages load scripts from the internet
        redoc_url=None,
        redirect_slashes=False,
        generate_unique_id_function=lambda route: route.name,
        exception_handlers={HTTPException: _http_error, RequestValidationError: _invalid, operations.Busy: _busy},
    )
    app.state.watcher, app.state.tokens, app.state.operations = watcher, tokens, operations.Operations()
    app.include_router(router)
    app.mount("/static", StaticFiles(directory=STATIC))
    app.add_route("/", lambda _: FileResponse(STATIC / "index.html"), include_in_schema=False)
    return Guard(app, host_names)


async def _http_error(_request: Request, error: HTTPException) -> Response:
    return problem(error.status_code, error.detail, headers=dict(error.headers or {}))


async def _invalid(_request: Request, error: RequestValidationError) -> Response:
    first = error.errors()[0]
    place = ".".join(map(str, first["loc"]))
    return problem(422, f"{place!a}: {first['msg']}", f"see {PREFIX}/openapi.json")


async def _busy(_request: Request, error: operations.Busy) -> Response:
    return problem(409, str(error), error.hint)


def _errors(*statuses: int) -> dict[int | str, dict[str, Any]]:
    return {status: {"model": Problem, "description": _ERRORS[status]} for status in statuses}


async def _watcher(request: Request) -> Watcher:
    watcher: Watcher = request.app.state.watcher
    return watcher


async def _operations(request: Request) -> operations.Operations:
    running: operations.Operations = request.app.state.operations
    return running


async def _client(request: Request) -> str:
    return request.client.host if request.client else ""


Client = Annotated[str, Depends(_client)]
Watched = Annotated[Watcher, Depends(_watcher)]
Running = Annotated[operations.Operations, Depends(_operations)]
Bearer = Annotated[HTTPAuthorizationCredentials | None, Depends(HTTPBearer(auto_error=False))]


async def _authenticate(request: Request, watcher: Watched, bearer: Bearer) -> Session:
    role = role_of(request.app.state.tokens, bearer.credentials) if bearer else None
    if role is None:
        raise HTTPException(401, "this request needs a valid login token", {"WWW-Authenticate": "Bearer"})
    if role == "viewer":
        return Session(role="viewer", limit="Recoveries and drills need the admin token.")
    if watcher.own_role != "admin":
        return Session(role="viewer", limit="The dashboard runs without an admin's operator certificate.")
    return Session(role="admin", limit="")


LoggedIn = Annotated[Session, Depends(_authenticate)]


async def _require_admin(session: LoggedIn) -> None:
    if session.role != "admin":
        raise HTTPException(403, session.limit)


router = APIRouter(prefix=PREFIX, dependencies=[Depends(_authenticate)], responses=_errors(401, 403, 413, 421))
_STARTS: dict[str, Any] = {
    "status_code": 202,
    "dependencies": [Depends(_require_admin)],
    "responses": _errors(400, 409, 422),
}


@router.get("/session")
async def get_session(session: LoggedIn) -> Session:
    """Return the rights of the token."""
    return session


@router.get("/cell")
async def get_cell(watcher: Watched) -> Cell:
    """Return the latest observation of the cell."""
    return watcher.cell()


@router.get("/samples", responses=_errors(422))
async def list_samples(watcher: Watched, after_us: Annotated[int, Query(ge=0)] = 0) -> list[Sample]:
    """Return throughput and latency for up to an hour, oldest first."""
    return [sample for sample in watcher.samples if sample.at_us > after_us]


@router.get("/events")
async def list_events(watcher: Watched) -> list[Event]:
    """Return the recent events, newest first."""
    return list(watcher.events)


@router.get("/disputes")
async def list_disputes(watcher: Watched) -> list[DisputeSummary]:
    """Return the recent requests on which votes differed, newest first."""
    return [dispute.evidence.summary for dispute in watcher.disputes.values()]


@router.get("/disputes/{sequence}", responses=_errors(404, 422))
async def get_dispute(watcher: Watched, sequence: Annotated[int, PathParameter(ge=1)]) -> DisputedVote:
    """Return the request, the results and their differences."""
    if (found := watcher.disputes.get(sequence)) is None:
        raise HTTPException(404, f"the dashboard has no evidence of a dispute on request {sequence}")
    return found


@router.post("/recoveries", **_STARTS)
async def start_recovery(watcher: Watched, running: Running, client: Client, request: RecoveryRequest) -> Operation:
    """Start a proactive recovery. Poll the operation for the result, or for the cell's refusal."""
    return running.start(f"{request.kind.capitalize()} recovery", operations.recovery(watcher.config, request), client)


@router.post("/drills", **_STARTS)
async def start_drill(watcher: Watched, running: Running, client: Client, request: DrillRequest) -> Operation:
    """Start a drill. Poll the operation for the result, or for the cell's refusal."""
    return running.start(f"{request.kind.capitalize()} drill", operations.drill(watcher.config, request), client)


@router.get("/operations")
async def list_operations(watcher: Watched, running: Running) -> list[Operation]:
    """Return the recent recoveries and drills that were started through this dashboard, newest first."""
    return [operation for operation in running.recent() if operation.started_at_us >= watcher.history_since_us]


@router.get("/operations/{id}", responses=_errors(404, 422))
async def get_operation(running: Running, id: Annotated[int, PathParameter(ge=1)]) -> Operation:
    """Return one operation."""
    if (found := next((operation for operation in running.recent() if operation.id == id), None)) is None:
        raise HTTPException(404, f"the dashboard has no operation {id}")
    return found


# -- checks of every request, and security headers -----------------------------------------------------------
# The API authenticates with a bearer header and sets no cookie, so a browser never attaches credentials by itself. That
# also keeps the token from the replicated site: cookies are shared between all ports of a host, session storage is not.
# The checks of `Host` and `Origin` are a second line of defence.


class Guard:
    """ASGI middleware that refuses unknown host names, requests from other sites, and large bodies."""

    def __init__(self, app: ASGIApp, host_names: Collection[str]) -> None:
        """`host_names` are accepted in `Host`, in addition to `localhost` and IP addresses."""
        self._app = app
        self._host_names = {"localhost", *(name.lower() for name in host_names)}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(SECURITY_HEADERS)
            await send(message)

        await (self._refusal(scope) or self._app)(scope, receive, send_with_headers)

    def _refusal(self, scope: Scope) -> JSONResponse | None:
        headers = Headers(scope=scope)
        if not self._is_own_host(headers.get("host", "")):
            hint = "allow the name with --host-name; for `spare demo`, set SPARE_DASHBOARD_HOST_NAMES to it"
            return problem(421, "the dashboard does not serve this host name", hint)
        if _is_from_other_site(headers, is_page=scope["path"] == "/" and scope["method"] == "GET"):
            return problem(403, "the dashboard refuses requests from other sites")
        if "transfer-encoding" in headers or int(headers.get("content-length", 0)) > BODY_BYTES_MAX:
            return problem(413, f"a request body needs a Content-Length of at most {BODY_BYTES_MAX}")
        return None

    def _is_own_host(self, host: str) -> bool:
        """DNS rebinding needs a name that the attacker controls, so any IP address is safe. Tunnels change the port."""
        try:
            name = urlsplit(f"//{host}").hostname or ""
            return name in self._host_names or ipaddress.ip_address(name) is not None
        except ValueError:
            return False


def _is_from_other_site(headers: Headers, *, is_page: bool) -> bool:
    """Another site may link to the page, and nothing more. Another port of the same host counts as another site."""
    origin, host = headers.get("origin"), headers["host"]
    if origin is not None and origin not in (f"http://{host}", f"https://{host}"):
        return True
    return not is_page and headers.get("sec-fetch-site", "none") not in ("none", "same-origin")


def problem(status: int, message: str, hint: str = "", headers: dict[str, str] | None = None) -> JSONResponse:
    """Return an error response; `models.Problem` describes its body."""
    return JSONResponse({"message": message, "hint": locate_pages(hint)}, status, headers)


# -- the web server ------------------------------------------------------------------------------------------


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
