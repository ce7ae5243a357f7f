"""Submits the management commands and periodic jobs of a wrapped service, acting as a client of this server.

The live server with the lowest id submits the periodic jobs. A job is due whenever the wall clock passes a multiple of
its interval, so no server stores a schedule. When another server takes over, one run may be missed or repeated.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Annotated, NamedTuple

import msgspec

from exec_wrapper.protocol.http_messages import ERROR_HEADER, header_value
from exec_wrapper.protocol.operator_requests import (
    ACKNOWLEDGE,
    COMMAND,
    EXIT_STATUS_HEADER,
    JOB,
    LOSSES,
    OUTBOX,
    QUOTA_BYTES_MAX,
    REPORT,
    RESTART_JOB,
    SCHEDULE,
    OperatorRequest,
    encode_name_search,
    encode_quota_request,
)
from images.errors import ImageError
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import has_generic_adapter, runs_command
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import CommandResult, Document, NameFound, RestartOrdered, WritesAllowed
from replica_manager.protocol.outbox_replies import no_outbox, outbox_result
from replica_manager.protocol.quota_replies import quota_result
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.protocol.restart_job import RESTART_PAYLOAD, restart_status
from replica_manager.server.control.one_request import OneRequest, open_client
from replica_manager.server.replica import ReplicaServer

PERIODIC_TICK_S = 0.5
JOB_TIMEOUT_S = 3600.0
"""Keeps a request that the cell never decides from blocking later jobs forever."""
BUSY_PAUSE_S, BUSY_ATTEMPTS_MAX = 1.0, 90
"""A job is submitted again while a request that waits for an outside call holds all writes.

See docs/internals/rules.md, G3.
"""
_FIRST_PAUSE_S, _COMMAND_ATTEMPTS_MAX = 0.05, 5
"""A command or a job is also refused for a moment if a kept server's timers had to write first (J4)."""
_FAILURES: Mapping[Outcome, str] = {
    Outcome.UNAVAILABLE: "it was not executed: the cell cannot accept requests now",
    Outcome.TOO_LARGE: "it was not executed: it exceeds [limits] request_bytes_max",
    Outcome.SKIPPED: "it was not executed: the cell skipped it",
    Outcome.VOID: "it was not executed: the replicas did not agree on its effects",
    Outcome.DISPUTED: "it was executed, but the replicas disagree on its output",
}

Schedule = dict[str, Annotated[int, msgspec.Meta(ge=1)]]


class ServiceReply(NamedTuple):
    """The voted reply to an operator request."""

    status: int
    exit_status: int
    """The exit status of a command; 0 for an HTTP request."""
    body: bytes


