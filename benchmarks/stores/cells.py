"""Starts a cell of child processes for each kind of store, with a client that runs the commands of `cases`."""

import json
import os
import shutil
import tomllib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple
from urllib.parse import quote

lazy import psycopg

from benchmarks.harness.cell import (
    HEADER,
    MeasuredCell,
    MeasuredPlan,
    MeasuredService,
    build_site,
    cell_text,
    directory_mark,
)
from benchmarks.harness.load.http import status_code
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import replace_cell
from benchmarks.nfs.servers import replicated
from benchmarks.sites.client import send_to
from benchmarks.sites.in_cell import STALL_START_MS
from benchmarks.sql.cell import SERVICE, cell_document, running_front
from benchmarks.sql.client import OWNER
from benchmarks.stores.cases import VALUE_BYTES
from images.catalog import Catalog
from images.services.schema import DESCRIPTION_FILE
from replica_manager.client.nfs_client import NfsClient, over_tcp
from replica_manager.deploy.machine.cell import config_text
from replica_manager.services.site import open_site
from replica_manager.system.release import install_command

_SITE: Final = Path(__file__).with_name("site")
_SHOP: Final = Path(__file__).parents[1] / "sites" / "shop"
_SECTIONS: Final = {
    "state": 'state = ["/var/lib/site"]',
    "mariadb": 'mariadb = { database = "site" }',
    "postgresql": 'postgresql = { database = "site" }',
    "redis": 'packages = ["python3-redis"]\nredis = {}',
}
_APPLIED_TIMEOUT_MS: Final = 600_000
"""A passive replica may take long to apply a fill."""
_NFS_CONNECTIONS: Final = 10


class Place(NamedTuple):
    """Where a cell runs, and what it needs besides its store."""

    stack: ExitStack
    """Closing it removes the cell."""
    directory: Path
    images: Path
    refresh_updates: int
    report: Report


class Store(NamedTuple):
    """A running cell."""

    cell: MeasuredCell
    run: Callable[[Sequence[str], bool], bytes]
    """Runs commands, as a read if the flag is set, and returns the last result. Raises `LoadFailed` if one fails."""


def _start(place: Place, document: dict[str, Any]) -> MeasuredCell:
    document["updates"] = {"refresh_updates_max": place.refresh_updates, "applied_timeout_ms": _APPLIED_TIMEOUT_MS}
    document["drills"] = {"enabled": True}
    cell = MeasuredCell(replace_cell(place.directory, HEADER + config_text(document), place.report))
    place.stack.enter_context(cell.running()).wait_until_whole()
    return cell


# -- wrapped services ------------------------------------------------------------------------------------------


@cache
def _build(source: Path, more: str, images: Path, report: Report) -> str:
    """Return the image of a site with `more` in its description. Its secrets are kept, or the image would differ."""
    with TemporaryDirectory() as scratch:
        copy = shutil.copytree(source, Path(scratch, "site"))
        (copy / DESCRIPTION_FILE).write_text((source / DESCRIPTION_FILE).read_text() + more)
        site = open_site(copy, Catalog(images))
        site = replace(site, secrets_directory=images / ".secrets" / site.description.name)
        return build_site(site, images, report).image_id


