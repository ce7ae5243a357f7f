"""Sends the proxy's requests to the cell, including those that take several parts or pages.

A long result is fetched in *pages*. A large update is staged in the replicas' state in *parts*, under the *hold*, which
makes other transactions get `BUSY` (T11). One proxy at a time *owns* the locks, and one the channels of LISTEN. Each
change of the owner begins a new *term* (C12).
"""

import asyncio
import os
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from exec_wrapper.protocol.sql import extras, requests
from exec_wrapper.protocol.sql.owners import CHANNELS, LOCKS
from exec_wrapper.protocol.sql.requests import COMMIT, HOLD, NO_TERMS, Reply, Request
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import CONFLICT, HEAD, SqlError, decode_error
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.client_pool import ClientPool, MarkFor, no_mark
from replica_manager.proxy.postgresql.limits import DEFAULT_LIMITS, Limits
from replica_manager.proxy.postgresql.ownership import Ownership
from replica_manager.proxy.postgresql.payloads import Signer

_ATTEMPTS_MAX = 3
_NOT_EXECUTED = {
    Outcome.SKIPPED: ("58000", "the cell has skipped this statement, because it stops the replicas"),
    Outcome.TOO_LARGE: ("54000", "the cell's [limits] request_bytes_max is too low; set it to at least 4194304"),
}


class Disagreement(SqlError):
    """Raised if too few replicas have the same result, or the cell has restarted. The request has had no effect."""

    def __init__(self) -> None:
        text = "the replicas differ on this statement, so it has no effect; see `spare explain`. Does it need ORDER BY?"
        super().__init__("0A000", text)


class UnknownOutcome(SqlError):
    """Raised if a transaction may or may not have committed. As after a server's crash, the connection must end."""

    def __init__(self) -> None:
        super().__init__("08007", "the cell has not confirmed the end of this transaction; it may have committed")


