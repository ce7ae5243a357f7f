"""Merges the events of several members by time. Recent events come from a member's memory, older ones from its file.

Every event gains the key `member`: `s0`, `w0` or `supervisor`.
"""

import math
import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import no_server_responds
from replica_manager.admin.connections import connect, is_local
from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.member_logs import fetch_log, read_local_log
from replica_manager.admin.members import OnMissing, ignore_missing, in_parallel
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.identifiers import member_name
from replica_manager.records.events.severity import severity_of

ANSWER_TIMEOUT_S = 10.0
FILE_TAIL_BYTES = 4 * 1024 * 1024
"""Only this many bytes at the end of an event file are read."""
QUEUE_EVENTS_MAX = 10_000
EVENTS_AT_ONCE_MAX = 1000
"""A member refuses a query for more events from its memory."""
RECONNECT_S = 2.0

UNTRUSTED_LIMIT_S = 30.0
"""With `pbft` and `rebft`, the time for all responses of one server, which might send its log byte by byte."""
TEXT_LENGTH_MAX = 10_000

Event = Mapping[str, Any]


class _Shape(msgspec.Struct):
    """The keys and types on which readers of events rely."""

    id: int
    at_us: Annotated[int, Meta(ge=0, le=2**53)]
    server: int
    kind: Annotated[str, Meta(max_length=100)]
    text: str
    data: dict[str, Any] | None = None


class EventQuery(NamedTuple):
    """Selects the newest `limit` events of the given kinds."""

    limit: int
    kinds: Sequence[str] | None
    """`None` selects all kinds."""
    since_us: int = 0
    """Leave out the events before this time, in microseconds since 1970-01-01 UTC."""


def valid_events(answer: object) -> list[Event]:
    """Return the well-formed events in a list that a member has sent or logged."""
    events: list[Event] = []
    for event in answer if isinstance(answer, list) else ():
        try:
            shape = msgspec.convert(event, _Shape)
            severity_of(shape.kind, shape.data or {})
        except ValueError, TypeError, OverflowError, msgspec.ValidationError:
            continue
        events.append({**event, "text": shape.text[:TEXT_LENGTH_MAX]})
    return events


def newest_of[RowT](config: Config, rows: Sequence[RowT], limit: int, source: Callable[[RowT], str]) -> list[RowT]:
    """Return the last `limit` rows. Where servers may lie, sources get equal shares, so that none can hide another."""
    if not fault_model(config.cell).liars_max:
        return list(rows[-limit:])
    # Rank each row by how many newer ones its source has, and keep the lowest ranks. In a tie, the newer row wins.
    counts: Counter[str] = Counter()
    ranks = []
    for index in reversed(range(len(rows))):
        counts[name := source(rows[index])] += 1
        ranks.append((counts[name], -index))
    return [rows[index] for index in sorted(-negated for _, negated in sorted(ranks)[:limit])]


