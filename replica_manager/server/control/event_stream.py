"""The control methods that read a member's logs.

`events` returns logged events, and with `follow` streams new ones. `read_log` returns a piece of the event file or of
the audit log, for commands on other machines.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.records.events.log import EventLog
from replica_manager.server.control.control_socket import Handler, checked_parameters

EVENTS_AT_ONCE_MAX = 1000
PIECE_BYTES_MAX = 256 * 1024


class EventsQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Parameters of `events`."""

    since_id: int = -1
    """Return the events after this id, oldest first. If negative, return the newest `limit` events."""
    limit: int = 100
    kinds: list[str] | None = None
    """Return only these kinds; None for all."""
    follow: bool = False
    """Stream the logged events, and then every new one."""


def events_handler(log: EventLog) -> Handler:
    """Return the handler of `events` for `log`."""

    def handle(params: dict[str, Any]) -> Any:
        query = _query(params)
        if query.follow:
            return _follow(log, query)
        return [msgspec.to_builtins(event) for event in log.since(query.since_id, query.limit, query.kinds)]

    return handle


def _query(params: dict[str, Any]) -> EventsQuery:
    query = checked_parameters(params, EventsQuery, "events")
    if not 1 <= query.limit <= EVENTS_AT_ONCE_MAX:
        raise RequestRefused("bad_request", f"limit {query.limit} is not between 1 and {EVENTS_AT_ONCE_MAX}")
    return query


async def _follow(log: EventLog, query: EventsQuery) -> AsyncIterator[Any]:
    """Yield events. A reader that falls behind the ring buffer misses some, which shows as a gap in the ids."""
    news = asyncio.Event()
    leave = log.watch(news.set)
    try:
        seen = log.newest_id
        for event in log.since(query.since_id, query.limit, query.kinds):
            yield msgspec.to_builtins(event)
            seen = event.id
        while True:
            news.clear()
            while batch := log.since(seen, EVENTS_AT_ONCE_MAX, query.kinds):
                for event in batch:
                    yield msgspec.to_builtins(event)
                    seen = event.id
            await news.wait()
    finally:
        leave()


def read_log_handler(paths: CellPaths, member: MemberId) -> Callable[[dict[str, Any]], dict[str, Any] | None]:
    """Return the handler for the files of `member`. A request selects one by `name`, and can never name a path."""
    audit, head = paths.audit_files(member)
    files = {"events": paths.member_event_file(member), "audit": audit, "audit_head": head}

    def handle(parameters: dict[str, Any]) -> dict[str, Any] | None:
        """Return `data` from `offset`, which counts from the end if negative; None if the file does not exist."""
        name, offset = str(parameters.get("name")), parameters.get("offset", 0)
        if name not in files or not isinstance(offset, int):
            raise RequestRefused("bad_request", f"read_log needs an offset and one of the names {', '.join(files)}")
        try:
            with files[name].open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                start = file.seek(max(0, size + offset) if offset < 0 else min(offset, size))
                return {"offset": start, "size": size, "data": file.read(PIECE_BYTES_MAX)}
        except FileNotFoundError:
            return None

    return handle