class ServiceRequests:
    """The operator requests of one server."""

    def __init__(self, config: Config, server: ReplicaServer, wall_us: Callable[[], int]) -> None:
        """Requests are submitted to `server`."""
        self._config = config
        self._server = server
        self._wall_us = wall_us
        self._is_generic: dict[str, bool] = {}
        self._schedule: Schedule = {}
        self._schedule_images: frozenset[str] | None = None
        self._last_tick_s: int | None = None

    def handlers(self) -> dict[str, Handler]:
        """Return the control methods."""
        return (
            Control.run_command.served_by(self.run_command)
            | Control.outbox.served_by(self.outbox)
            | Control.quota.served_by(self.quota)
            | Control.search_name.served_by(self.search_name)
            | Control.allow_writes.served_by(self.allow_writes)
            | Control.order_restart.served_by(self.order_restart)
        )

    async def run_command(self, name: str, arguments: Sequence[str] = (), input: str = "") -> CommandResult:
        """Run the management command `name` with `arguments` and `input`.

        Raises:
            RequestRefused: there is no result. The message says whether the command was executed.
        """
        self._require_serving()
        if not await self._has_generic_adapter():
            hint = "only an image built from a service description has management commands"
            raise RequestRefused("no_effect", "this cell's service has no management commands", hint)
        # Do not log the arguments or the input, which may contain secrets.
        self._server.events.record("service_command", name=name)
        reply = await order(self._server, OperatorRequest(COMMAND, name, arguments, input))
        return {"name": name, "exit_status": reply.exit_status, "output": reply.body.decode(errors="replace")}

    async def outbox(self, action: str, ids: Sequence[str] = ()) -> Document:
        """Have the replicas list, retry or delete items of the outbox.

        Raises:
            RequestRefused: there is no result.
        """
        self._require_serving()
        if not await self._has_generic_adapter():
            raise no_outbox()
        return outbox_result(*await submit(self._server, OperatorRequest(OUTBOX, action, ids)))

    async def quota(self, quota_bytes: int) -> dict[str, int]:
        """Set the quota of a record store unless `quota_bytes` is 0.

        Raises:
            RequestRefused: there is no result.
        """
        if quota_bytes > QUOTA_BYTES_MAX:
            raise RequestRefused("bad_request", f"the quota must be at most {QUOTA_BYTES_MAX} bytes")
        self._require_serving()
        return quota_result(*await submit(self._server, encode_quota_request(quota_bytes)))

    async def search_name(self, inode: int, directory: int, cookie: int) -> NameFound:
        """Have the replicas of an NFS site search for a name of `inode`.

        Raises:
            RequestRefused: there is no result.
        """
        self._require_serving()
        outcome, reply = await submit(self._server, encode_name_search(inode, directory, cookie))
        if outcome is not Outcome.ANSWERED:
            raise RequestRefused("failed", "the service has not answered the search", "see spare status")
        return {"reply": reply.hex()}

    async def allow_writes(self) -> WritesAllowed:
        """Have the replicas forget all reports of lost writes."""
        self._require_serving()
        if not await self._has_generic_adapter():
            return {"is_done": True}
        outcome, _ = await submit(self._server, OperatorRequest(LOSSES, ACKNOWLEDGE))
        return {"is_done": outcome is Outcome.ANSWERED}

    async def order_restart(self) -> RestartOrdered:
        """Order `RESTART_JOB` once, before a planned stop of the cell (Z5)."""
        self._require_serving()
        return {"status": restart_status(*await submit(self._server, RESTART_PAYLOAD))}

    async def report_losses(self) -> None:
        """Order the local domains' reports of lost writes, for the replicas to count. The next call retries."""
        losses, needed = self._server.service_watch.losses, str(self._config.cell.f + 1)
        if not (losses.unordered and await self._has_generic_adapter() and self._is_serving):
            return
        for domain in sorted(losses.unordered):
            if domain not in losses.unordered:  # The operator has acknowledged it meanwhile.
                continue
            losses.unordered.remove(domain)
            request, outcome = OperatorRequest(LOSSES, REPORT, [needed, domain]), None
            with contextlib.suppress(TimeoutError):
                outcome, _ = await asyncio.wait_for(submit(self._server, request), JOB_TIMEOUT_S)
            if outcome in (None, Outcome.UNAVAILABLE):
                losses.unordered |= losses.counted & {domain}

    async def prepare_switch(self) -> None:
        """Have the service stop its daemons and report unsaved work, if a recovery waits for that (Z5)."""
        core, plans_restarts = self._server.core, self._server.service_watch.plans_restarts(self._server.active_domains)
        if (fresh := core.unprepared_switch(plans_restarts=plans_restarts)) is None:
            return
        with contextlib.suppress(RequestRefused, TimeoutError):  # The next call retries.
            reply = await asyncio.wait_for(order(self._server, OperatorRequest(JOB, RESTART_JOB)), JOB_TIMEOUT_S)
            if reply.status != HTTPStatus.ACCEPTED:
                core.on_switch_prepared(fresh)

    async def tick(self) -> None:
        """Run the periodic jobs that have become due since the last call, one at a time."""
        core = self._server.core
        is_lowest = core.settings.server == min(core.cell.live_servers, default=None)
        if not (is_lowest and await self._has_generic_adapter() and self._is_serving):
            self._last_tick_s = None
            return
        await self._maybe_read_schedule()
        last_s, now_s = self._last_tick_s, self._wall_us() // 1_000_000
        self._last_tick_s = now_s
        for name in due_jobs(self._schedule, now_s if last_s is None else last_s, now_s):
            await self._run_job(name)

    def _require_serving(self) -> None:
        if not self._is_serving:
            raise RequestRefused("not_ready", f"this server is {self._server.state}", "wait until it serves")

    @property
    def _is_serving(self) -> bool:
        return self._server.health.takes_commands

    @property
    def _images(self) -> frozenset[str]:
        core = self._server.core
        return core.running_images()

    async def _has_generic_adapter(self) -> bool:
        if runs_command(self._config):
            return has_generic_adapter(self._config, "")
        images = self._images
        for image in images - self._is_generic.keys():
            with contextlib.suppress(ImageError, OSError):  # The domain's boot reports the error.
                self._is_generic[image] = await asyncio.to_thread(has_generic_adapter, self._config, image)
        return bool(images) and all(self._is_generic.get(image) for image in images)

    async def _maybe_read_schedule(self) -> None:
        """Request the schedule from the replicas, so that it is voted on. Repeat that when a roll-out changes the
        images.
        """
        images = self._images
        if images == self._schedule_images:
            return
        # After a failure, the next tick retries.
        with contextlib.suppress(RequestRefused, TimeoutError, msgspec.DecodeError):
            reply = await asyncio.wait_for(order(self._server, OperatorRequest(SCHEDULE)), JOB_TIMEOUT_S)
            self._schedule, self._schedule_images = msgspec.json.decode(reply.body, type=Schedule), images

    async def _run_job(self, name: str) -> None:
        try:
            reply = await asyncio.wait_for(order(self._server, OperatorRequest(JOB, name)), JOB_TIMEOUT_S)
        except (RequestRefused, TimeoutError) as error:
            reason = str(error) or "the cell did not decide the request in time"
        else:
            if reply.status < 400 and reply.exit_status == 0:
                return
            reason = f"exit status {reply.exit_status}" if reply.exit_status else f"HTTP status {reply.status}"
        self._server.events.record("periodic_job_failed", job=name, reason=reason)