class Cell:
    """The cell, as the sessions of one proxy use it. The coroutines raise `SqlError`."""

    def __init__(
        self, port: IntakePort, secret: bytes, limits: Limits = DEFAULT_LIMITS, mark_for: MarkFor = no_mark
    ) -> None:
        self.limits = limits
        self._pool, self._signer = ClientPool(port, mark_for), Signer(secret)
        self.ownership, self._name = Ownership(), os.urandom(8)
        self._has_owners = self._is_watching = False
        """A state has owners from revision 2 on. Until a reply has shown that, requests name no proxy."""
        self._handover_term, self._handed_over = 0, asyncio.Event()
        """The latest term of the locks in which this proxy has waited for a former owner, and the end of that wait."""
        self._committing = asyncio.Lock()
        self._may_have_hold = False
        """Whether the last commit of this proxy may have left its hold behind."""
        self._hold_progress: dict[str, Any] | None = None
        self._progressed_s = 0.0
        """When any request has last seen a hold change. One that times out would never see the lease expire."""
        self._is_pinging = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()

    async def execute(self, request: Request) -> tuple[Reply, Spool | None]:
        """Return a reply, and its whole output if that has several pages. Wait out a hold, or remove a stale one."""
        while True:
            if request.action == COMMIT:
                async with self._committing:
                    reply, output = await self._complete(request)
            else:
                reply, output = await self._complete(request)
            if reply.status != requests.BUSY:
                return reply, output
            if reply.facts != self._hold_progress:
                self._hold_progress, self._progressed_s = reply.facts, self._loop.time()
            has_expired = self._loop.time() - self._progressed_s >= self.limits.lease_s
            async with self._committing:  # Any hold that is left now was abandoned, or is that of another proxy.
                if self._may_have_hold or (has_expired and reply.facts == self._hold_progress):
                    await self.unstage(HOLD)
                    self._may_have_hold, self._hold_progress = False, None
                    continue
            await asyncio.sleep(self.limits.poll_s)

    async def _complete(self, request: Request) -> tuple[Reply, Spool | None]:
        """Send a request, fetch its further pages, and stage its parts. One more request then applies the update."""
        reply, output = await self.ask(request, may_commit=request.action in (COMMIT, requests.ORDERED_ROUND)), None
        if request.action == COMMIT and reply.status != requests.BUSY:
            self._may_have_hold = bool(reply.facts.get("parts"))
        if pages := reply.facts.get("pages"):
            output = Spool()
            output.write(reply.output)
            for page in range(1, pages):
                output.write(await self._continue(request._replace(page=page), reply))
        if parts := reply.facts.get("parts"):
            for part in range(1, parts + 2):
                await self._continue(request._replace(part=part), reply, may_commit=part > parts)
            self._may_have_hold = False
        return reply, output

    async def _continue(self, request: Request, first: Reply, *, may_commit: bool = False) -> bytes:
        """Send the request for a further page or part. It is a conflict if the result differs from the `first`."""
        reply = await self.ask(request, may_commit=may_commit)
        if reply.digest != first.digest:
            raise CONFLICT()
        return reply.output

    async def unstage(self, key: bytes) -> None:
        """Remove staged data."""
        while (await self.ask(Request(requests.UNSTAGE, key))).facts["has_more"]:
            pass

    async def look_up(self, key: bytes) -> bytes:
        """Return what one replica has under a key, without a vote; or nothing."""
        payload = self._signer.encode(Request(extras.LOOK_UP, tail=key))
        data = bytes((await self._pool.send(payload))[1])
        return data.partition(b"\r\n\r\n")[2] if data.startswith(extras.FOUND) else b""

    async def ask(self, request: Request, *, may_commit: bool = False) -> Reply:
        """Send one request, and become the owner of the locks or the channels if it uses them (C12)."""
        if request.action == requests.VERIFIER:
            reply = await self._send(request, may_commit=False)
            if reply.output or "revision" in reply.facts:  # The reply for an unknown role shows no revision.
                self._has_owners = reply.facts.get("revision", 1) > 1 or self.ownership.terms != NO_TERMS
            return reply
        while True:
            if may_commit:
                self.ownership.check_commit()
            if self._has_owners:
                request = Request._make((*request[:-2], self._name, self.ownership.terms))
            reply = await self._send(request, may_commit=may_commit)
            if reply.status == requests.NOT_OWNER:
                for subject in reply.facts["subjects"]:
                    self.ownership.lose(subject, request.terms[subject])
                continue
            if "uses" not in reply.facts:
                return reply
            self._has_owners = True
            missing = [use for use in reply.facts["uses"] if not reply.facts["terms"][use]]
            if not missing or may_commit:
                return reply
            claimed = await self.ask(Request(requests.CLAIM, tail=bytes(missing)))
            if claimed.status == requests.BUSY:
                return claimed
            if LOCKS not in missing:  # Otherwise the former owner may have changed what the step has read.
                reply.facts["terms"][CHANNELS] = claimed.facts["terms"][CHANNELS]
                return reply

    def watch_terms(self) -> None:
        """Check the terms for as long as sessions rely on them, so that even idle ones learn of a new owner."""

        async def check() -> None:
            try:
                if self.ownership.terms != NO_TERMS:
                    await self.ask(Request(requests.CHECK_TERMS))
            finally:
                self._is_watching = False
                self.watch_terms()

        if not self._is_watching and self.ownership.terms != NO_TERMS:
            self._is_watching = True
            self._loop.call_later(self.limits.owner_check_s, lambda: self.in_background(check()))

    async def outlast_former_owner(self) -> None:
        """Wait until a former owner of the locks has ended their holders, unless it does not reach the cell (C12)."""

        async def check(done: asyncio.Event) -> None:
            """It outlives the session that began it, whose own timeouts may be shorter."""
            answered_count = 0
            while answered_count < self.limits.handover_checks:
                await asyncio.sleep(self.limits.owner_check_s)
                with suppress(SqlError):
                    await self.ask(Request(requests.CHECK_TERMS))
                    answered_count += 1
            done.set()

        if (term := self.ownership.terms[LOCKS]) <= 1:  # The first term has no former owner.
            return
        if term != self._handover_term:
            self._handover_term, self._handed_over = term, asyncio.Event()
            self.in_background(check(self._handed_over))
        await self._handed_over.wait()

    async def _send(self, request: Request, *, may_commit: bool) -> Reply:
        """Send a request. It is repeated if it has certainly had no effect, or if a second effect does no harm."""
        unsigned = partial(self._signer.encode_unsigned, request)
        for attempt in range(_ATTEMPTS_MAX):
            if (answer := await self._pool.send_checked(unsigned, is_read=not request.must_be_ordered)) is None:
                answer = await self._pool.send(self._signer.encode(request))
            outcome, data = answer
            if outcome is Outcome.ANSWERED:
                return _decoded(data)
            if may_commit and outcome in (Outcome.UNDECIDED, Outcome.REPLY_LOST, Outcome.DISPUTED):
                raise UnknownOutcome
            if outcome is Outcome.DISPUTED or (outcome is Outcome.VOID and attempt):
                raise Disagreement
            if outcome not in (Outcome.UNKNOWN_CLIENT, Outcome.REPLY_LOST, Outcome.VOID):
                break
        raise SqlError(*_NOT_EXECUTED.get(outcome, ("57P03", "the cell is not serving; see `spare status`")))

    def is_answering(self) -> bool:
        """Return whether the cell has answered the ping that an earlier call has sent. If so, send the next one."""

        async def ping() -> None:
            try:
                await self.ask(Request(requests.VERIFIER))
            finally:
                self._is_pinging = False

        was_pinging, self._is_pinging = self._is_pinging, True
        if not was_pinging:
            self.in_background(ping())
        return not was_pinging

    def in_background(self, work: Coroutine[Any, Any, object]) -> None:
        """Send requests whose failure does not matter."""

        def end(task: asyncio.Task[Any]) -> None:
            self._tasks.remove(task)
            with suppress(SqlError, asyncio.CancelledError):
                task.result()

        task: asyncio.Task[Any] = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(end)


def _decoded(data: bytes) -> Reply:
    reply = requests.decode_reply(data)
    if reply is None:
        needs = "must have `serve = true` and the same front_key, and be of release 0.5.0 or later"
        raise SqlError("08004", f"the cell refuses this proxy: its image {needs}")
    if reply.status == requests.FAILED:
        raise decode_error(reply.output[HEAD.size :])
    return reply