def read_events(
    config: Config,
    servers: Sequence[int],
    query: EventQuery,
    witnesses: Sequence[int] = (),
    on_missing: OnMissing = ignore_missing,
) -> Sequence[Event]:
    """Return the newest events of `servers` and `witnesses`, oldest first.

    The supervisor's events are included if `servers` lists every server. A member that is down is read from its event
    file if that is on this machine, and is otherwise passed to `on_missing`.

    Raises:
        ControlError: none of the members can be read, or a server on this machine is down and has no event file.
    """
    liars_max = fault_model(config.cell).liars_max
    limit_s = UNTRUSTED_LIMIT_S if liars_max else None
    results = in_parallel(_members(servers, witnesses), lambda member: _from_member(config, member, query), limit_s)
    errors = {member: result for member, result in results.items() if isinstance(result, ControlError)}
    for member, error in errors.items():
        if member.is_server and is_local(config, member) and not liars_max:
            raise error
    if errors and len(errors) == len(results):
        raise _no_member_responds(config, errors)
    found: list[Event] = []
    for member, result in results.items():
        if isinstance(result, ControlError):
            on_missing(member, result)
        else:
            found += [{**event, "member": str(member)} for event in result]
    if len(servers) == len(config.server):
        content = read_local_log(CellPaths.of(config).supervisor_event_file, FILE_TAIL_BYTES)
        found += [{**event, "member": "supervisor"} for event in _parse(content, query)]
    found = in_order_of_time([event for event in found if event["at_us"] >= query.since_us], time.time_ns() // 1000)
    return newest_of(config, found, query.limit, lambda event: event["member"])


def follow_events(
    config: Config,
    servers: Sequence[int],
    query: EventQuery,
    witnesses: Sequence[int] = (),
    on_missing: OnMissing = ignore_missing,
) -> Iterator[Event]:
    """Yield the newest events, then new events as they occur.

    A member that is or becomes unreachable is passed to `on_missing`. In a cell of hosts, it is followed again when it
    returns. In a one-machine cell, the iteration ends when every member has closed its stream.

    Raises:
        ControlUnavailable: no member responds.
    """
    results = in_parallel(_members(servers, witnesses), lambda member: connect(config, member, ANSWER_TIMEOUT_S))
    errors = {member: result for member, result in results.items() if isinstance(result, ControlError)}
    if len(errors) == len(results):
        raise _no_member_responds(config, errors)
    for member, error in errors.items():
        on_missing(member, error)
    follower = _Follower(config, query)
    for member, result in results.items():
        client = None if isinstance(result, ControlError) else result
        threading.Thread(target=follower.follow, args=(member, client), daemon=True).start()
    try:
        remaining = len(results)
        while remaining:
            member, item = follower.arrived.get()
            if item is None:
                remaining -= 1
            elif isinstance(item, ControlError):
                on_missing(member, item)
            elif item["at_us"] >= query.since_us:
                yield {**item, "member": str(member)}
    finally:
        follower.stop()


class _Follower:
    """Copies the event streams of members into one queue."""

    def __init__(self, config: Config, query: EventQuery) -> None:
        self._config = config
        self._query = query
        self._stopped = threading.Event()
        self._newest_id: dict[MemberId, int] = {}
        self.arrived: queue.Queue[tuple[MemberId, Event | ControlError | None]] = queue.Queue(QUEUE_EVENTS_MAX)
        """Events, the error that broke a member's stream, and `None` when a member is no longer followed."""

    def follow(self, member: MemberId, client: ControlClient | None) -> None:
        """Follow one member, in a thread of its own."""
        try:
            while True:
                if client is not None:
                    self._copy(member, client)
                if self._config.cell.kind == "one-machine" or self._stopped.wait(RECONNECT_S):
                    return
                try:
                    client = connect(self._config, member, ANSWER_TIMEOUT_S)
                except ControlError:
                    client = None
        finally:
            self.arrived.put((member, None))

    def stop(self) -> None:
        """Make each thread end at its next event or attempt to connect."""
        self._stopped.set()
        while not self.arrived.empty():
            self.arrived.get_nowait()

    def _copy(self, member: MemberId, client: ControlClient) -> None:
        since_id = self._newest_id.get(member, -1)
        limit = min(self._query.limit, EVENTS_AT_ONCE_MAX) if since_id < 0 else EVENTS_AT_ONCE_MAX
        call = Control.follow_events(since_id=since_id, limit=limit, kinds=self._query.kinds, follow=True)
        try:
            with client:
                for event in client.stream(call):
                    if self._stopped.is_set():
                        return
                    for valid in valid_events([event]):
                        self._newest_id[member] = valid["id"]
                        self.arrived.put((member, valid))
        except ControlError as error:
            self.arrived.put((member, error))


def _members(servers: Sequence[int], witnesses: Sequence[int]) -> list[MemberId]:
    return [*map(MemberId.server, servers), *map(MemberId.witness, witnesses)]


def _no_member_responds(config: Config, errors: Mapping[MemberId, ControlError]) -> ControlError:
    of_servers = {member.number: error for member, error in errors.items() if member.is_server}
    is_all = len(of_servers) == len(config.server) or (of_servers and config.cell.kind == "one-machine")
    return no_server_responds(config, of_servers) if is_all else next(iter(errors.values()))


def _from_member(config: Config, member: MemberId, query: EventQuery) -> Sequence[Event]:
    path = CellPaths.of(config).member_event_file(member) if is_local(config, member) else None
    try:
        with connect(config, member, ANSWER_TIMEOUT_S) as client:
            newest = Control.events(limit=min(query.limit, EVENTS_AT_ONCE_MAX), kinds=query.kinds)
            events = valid_events(client.call(newest))[-query.limit :]
            # The file adds nothing if the memory has enough events, or reaches back to the first or to `since_us`.
            if len(events) == query.limit or (events and (events[0]["id"] == 1 or events[0]["at_us"] < query.since_us)):
                return events
            content = read_local_log(path, FILE_TAIL_BYTES) if path else fetch_log(client, "events", FILE_TAIL_BYTES)
    except ControlUnavailable as error:
        if path is None:
            raise
        if (content := read_local_log(path, FILE_TAIL_BYTES)) is None:
            message = f"{member_name(member)} does not respond and has no event file"
            raise ControlUnavailable(message, error.hint) from error
        events = []
    # A member holds only the events of its current process run. Add older ones from the file, because operators often
    # want to know why the previous process exited.
    first = events[0]["id"] if events else math.inf
    return [*(event for event in _parse(content, query) if event["id"] < first), *events][-query.limit :]


def _parse(content: bytes | None, query: EventQuery) -> Sequence[Event]:
    events = []
    for line in (content or b"").splitlines():
        try:
            events.append(msgspec.json.decode(line))
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            continue  # A partial line: the read started in the middle of it, or a crash truncated it.
    wanted = [event for event in valid_events(events) if query.kinds is None or event["kind"] in query.kinds]
    return wanted[-query.limit :]


def in_order_of_time(events: Iterable[Event], now_us: int) -> list[Event]:
    """Merge the events of several members by time, keeping the order in which each member's are given.

    An event that a wrong clock has dated in the future or the past stays between its neighbours. Otherwise the former
    would hide all later events from a command that shows the newest ones, and the latter would never be shown.
    """
    by_member: dict[object, list[Event]] = {}
    for event in events:
        by_member.setdefault((event["server"], event.get("member")), []).append(event)
    placed = []
    for own in by_member.values():
        present_us, at_us = max(now_us, own[-1]["at_us"]), 0
        following_us, times_us = present_us, []
        # An event that is dated in the future takes the time of its successor.
        for event in reversed(own):
            following_us = event["at_us"] if event["at_us"] <= present_us else following_us
            times_us.append(following_us)
        # An event that is dated before its predecessor takes the time of that one.
        for event, time_us in zip(own, reversed(times_us), strict=True):
            at_us = max(at_us, time_us)
            placed.append((at_us, event))
    return [event for _, event in sorted(placed, key=lambda pair: (pair[0], pair[1]["server"]))]
