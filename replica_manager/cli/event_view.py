"""Selects and prints events for `spare events`: as a timeline, as they were logged, or as JSON."""

import json
import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from datetime import time as time_of_day
from operator import attrgetter
from typing import Any

import click
lazy from rich.text import Text

from replica_manager.admin.audit.changes import Joins
from replica_manager.admin.events.reader import EventQuery, follow_events, newest_of, read_events
from replica_manager.admin.events.timeline import (
    EVENTS_READ_MAX,
    ConfirmedTimeline,
    Entry,
    Timeline,
    condense,
    member_of,
    timeline_of,
)
from replica_manager.cli.output import console, inert, paragraph, print_json, report_missing, state_text, time_text
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlUnavailable
from replica_manager.records.events.severity import Severity, is_at_least, severity_of
from replica_manager.records.events.wording import event_text

Event = Mapping[str, Any]

_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
_DURATION = re.compile(r"(\d{1,9}(?:\.\d+)?)([smhdw])")


def parse_since(text: str, now: datetime, option: str = "--since") -> int:
    """Return the microseconds since 1970 for a duration before `now`, a date and time, or the last such time of day.

    Raises:
        click.BadParameter: `text` is none of these.
    """
    if text and not _DURATION.sub("", text):
        seconds = sum(float(count) * _SECONDS[unit] for count, unit in _DURATION.findall(text))
        return max(0, round((now.timestamp() - seconds) * 1e6))
    with suppress(ValueError, OverflowError):
        if not re.match(r"\d\d?:", text):
            return round(datetime.fromisoformat(text).timestamp() * 1e6)
        today = datetime.combine(now.date(), time_of_day.fromisoformat(text if text[1] != ":" else f"0{text}"))
        return round((today if today.timestamp() <= now.timestamp() else today - timedelta(days=1)).timestamp() * 1e6)
    expected = "a duration such as 15m or 1h30m, or a time such as 14:30 or '2025-03-01 14:30'"
    raise click.BadParameter(f"{text!r} is not {expected}", param_hint=option)


@dataclass(slots=True)
class EventListing:
    """One run of `spare events`."""

    config: Config
    servers: Sequence[int]
    witnesses: Sequence[int]
    kinds: Sequence[str] | None
    severity: Severity
    since_us: int
    limit: int
    output: str
    is_condensed: bool
    """Whether to show the timeline instead of each member's events."""
    _timeline: Timeline | ConfirmedTimeline = field(init=False)
    _joins: Joins = field(init=False, default_factory=Joins)

    def __post_init__(self) -> None:
        self._timeline = timeline_of(self.config)

    def show(self) -> None:
        """Print the newest events."""
        is_filtered = self.is_condensed or self.severity != "debug"
        rows = self._newest(self._read(EVENTS_READ_MAX if is_filtered else self.limit))
        if self.output == "json":
            print_json({"events": rows})
            return
        for row in rows:
            self._print(row)
        if not rows:
            click.echo("no events match", err=True)

    def follow(self) -> None:
        """Print the newest events, then each new one until the members close their streams."""
        past: Sequence[Event] = ()
        with suppress(ControlUnavailable):  # following reports the members that do not respond
            past = read_events(self.config, self.servers, EventQuery(EVENTS_READ_MAX, self.kinds), self.witnesses)
        for row in self._newest(past):
            self._print(row)
        for event in self._new_events(past):
            for row in self._select([event]):
                self._print(row)

    def _read(self, limit: int) -> Sequence[Event]:
        # The timeline also needs older events: without the original, a replayed change would appear to be new.
        query = EventQuery(limit, self.kinds, 0 if self.is_condensed else self.since_us)
        return read_events(self.config, self.servers, query, self.witnesses, report_missing)

    def _new_events(self, past: Sequence[Event]) -> Iterator[Event]:
        seen = {(event["member"], event["id"], event["at_us"]) for event in past}
        query = EventQuery(EVENTS_READ_MAX, self.kinds, past[0]["at_us"] if len(past) == EVENTS_READ_MAX else 0)
        for event in follow_events(self.config, self.servers, query, self.witnesses, report_missing):
            if (event["member"], event["id"], event["at_us"]) not in seen:
                yield event

    def _newest(self, events: Sequence[Event]) -> list[Any]:
        source = attrgetter("source") if self.is_condensed else member_of
        return newest_of(self.config, self._select(events), self.limit, source)

    def _select(self, events: Sequence[Event]) -> list[Any]:
        if self.is_condensed:
            entries = condense(events, self._timeline)
            return [entry for entry in entries if self._is_wanted(entry.at_us, entry.severity)]
        rows = ({**event, "severity": severity_of(event["kind"], event.get("data") or {})} for event in events)
        return [row for row in rows if self._is_wanted(row["at_us"], row["severity"])]

    def _is_wanted(self, at_us: int, severity: Severity) -> bool:
        return at_us >= self.since_us and is_at_least(severity, self.severity)

    def _print(self, row: Entry | Event) -> None:
        if not isinstance(row, Entry):
            if self.output == "json":
                click.echo(json.dumps(row))
            else:
                details = f"{time_text(row['at_us'])}  {member_of(row):<2}  {inert(row['kind']):<24}"
                data = row.get("data") or {}
                data = self._joins.complete(member_of(row), data.get("sequence"), row["kind"], data)
                text = event_text(row["kind"], data, row["text"])
                _print_line(details, row["severity"], inert(text), is_wrapped=False)
        elif self.output == "wide":
            details = f"{time_text(row.at_us)}  {','.join(row.members):<5}  {inert(row.kind):<24}"
            _print_line(details, row.severity, row.text, is_wrapped=False)
        else:
            when = time.strftime("%b %d %H:%M:%S", time.localtime(row.at_us // 1_000_000))
            text = row.text if row.is_of_cell else f"{row.members[0]}: {row.text}"
            _print_line(when, row.severity, text, is_wrapped=True)


def _print_line(start: str, severity: str, text: str, *, is_wrapped: bool) -> None:
    """Print one event. In a file or pipe it is always one line."""
    head = f"{start}  {severity:<7}  "
    if not sys.stdout.isatty():
        click.echo(head + text)
        return
    styled = Text.assemble(f"{start}  ", state_text(severity), head[len(start) + 2 + len(severity) :])
    console().print(paragraph(text, styled) if is_wrapped else styled + text, soft_wrap=not is_wrapped)