def due_jobs(schedule: Mapping[str, int], last_s: int, now_s: int) -> list[str]:
    """Return each job for which a multiple of its interval lies after `last_s` and at or before `now_s`."""
    return [name for name, interval_s in schedule.items() if now_s // interval_s > last_s // interval_s]


async def submit(port: IntakePort, request: OperatorRequest | bytes) -> tuple[Outcome, bytes]:
    """Submit a request as a new client, and wait for its outcome and reply."""
    client, client_id = OneRequest(), await open_client(port)
    if client_id is None:
        return Outcome.UNAVAILABLE, b""
    port.submit(client, Submission(client_id, 1, request if isinstance(request, bytes) else request.encode()))
    return await client.answered


async def order(port: IntakePort, request: OperatorRequest) -> ServiceReply:
    """Like `submit`, for a command or a job.

    Raises:
        RequestRefused: there is no reply, or the adapter returned an error instead of the service's reply.
    """
    what = f"{request.kind} {request.name!r} returned no result"
    pause_s = _FIRST_PAUSE_S
    for attempts_left in reversed(range(BUSY_ATTEMPTS_MAX if request.kind == JOB else _COMMAND_ATTEMPTS_MAX)):
        outcome, reply = await submit(port, request)
        if outcome is not Outcome.ANSWERED:
            raise RequestRefused(
                "failed", f"{what}: {_FAILURES.get(outcome, 'it may have been executed')}", "see spare events"
            )
        head, _, body = bytes(reply).partition(b"\r\n\r\n")
        status_line, *lines = head.split(b"\r\n")
        error = header_value(lines, ERROR_HEADER.lower())
        if error != b"busy" or not attempts_left:
            break
        await asyncio.sleep(min(pause_s, BUSY_PAUSE_S))
        pause_s *= 2
    if error is not None:
        raise RequestRefused("failed", f"{what}: {body.decode(errors='replace').strip()}")
    return ServiceReply(int(status_line.split()[1]), int(header_value(lines, EXIT_STATUS_HEADER.lower()) or 0), body)
