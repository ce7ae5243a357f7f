"""The routes of the REST API, and the page. Reading routes answer from memory and never wait for a member."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any

from fastapi import APIRouter, Depends, FastAPI, Query, Request
from fastapi import Path as PathParameter
from fastapi.exceptions import RequestValidationError
from fastapi.responses import FileResponse, Response
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from starlette.exceptions import HTTPException
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from replica_manager.admin.disputes import DisputeSummary
from replica_manager.api import operations
from replica_manager.api.guard import Guard, problem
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
from replica_manager.system.release import release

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
    return [one for one in watcher.samples if one.at_us > after_us]


@router.get("/events")
async def list_events(watcher: Watched) -> list[Event]:
    """Return the recent events, newest first."""
    return list(watcher.events)


@router.get("/disputes")
async def list_disputes(watcher: Watched) -> list[DisputeSummary]:
    """Return the recent requests on which votes differed, newest first."""
    return [one.evidence.summary for one in watcher.disputes.values()]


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
async def list_operations(running: Running) -> list[Operation]:
    """Return the recent recoveries and drills that were started through this dashboard, newest first."""
    return running.recent()


@router.get("/operations/{id}", responses=_errors(404, 422))
async def get_operation(running: Running, id: Annotated[int, PathParameter(ge=1)]) -> Operation:
    """Return one operation."""
    if (found := next((one for one in running.recent() if one.id == id), None)) is None:
        raise HTTPException(404, f"the dashboard has no operation {id}")
    return found
