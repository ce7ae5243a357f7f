"""Runs sites whose servers have an event loop, and checks that their answers are repeatable."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Barrier, Description
from exec_wrapper.service_adapter import Outcome
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, get

UVICORN = [sys.executable, "-m", "uvicorn", "loop_site:app", "--uds", "SOCKET", "--loop"]
WSGI = """
import random, time
def app(request, start):
    start("200 OK", [])
    return [repr(%s).encode()]
"""
GUNICORN = [sys.executable, "-m", "gunicorn", "--no-control-socket", "--bind=unix:SOCKET", "page:app"]


def describe(sites: Sites, command: list[str], directory: Path = Path(__file__).parent, **changes: Any) -> Description:
    description = sites.describe(barrier=Barrier(path="/"), **changes)
    path = description.http_address.removeprefix("unix:")
    command = [word.replace("SOCKET", path).replace("QUOTED", quote(path, safe="")) for word in command]
    process = replace(description.processes[0], command=command, working_directory=str(directory))
    return replace(description, processes=[process])


def start(sites: Sites, *arguments: Any, **changes: Any) -> GenericAdapter:
    return sites.start(describe(sites, *arguments, **changes))


def repeatable(adapter: GenericAdapter, path: str) -> Outcome:
    sequence = adapter.cursor()
    first = execute(adapter, get(path))
    assert first.reply.startswith(b"HTTP/1.1 200 ")
    adapter.rewind(sequence)
    assert execute(adapter, get(path)) == first
    return first
