"""Runs `lane_site` under the generic adapter, with two lanes."""

import sys
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from exec_wrapper.adapter_contract import make_context, state_parts
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import (
    Barrier,
    Description,
    Directory,
    Process,
    Refusal,
    Request,
    StoreSpec,
)
from exec_wrapper.service_adapter import LANES_VARIABLE, Outcome
from tests.exec_wrapper.database_servers import installed_server
from tests.scratch import scratch_directory

LANES = 2


def get(expression: str) -> bytes:
    return f"GET /?{quote(expression)} HTTP/1.1\r\nHost: site\r\n\r\n".encode()


def body(reply: bytes | None) -> str:
    assert reply is not None, "the read was declined"
    return reply.partition(b"\r\n\r\n")[2].decode()


class Site:
    """An adapter for `lane_site`."""

    def __init__(self, adapter: GenericAdapter) -> None:
        self.adapter = adapter

    def execute(self, expression: str) -> Outcome:
        return self.adapter.execute(get(expression), make_context(self.adapter.cursor()))

    def read(self, *expressions: str) -> list[bytes | None]:
        """Read in parallel, each with the context of another sequence number, without moving the cursor."""
        first = self.adapter.cursor()
        self.adapter.begin_reads()
        with ThreadPoolExecutor(len(expressions)) as pool:
            calls = [
                pool.submit(self.adapter.read, lane, get(expression), make_context(first + lane))
                for lane, expression in enumerate(expressions)
            ]
        self.adapter.end_reads(first - 1)
        return [call.result() for call in calls]

    def read_in_every_lane(self, expression: str) -> list[bytes | None]:
        deadline = time.monotonic() + 300
        while self.adapter._upkeep.lanes.ready_count() < LANES:
            assert time.monotonic() < deadline, "the additional lane does not start"
            self.adapter.begin_reads()
            self.adapter.ready_lanes(LANES)
            self.read("time.sleep(0.05)")
        return self.read(*[f"meet('{uuid.uuid4()}', {LANES}) or {expression}"] * LANES)

    def assert_reads_like_execute(self, expression: str) -> list[str]:
        replies = self.read_in_every_lane(expression)
        assert [self.execute(expression) for _ in replies] == [(reply, b"") for reply in replies]
        assert "swallowed" not in body(replies[0])
        return [body(reply) for reply in replies]

    def assert_is_prevented(self, expression: str) -> None:
        before, cursor = state_parts(self.adapter), self.adapter.cursor()
        assert self.read_in_every_lane(expression) == [None] * LANES
        assert state_parts(self.adapter) == before
        assert self.execute(expression).update, "the expression does not write"
        self.adapter.rewind(cursor)


@contextmanager
def running(
    shim_library: str, database: str = "", replace_workers: bool = False, others: Any = None, **changes: Any
) -> Iterator[Site]:
    with scratch_directory() as root, pytest.MonkeyPatch.context() as patch:
        patch.setenv(LANES_VARIABLE, str(LANES))
        address = f"unix:{root}/web/http"
        gunicorn = [sys.executable, "-m", "gunicorn", "--no-control-socket", "--timeout=0", "--preload"]
        application = Process(
            "app",
            [*gunicorn, "--bind", address, "lane_site:application"],
            working_directory=str(Path(__file__).parent),
            directories=[Directory(f"{root}/web"), Directory(f"{root}/scratch")],
            ready_address=address,
            stop_signal="SIGKILL",
            replace_workers=replace_workers,
            caches_only_files=changes.pop("caches_only_files", False),
        )
        servers = [installed_server(database, root / "db", root / "sockets")] if database else []
        notes = {"path": f"{root}/notes", "exclude": changes.pop("excluded", [])}
        description = Description(
            database or "files",
            address,
            environment={"ROOT": str(root), "DATABASE": database, **changes.pop("variables", {})},
            processes=[*(server for server, _ in servers), application],
            barrier=Barrier(),
            stores=[*(store for _, store in servers), StoreSpec("files", "notes", notes)],
            refusals=[Refusal(target="forbidden")],
            warm_up=[Request("/?" + quote("sql('SELECT 1')" if database else "1"))],
            state_directory=f"{root}/state",
            run_directory=f"{root}/run",
            shim_path=shim_library,
            read_prefixes=["GET /"],
            lane_directories=[f"{root}/web", f"{root}/scratch", *changes.pop("private", [])],
        )
        if others is not None:  # The processes and the store of a further database.
            changes |= {"processes": [*others[0], application], "stores": [others[1], *description.stores]}
        with closing(GenericAdapter(replace(description, **changes))) as adapter:
            yield Site(adapter)
