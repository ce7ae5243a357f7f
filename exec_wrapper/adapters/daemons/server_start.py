"""Decides when a kept server has started: every process listens, and the warm-up pages have been requested (J6)."""

import logging
from contextlib import closing
from http import HTTPStatus

from exec_wrapper.adapters.daemons.clients import Clients, Run
from exec_wrapper.adapters.daemons.connection import NO_REPLY, ClientConnection
from exec_wrapper.adapters.daemons.kept import KeptDaemon
from exec_wrapper.adapters.daemons.steps import Suspended
from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.adapters.http.exchange import accepts_connections
from exec_wrapper.adapters.http.service import own_request
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.protocol.description import Request
from exec_wrapper.protocol.wire import WARM_UP_FAILED, Notice

_logger = logging.getLogger(__name__)

_RETRY_PAUSE_US = 200_000
_RETRIES: dict[int, int] = {HTTPStatus.SERVICE_UNAVAILABLE: 50}
_CONTAINER_RETRIES = {**_RETRIES, HTTPStatus.BAD_GATEWAY: 300}
"""How often a page is requested again, by its status. A server may listen before its application is ready."""


class ServerStart:
    """The start of one life, which may take several runs."""

    def __init__(self, upkeep: Upkeep) -> None:
        self._upkeep, self._description = upkeep, upkeep.description
        self._processes = [spec for spec in self._description.processes if not spec.is_database]
        self.timeout_ms = max(spec.ready_timeout_ms for spec in self._processes)
        self.is_over = False
        is_container = bool(self._description.container)
        self._pages = [*self._description.warm_up] or [Request("/")] * is_container
        """Those that it has yet to request."""
        self._retries = dict(_CONTAINER_RETRIES if is_container else _RETRIES)
        self._warm_up_failure = ""

    def first_exit(self, server: KeptDaemon) -> str:
        """Describe the exit of one of the server's processes, if there was one. The others must then stop."""
        exits = zip(self._processes, server.statuses, strict=True)
        texts = (f"process {spec.name} has exited with status {status}" for spec, status in exits if status is not None)
        return next(texts, "")

    def complete(self, run: Run, clients: Clients) -> bool:
        """Go on with the start. Return False if a process exits first.

        Raises:
            Suspended: call this again in a later run.
            RequestFailed: it does not listen in time.
        """
        server, steps = run.server, run.steps
        steps.allow(self.timeout_ms)
        for address in filter(None, (spec.ready_address for spec in self._processes)):
            while not ((is_idle := steps.work()) and accepts_connections(address)):
                if is_idle and self.first_exit(server):
                    return False
                if is_idle and not steps.wait():
                    raise RequestFailed(f"it does not listen at {address}")
        while self._pages and not self.first_exit(server):
            self._request_next_page(run, clients)
        if self.first_exit(server):
            return False
        self.is_over = True
        self._report(self._warm_up_failure)
        return True

    def report_end(self, failure: str) -> None:
        """The life has ended. If that was during the start, the start has failed."""
        if not self.is_over:
            self._report(f"the server does not start: {failure}")

    def _request_next_page(self, run: Run, clients: Clients) -> None:
        """A page that waits for a call is not repeated, since that call may be an effect."""
        description, page = self._description, self._pages.pop(0)
        with closing(ClientConnection(description, own_request(page, description), 0)) as connection:
            status = (clients.await_reply(connection, run) or NO_REPLY).status
        if self._retries.get(status):
            self._retries[status] -= 1
            self._pages.insert(0, page)
            run.steps.pause(_RETRY_PAUSE_US)
            if run.server.calls and run.server.may_pause():
                raise Suspended
        elif status >= HTTPStatus.INTERNAL_SERVER_ERROR and description.warm_up:
            self._warm_up_failure = f"the warm-up request for {page.path} returned status {status}"

    def _report(self, failure: str) -> None:
        if failure:
            _logger.warning("%s", failure)
        self._upkeep.notices.append(Notice(WARM_UP_FAILED, failure))
