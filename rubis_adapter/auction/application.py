"""The Flask application. It finds the page, runs it in one transaction, renders it and reports the update.

A refused request produces an ordinary page. A database failure does not, because other replicas may still be able to
answer. The reply then reports that this replica cannot continue (`OUTCOME_FAILED`).
"""

import logging
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Protocol, TypeVar

from flask import Flask, Response, request
from jinja2 import Environment
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError, InterfaceError, InternalError, OperationalError

from rubis_adapter.auction.addresses import (
    BODY_BYTES_MAX,
    CACHE_CONTROL,
    FORM_TYPE,
    SERVLETS,
    STATIC,
    STATIC_ADDRESSES,
    STATIC_ROOT,
)
from rubis_adapter.auction.agreed_context import (
    LANE_HEADER,
    OUTCOME_DECLINED,
    OUTCOME_FAILED,
    OUTCOME_UNCHANGED,
    OUTCOME_UPDATE,
    UPDATE_HEADER,
    AgreedContext,
    MissingContext,
    read_context,
)
from rubis_adapter.auction.form import Form, FormError
from rubis_adapter.auction.page import InvalidInput, PageRefused, PageRequest, UnknownPage
from rubis_adapter.auction.presentation import page_environment
from rubis_adapter.auction.servlets import PAGES

# -- reporting updates -----------------------------------------------------------------------------------------
# The interface through which the site reports each request's update before it sends the reply.

Result = TypeVar("Result")


class UpdateReporter(Protocol):
    """The hooks that the site calls before and after every dynamic request."""

    def begin(self, sequence: int, *, wants_update: bool) -> None:
        """Start a request. `wants_update` is False if its changes need not be reported."""

    def finish(self, sequence: int) -> bool:
        """End a request whose transaction has ended, and return whether an update was sent."""

    def run_read_only(self, request: Callable[[], Result]) -> Result | None:
        """Run a request with writes prevented, without `begin` and `finish`. Return None if it tried to write."""


class Unreported:
    """The reporter for a site that runs without a cell. It reports nothing."""

    def begin(self, sequence: int, *, wants_update: bool) -> None:
        """Do nothing."""

    def finish(self, sequence: int) -> bool:
        """Return False."""
        return False

    def run_read_only(self, request: Callable[[], Result]) -> Result | None:
        """Return None without running the request, because nothing would prevent its writes."""
        return None


# -- the application -------------------------------------------------------------------------------------------

_Rendered = tuple[HTTPStatus, str]
_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".jpg": "image/jpeg"}
_log = logging.getLogger(__name__)


def create_application(engine: Engine, reporter: UpdateReporter) -> Flask:
    """Create the site for one database. `reporter` is called before and after each request."""
    application = Flask(__name__, static_folder=None)
    application.config["MAX_CONTENT_LENGTH"] = BODY_BYTES_MAX
    site = AuctionSite(engine, reporter, page_environment())
    application.add_url_rule(f"{SERVLETS}<name>", "page", site.serve, methods=["GET", "POST"])
    application.add_url_rule("/<path:name>", "unknown", site.serve, methods=["GET", "POST"])
    application.before_request(_static_page)
    return application


def _static_page() -> Response | None:
    """Answer a request for a static address as the web servers do, for a replica that has none."""
    if request.path not in STATIC_ADDRESSES:
        return None
    if not request.path.startswith(STATIC):
        return Response(status=HTTPStatus.FOUND, headers={"Location": STATIC})
    file = STATIC_ROOT / (f"{STATIC}index.html" if request.path == STATIC else request.path).lstrip("/")
    return Response(file.read_bytes(), headers={"Cache-Control": CACHE_CONTROL}, mimetype=_MEDIA_TYPES[file.suffix])


class AuctionSite:
    """Serves the dynamic pages."""

    def __init__(self, engine: Engine, reporter: UpdateReporter, environment: Environment) -> None:
        """See `create_application`."""
        self._engine = engine
        self._reporter = reporter
        self._environment = environment

    def serve(self, name: str) -> Response:
        """Handle one request."""
        headers = dict(request.headers)
        try:
            context = read_context(headers)
        except MissingContext as error:
            return Response(f"{error}\n", HTTPStatus.BAD_REQUEST, content_type="text/plain; charset=utf-8")
        if LANE_HEADER in headers:
            return _response(self._read(name, context), OUTCOME_UNCHANGED, OUTCOME_DECLINED)
        self._reporter.begin(context.sequence, wants_update=context.wants_update)
        rendered = self._supervise(name, context)
        has_changed = self._reporter.finish(context.sequence)
        return _response(rendered, OUTCOME_UPDATE if has_changed else OUTCOME_UNCHANGED, OUTCOME_FAILED)

    def _read(self, name: str, context: AgreedContext) -> _Rendered | None:
        """Run a page function with writes prevented. Return None if it tried to write or failed."""
        try:
            return self._reporter.run_read_only(lambda: self._run(name, context))
        except Exception:  # noqa: BLE001 - the request is executed again, and `_supervise` then reports the error
            return None

    def _supervise(self, name: str, context: AgreedContext) -> _Rendered | None:
        """Run a page function. A bug in it produces an error page, which is the same on every replica.

        Return None if the database has failed.
        """
        try:
            return self._run(name, context)
        except (OperationalError, InterfaceError, InternalError):
            _log.exception("request %d: the database has failed", context.sequence)
            return None
        except DBAPIError as error:
            if error.connection_invalidated:
                _log.exception("request %d: the database connection was lost", context.sequence)
                return None
            _log.exception("request %d: the database refused a statement", context.sequence)
        except Exception:  # noqa: BLE001 - the supervisor
            _log.exception("request %d: the page %r failed", context.sequence, name)
        message = "This page has a defect. Nothing was changed on your behalf."
        return HTTPStatus.INTERNAL_SERVER_ERROR, self._render(name, "refused.html", {"message": message})

    def _run(self, name: str, context: AgreedContext) -> _Rendered:
        try:
            function = PAGES.get(name)
            if function is None:
                raise UnknownPage("There is no such page.")
            form = _read_form()
            with self._engine.begin() as connection:
                page = function(PageRequest(form, context, connection))
        except FormError as error:
            return InvalidInput.status, self._render(name, InvalidInput.template, {"message": f"{error}."})
        except PageRefused as refusal:
            return refusal.status, self._render(name, refusal.template, {"message": str(refusal)})
        return HTTPStatus.OK, self._render(name, page.template, page.values)

    def _render(self, name: str, template: str, values: Any) -> str:
        page = name if name in PAGES else "Unknown"
        return self._environment.get_template(template).render(values, page=page)


def _response(rendered: _Rendered | None, outcome: str, outcome_without_page: str) -> Response:
    if rendered is None:
        return Response(status=HTTPStatus.SERVICE_UNAVAILABLE, headers={UPDATE_HEADER: outcome_without_page})
    headers = {UPDATE_HEADER: outcome, "Cache-Control": "no-store"}
    return Response(rendered[1], rendered[0], headers, content_type="text/html; charset=utf-8")


def _read_form() -> Form:
    body = request.get_data(cache=False)
    if body and request.mimetype not in ("", FORM_TYPE):
        raise InvalidInput("A form must be sent URL-encoded.")
    return Form(request.query_string, body)
