"""Virtual time, and connections without sockets."""

import asyncio
import random
import sys
from collections.abc import Coroutine
from contextlib import closing, suppress
from functools import cache
from types import ModuleType, SimpleNamespace

import pytest

from exec_wrapper.protocol.sql import requests, wire
from exec_wrapper.protocol.sql.kinds import ToClient, ToServer
from replica_manager.proxy.postgresql import cell
from replica_manager.proxy.postgresql.database import Database
from tests.simulation.sql.record import ABORTED, ENDED, IDLE, IN_BLOCK, Answer
from tests.simulation.sql.rules import Violation
from tests.simulation.virtual_loop import VirtualLoop

_STATES = {requests.IDLE: IDLE, requests.IN_BLOCK: IN_BLOCK, requests.ABORTED: ABORTED}


@cache
def _modules_of_proxy() -> list[ModuleType]:
    return [module for name, module in list(sys.modules.items()) if name.startswith(cell.__package__)]


def simulate(scenario: Coroutine) -> None:
    """Run a coroutine, and then the proxy until it has nothing scheduled. Requests are neither encoded nor signed."""
    with closing(VirtualLoop()) as loop, pytest.MonkeyPatch.context() as patch:
        clock = SimpleNamespace(time=loop.time, monotonic=loop.time, time_ns=lambda: 0)
        for name, fake in {"time": clock, "os": SimpleNamespace(urandom=random.Random(0).randbytes)}.items():
            for module in _modules_of_proxy():
                if hasattr(module, name):
                    patch.setattr(module, name, fake)
        signer = SimpleNamespace(encode=lambda request: request, encode_unsigned=lambda request: request)
        patch.setattr(cell, "Signer", lambda _key: signer)
        errors: list[BaseException] = []

        def note(_loop, context: dict) -> None:
            errors.append(context.get("exception") or AssertionError(context))
            loop.stop()

        loop.set_exception_handler(note)
        (task := loop.create_task(scenario)).add_done_callback(asyncio.Task.result)
        loop.run_forever()
        if not (task.done() and loop.is_quiet):
            errors.append(Violation(4, "the proxy spins, hangs or does not fall quiet"))
        loop.set_exception_handler(lambda *_: None)
        for _ in range(20):
            if [one.cancel() for one in asyncio.all_tasks(loop)]:
                loop.stop()
                loop.run_forever()
        if errors:
            raise errors[0]


class Connection:
    """A `workload.Connection` for the client, and a stream writer for the proxy."""

    def __init__(self, database: Database) -> None:
        self._database, self._reader, self._loop = database, asyncio.StreamReader(), asyncio.get_running_loop()
        self._answer: asyncio.Future[Answer] = self._loop.create_future()
        self._rows, self._payloads, self._error = [], [], ("", "")
        self._key, self._fatal, self._is_closed = b"", "", False
        self.transport = SimpleNamespace(abort=self.close)
        self.serving = asyncio.create_task(self._serve())
        self.serving.add_done_callback(asyncio.Task.result)

    @classmethod
    async def open(cls, database: Database) -> Connection:
        while error := (await (connection := cls(database))._answer).error:
            if error == "53300":
                await asyncio.sleep(0.5)
        return connection

    async def _serve(self) -> None:
        try:
            with suppress(ConnectionResetError):
                await self._database.verifier("app")
                await self._database.serve(self._reader, self, {"user": "app", "database": "app"})
        except wire.SqlError as error:
            self._fatal, self._error = error.code, (error.code, error.text)
            self._finish(ENDED)

    async def ask(self, text: str) -> Answer:
        self._answer = self._loop.create_future()
        if self._fatal:  # The session has ended since the client last looked, and it reads that error now.
            self._error = (self._fatal, "")
            self._finish(ENDED)
        self._reader.feed_data(wire.message(ToServer.QUERY, text.encode() + b"\0"))
        return await self._answer

    def fatal(self) -> str:
        return self._fatal

    def payloads(self) -> list[str]:
        return self._payloads

    def cancel(self) -> None:
        self._database.cancel(self._key)

    def close(self) -> None:
        self._is_closed = True
        self._reader.feed_eof()

    def _finish(self, status: str) -> None:
        (code, text), rows, self._error, self._rows = self._error, self._rows, ("", ""), []
        if not self._answer.done():
            self._answer.set_result(Answer(status, code, [] if code else rows, text))

    # ── for the proxy ──

    def write(self, data: bytes) -> None:
        for kind, body in wire.read_messages([bytes(data)]):
            if kind == ToClient.DATA_ROW:
                self._rows.append([one.decode() for one in wire.values(body)])
            elif kind == ToClient.ERROR:
                self._error = (error := wire.decode_error(body)).code, error.text
            elif kind == ToClient.NOTIFICATION:
                self._payloads.append(body.split(b"\0")[-2].decode())
            elif kind == ToClient.BACKEND_KEY_DATA:
                self._key = body
            elif kind == ToClient.READY_FOR_QUERY:
                self._finish(_STATES[body])

    async def drain(self) -> None:
        pass

    def is_closing(self) -> bool:
        return self._is_closed

    def get_extra_info(self, _name: str) -> None:
        return None
