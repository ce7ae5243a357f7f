"""The control methods that read a member's logs.

`events` returns logged events, and with `follow` streams new ones. `read_log` returns a piece of the event file or of
the audit log, for commands on other machines.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import EVENTS_AT_ONCE_MAX, Control, Handler
from replica_manager.protocol.control_results import LogPiece
from replica_manager.records.events.log import EventLog

PIECE_BYTES_MAX = 256 * 1024


class EventsQuery(NamedTuple):
    """The events that a stream begins with; see `Control.events`."""

    since_id: int
    limit: int
    kinds: Sequence[str] | None


def log_handlers(log: EventLog, paths: CellPaths, member: MemberId) -> dict[str, Handler]:
    """Return both methods by name."""
    return {Control.events.name: events_handler(log), Control.read_log.name: read_log_handler(paths, member)}


def events_handler(log: EventLog) -> Handler:
    """Return the handler of `events` for `log`."""

    def events(
        since_id: int = -1, limit: int = 100, kinds: Sequence[str] | None = None, follow: bool = False
    ) -> object:
        query = EventsQuery(since_id, limit, kinds)
        return _follow(log, query) if follow else log.since(since_id, limit, kinds)

    return Control.events.served_by(events)[Control.events.name]


async def _follow(log: EventLog, query: EventsQuery) -> AsyncIterator[Any]:
    """Yield events. A reader that falls behind the ring buffer misses some, which shows as a gap in the ids."""
    news = asyncio.Event()
    leave = log.watch(news.set)
    try:
        seen = log.newest_id
        for event in log.since(query.since_id, query.limit, query.kinds):
            yield event
            seen = event.id
        while True:
            news.clear()
            while batch := log.since(seen, EVENTS_AT_ONCE_MAX, query.kinds):
                for event in batch:
                    yield event
                    seen = event.id
            await news.wait()
    finally:
        leave()


def read_log_handler(paths: CellPaths, member: MemberId) -> Handler:
    """Return the handler for the files of `member`. A request selects one by `name`, and can never name a path."""
    audit, head = paths.audit_files(member)
    files = {"events": paths.member_event_file(member), "audit": audit, "audit_head": head}

    def read_log(name: str, offset: int = 0) -> LogPiece | None:
        if name not in files:
            raise RequestRefused("bad_request", f"read_log needs one of the names {', '.join(files)}")
        try:
            with files[name].open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                start = file.seek(max(0, size + offset) if offset < 0 else min(offset, size))
                return {"offset": start, "size": size, "data": file.read(PIECE_BYTES_MAX)}
        except FileNotFoundError:
            return None

    return Control.read_log.served_by(read_log)[Control.read_log.name]
