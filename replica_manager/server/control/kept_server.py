"""Orders the requests that a kept server needs besides those of its clients.

The live server with the lowest id lets the server's time pass (J4), has it restarted for a domain that lacks it (J3),
and ends its life if too few domains have it (J6). See docs/internals/rules/kept-servers.md.
"""

import asyncio
import contextlib

from exec_wrapper.protocol.operator_requests import JOB, RESET, RESTART, RESUME, RUN, SERVER, OperatorRequest
from images.errors import ImageError
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import keeps_server
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.server.control.one_request import OneRequest, open_client
from replica_manager.server.replica import ReplicaServer
from replica_manager.system.clock import monotonic_ms

_TIMEOUT_S = 3600.0
"""Keeps a request that the cell never decides from blocking later ones forever."""
_PAUSE_POLL_S = 0.02
_HAS_MORE, _STOPPED = b"HTTP/1.1 202 ", (b"HTTP/1.1 200 ", b"HTTP/1.1 409 ")


class KeptServerRuns:
    """One server's part in running a kept server."""

    def __init__(self, config: Config, server: ReplicaServer) -> None:
        self._config, self._server = config, server
        self._keeps: dict[str, bool] = {}
        self._client: ClientId | None = None
        self._number = 0
        self._has_resumed = self._owes_restart = False

    async def follow_images(self) -> None:
        """Tell the core whether the local domains have a kept server."""
        images = self._server.core.running_images()
        for image in images - self._keeps.keys():
            with contextlib.suppress(ImageError, OSError):  # The domain's boot reports the error.
                self._keeps[image] = await asyncio.to_thread(keeps_server, self._config, image)
        if images:
            self._server.core.keep_server(is_kept=any(map(self._keeps.get, images)))
            self._server.service_watch.streams.offer(self._server.core.keeps_server)

    async def tick(self) -> None:
        """Order runs until the server has nothing more to do."""
        core = self._server.core
        if not (core.keeps_server and self._server.health.takes_commands):
            return
        while self._server.pause.is_paused:  # An upgrade has stopped the server. It starts as soon as that is over.
            self._has_resumed = False
            await asyncio.sleep(_PAUSE_POLL_S)
        if core.settings.server != min(core.cell.live_servers):
            self._has_resumed = True
            return
        while True:
            outcome, reply = await self._order(RUN if self._has_resumed else RESUME)
            self._has_resumed |= outcome is Outcome.ANSWERED
            if absent := core.take_absent(monotonic_ms()):
                self._server.events.record("server_restarting", domains=absent)
            if absent or self._owes_restart or outcome is Outcome.VOID:
                self._owes_restart = not await self._restart()
            if not reply.startswith(_HAS_MORE):
                return

    async def _restart(self) -> bool:
        """Stop the server, gracefully if enough domains have it. Return False if it must first finish a call."""
        outcome, reply = await self._order(RESTART)
        if outcome is Outcome.VOID:
            outcome, reply = await self._order(RESET)
        if has_stopped := reply in _STOPPED:
            self._server.core.on_server_stopped()
        return has_stopped

    async def _order(self, action: str) -> tuple[Outcome, bytes]:
        """Use one client id, since a new one for each run would push the real clients out of the cell's table."""
        self._client = self._client or await open_client(self._server)
        if self._client is None:
            return Outcome.UNAVAILABLE, b""
        self._number += 1
        sink, payload = OneRequest(), OperatorRequest(JOB, SERVER, [action]).encode()
        self._server.submit(sink, Submission(self._client, self._number, payload))
        await asyncio.wait([sink.answered], timeout=_TIMEOUT_S)
        outcome, reply = sink.answered.result() if sink.answered.done() else (Outcome.UNDECIDED, b"")
        if outcome is Outcome.UNKNOWN_CLIENT:
            self._client = None
        return outcome, bytes(reply[: len(_HAS_MORE)])
