"""Runs `sample_site` and `unruly_site` under the generic adapter."""

import getpass
import shutil
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from exec_wrapper.adapter_contract import make_context
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import (
    Barrier,
    Command,
    Description,
    Periodic,
    Process,
    Refusal,
    Request,
    StoreSpec,
)
from exec_wrapper.service_adapter import Outcome

USER = getpass.getuser()


def get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: site\r\n\r\n".encode()


def post(path: str, body: bytes = b"text") -> bytes:
    return f"POST {path} HTTP/1.1\r\nHost: site\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def execute(adapter: GenericAdapter, request: bytes) -> Outcome:
    return adapter.execute(request, make_context(adapter.cursor()))


def execute_within(adapter: GenericAdapter, request: bytes, timeout_ms: int) -> Outcome:
    """Execute a request that is meant to time out. Later requests have the usual timeout again."""
    hasty = replace(adapter._description, request_timeout_ms=timeout_ms)
    with patch.object(adapter, "_description", hasty), patch.object(adapter._service, "_description", hasty):
        return execute(adapter, request)


class Sites:
    """Makes descriptions of the sample site, each in a directory of its own, and adapters for them."""

    def __init__(self, shim_library: str) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="spare-site-"))
        self._shim_library = shim_library
        self._adapters: list[GenericAdapter] = []

    def describe(self, **changes: Any) -> Description:
        root = Path(tempfile.mkdtemp(dir=self.root))
        (root / "notes").mkdir()
        address = f"unix:{root}/http"
        gunicorn = [sys.executable, "-m", "gunicorn", "--no-control-socket", "--timeout=0", "--bind", address]
        here = str(Path(__file__).parent)
        process = Process("app", [*gunicorn, "sample_site:late"], USER, working_directory=here, ready_address=address)
        script = 'cat >"$NOTES/$1"; date +%s; [ "$1" != fail ] || exit 3; [ "$1" != die ] || kill -9 $$'
        description = Description(
            "sample",
            address,
            environment={"NOTES": f"{root}/notes"},
            processes=[replace(process, replace_workers=changes.pop("replace_workers", False))],
            barrier=Barrier(),
            stores=[StoreSpec("files", "notes", {"path": f"{root}/notes"})],
            refusals=[Refusal(target="^/forbidden")],
            commands=[Command("note", ["sh", "-c", script, "note"], USER)],
            periodic=[Periodic("visit", 60, Request("/visit")), Periodic("daily", 86400, command=["note", "daily"])],
            state_directory=f"{root}/state",
            run_directory=f"{root}/run",
            shim_path=self._shim_library,
        )
        return replace(description, **changes)

    def start(self, description: Description | None = None, **changes: Any) -> GenericAdapter:
        self._adapters.append(GenericAdapter(description or self.describe(**changes)))
        return self._adapters[-1]

    def stop(self, adapter: GenericAdapter) -> None:
        self._adapters.remove(adapter)
        adapter.close()

    def close(self) -> None:
        for adapter in self._adapters:
            adapter.close()
        shutil.rmtree(self.root)


@pytest.fixture
def sites(shim_library: str) -> Iterator[Sites]:
    sites = Sites(shim_library)
    yield sites
    sites.close()


def unruly(sites: Sites, variables: dict[str, str] | None = None, **changes: Any) -> Description:
    description = sites.describe(**changes)
    process = description.processes[0]
    # A synchronous worker with a timer could serve no request.
    options = ["--worker-class=gthread"] if "TICKING" in (variables or {}) else []
    process = replace(process, command=[*process.command[:-1], *options, "unruly_site:application"])
    return replace(description, processes=[process], environment=description.environment | (variables or {}))
