"""Merges the events of several servers by time. Recent events come from running servers, older ones from files."""

import math
import queue
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from replica_manager.admin.cell_view import servers_here
from replica_manager.admin.control_client import ControlClient
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable

ANSWER_TIMEOUT_S = 10.0
FILE_TAIL_BYTES = 4 * 1024 * 1024
"""Only this many bytes at the end of an event file are read."""
QUEUE_EVENTS_MAX = 10_000


class EventQuery(NamedTuple):
    """Selects the newest `limit` events of the given kinds."""

    limit: int
    kinds: Sequence[str] | None
    """`None` selects all kinds."""


def read_events(config: Config, servers: Sequence[int], query: EventQuery) -> Sequence[Mapping[str, Any]]:
    """Return the newest events of `servers`, oldest first.

    The supervisor's events are included if `servers` lists every server. In a multi-host cell, only the events of
    servers on this host are available.

    Raises:
        ControlUnavailable: a server is not running and has no event file, or all `servers` are on other hosts.
    """
    found: list[Mapping[str, Any]] = []
    here = [server for server in servers if server in servers_here(config)]
    if not here:
        names = ", ".join(f"server {server}" for server in servers)
        raise ControlUnavailable(f"{names}: not on this machine", "run this command on the server's own host")
    for server in here:
        found += _from_server(CellPaths.of(config), server, query)
    supervisor_file = CellPaths.of(config).supervisor_event_file
    if len(servers) == len(config.server) and supervisor_file.exists():
        found += _from_file(supervisor_file, query)
    return sorted(found, key=_sort_key)[-query.limit :]


def follow_events(config: Config, servers: Sequence[int], query: EventQuery) -> Iterator[Mapping[str, Any]]:
    """Yield the newest events, then new events as they occur, until every server has closed its stream.

    Raises:
        ControlUnavailable: no server responds.
    """
    paths = CellPaths.of(config)
    arrived: queue.Queue[Mapping[str, Any] | None] = queue.Queue(QUEUE_EVENTS_MAX)
    clients = [client for server in servers if (client := _connect(paths.control_socket(server))) is not None]
    if not clients:
        raise ControlUnavailable(
            f"no server of cell {config.cell.name} responds", "start the cell with `spare cell up`"
        )
    for client in clients:
        threading.Thread(target=_pump, args=(client, query, arrived), daemon=True).start()
    remaining = len(clients)
    while remaining:
        event = arrived.get()
        if event is None:
            remaining -= 1
        else:
            yield event


def _connect(socket: Path) -> ControlClient | None:
    try:
        return ControlClient(socket, ANSWER_TIMEOUT_S)
    except ControlUnavailable:
        return None


def _pump(client: ControlClient, query: EventQuery, arrived: "queue.Queue[Mapping[str, Any] | None]") -> None:
    """Copy one server's event stream into the queue, followed by `None` when the stream ends."""
    try:
        for event in client.stream("events", limit=query.limit, kinds=query.kinds, follow=True):
            arrived.put(event)
    except ControlError:
        pass  # This server exited; keep following the others.
    finally:
        client.close()
        arrived.put(None)


def _from_server(paths: CellPaths, server: int, query: EventQuery) -> Sequence[Mapping[str, Any]]:
    path = paths.event_file(server)
    try:
        with ControlClient(paths.control_socket(server), ANSWER_TIMEOUT_S) as client:
            events = client.call("events", limit=query.limit, kinds=query.kinds)
            assert isinstance(events, list), "the `events` method returns a list"
    except ControlUnavailable as error:
        if not path.exists():
            raise ControlUnavailable(f"server {server} does not respond and has no event file", error.hint) from error
        return _from_file(path, query)
    if len(events) == query.limit or not path.exists():
        return events
    # A server holds only the events of its current process run. Add older ones from the file, because operators often
    # want to know why the previous process exited.
    first = events[0]["id"] if events else math.inf
    return [*(event for event in _from_file(path, query) if event["id"] < first), *events][-query.limit :]


def _from_file(path: Path, query: EventQuery) -> Sequence[Mapping[str, Any]]:
    with path.open("rb") as file:
        file.seek(max(0, file.seek(0, 2) - FILE_TAIL_BYTES))
        lines = file.read(FILE_TAIL_BYTES).splitlines()
    events = []
    for line in lines:
        try:
            event = msgspec.json.decode(line, type=dict[str, Any])
        except (msgspec.DecodeError, UnicodeDecodeError):
            continue  # A partial line: the read started in the middle of it, or a crash truncated it.
        if {"at_us", "server", "id", "kind", "text"} <= event.keys():
            events.append(event)
    wanted = [event for event in events if query.kinds is None or event["kind"] in query.kinds]
    return wanted[-query.limit :]


def _sort_key(event: Mapping[str, Any]) -> tuple[int, int, int]:
    return event["at_us"], event["server"], event["id"]