def _wrapped(place: Place, source: Path, more: str, request: Callable[[Sequence[str], bool], tuple[str, str]]) -> Store:
    """`request` returns the method with the target, and the body."""
    service = MeasuredService("http", image=_build(source, more, place.images, place.report))
    plan = MeasuredPlan(place.directory, service=service, images=place.images, stall_start_ms=STALL_START_MS)
    cell = _start(place, tomllib.loads(cell_text(plan)))
    send = send_to(cell.client_addresses[cell.leader()], timeout_s=_APPLIED_TIMEOUT_MS / 1000)

    def run(commands: Sequence[str], is_read: bool) -> bytes:
        line, body = request(commands, is_read)
        reply = send(f"{line} HTTP/1.1\r\nHost: site\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        if status_code(reply) != b"200":
            raise LoadFailed(f"{commands[0][:80]}: {reply[:400]!r}")
        return reply.partition(b"\r\n\r\n")[2]

    return Store(cell, run)


def _site(store: str, place: Place) -> Store:
    def request(commands: Sequence[str], is_read: bool) -> tuple[str, str]:
        text = json.dumps(commands)
        return (f"GET /{store}?{quote(text)}", "") if is_read else (f"POST /{store}", text)

    return _wrapped(place, _SITE, f'name = "stores-{store}"\n{_SECTIONS[store]}\n', request)


def _shop(place: Place) -> Store:
    return _wrapped(place, _SHOP, "", lambda commands, _: ("POST /carts", commands[0]))


# -- the SQL service -------------------------------------------------------------------------------------------


def _sql(place: Place) -> Store:
    if find_spec("psycopg") is None:
        raise LoadFailed(f"the cases of the SQL service need psycopg ({install_command('rubis')})")
    site = open_site(SERVICE, Catalog(place.images))
    image = build_site(site, place.images, place.report).image_id
    name = f"sql-{directory_mark(place.directory)}"
    cell = _start(place, cell_document(name, "spare", "subprocess", image, place.images))
    front = place.stack.enter_context(running_front(cell, site))
    host, port = front.address
    login: dict[str, Any] = {"hostaddr": host, "port": port, "dbname": OWNER, "user": OWNER, "password": front.password}
    connection = place.stack.enter_context(closing(psycopg.connect(autocommit=True, prepare_threshold=None, **login)))

    def run(commands: Sequence[str], is_read: bool) -> bytes:
        try:
            cursor = connection.execute(";".join(commands).encode())
            return repr(cursor.fetchall()).encode() if is_read else b""
        except psycopg.Error as error:
            raise LoadFailed(f"{commands[0][:80]}: {error}") from error

    return Store(cell, run)


# -- NFS -------------------------------------------------------------------------------------------------------


def _nfs(place: Place) -> Store:
    plan: dict[str, Any] = {"refresh_updates_max": place.refresh_updates, "stall_start_ms": STALL_START_MS}
    server = place.stack.enter_context(replicated(place.directory, "spare", **plan))
    pool = place.stack.enter_context(ThreadPoolExecutor(_NFS_CONNECTIONS))
    idle: SimpleQueue[NfsClient] = SimpleQueue()
    for _ in range(_NFS_CONNECTIONS):
        idle.put(NfsClient(place.stack.enter_context(over_tcp("127.0.0.1", server.port))))

    def run_one(command: str) -> bytes:
        client = idle.get()
        try:
            return _call_nfs(client, *command.split())
        finally:
            idle.put(client)

    return Store(server.cell, lambda commands, _: list(pool.map(run_one, commands))[-1])


def _call_nfs(client: NfsClient, verb: str, path: str, *numbers: str) -> bytes:
    parent, _, name = path.rpartition("/")
    if verb == "read":
        return client.read(client.resolve(path), int(numbers[0]), VALUE_BYTES)
    if verb == "write":
        client.write(client.resolve(path), os.urandom(int(numbers[1])), int(numbers[0]))
    elif verb == "save":
        directory = client.resolve(parent)
        client.write(client.create(directory, name + ".new"), os.urandom(VALUE_BYTES))
        client.rename(directory, name + ".new", directory, name)
    else:
        (client.mkdir if verb == "mkdir" else client.create)(client.resolve(parent), name)
    return b""


STORES: Final[dict[str, Callable[[Place], Store]]] = {
    **{store: partial(_site, store) for store in _SECTIONS},
    "shop": _shop,
    "sql": _sql,
    "nfs": _nfs,
}
"""Each starts an empty cell, and may raise `ControlError`, `ImageError` or `NotInTime`."""
