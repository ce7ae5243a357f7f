"""The entries that `spare logs` shows, and the query that selects them. No I/O."""

import re
from dataclasses import dataclass
from typing import Final, Literal

import msgspec

from replica_manager.admin.hostile_text import safe_text
from replica_manager.admin.masking import mask
from replica_manager.records.events.severity import Severity, is_at_least

Source = Literal["service", "event", "process", "front", "access"]
LINE_BYTES_MAX: Final = 4096
"""A longer line is cut."""
DOMAIN: Final = re.compile(r"(s\d{1,3})\.g\d{1,9}", re.ASCII)
"""The name of a domain, which starts with that of its server."""
_PEM_LINE = re.compile(rb"\s*(?=.*[a-z])(?=.*[A-Z])[A-Za-z0-9+/]{64,76}\s*")
_ACCESS_LINE = re.compile(r'\{"|\S+ \S+ \S+ \[')
"""The start of an access log's line, as JSON or in the combined format."""


class LogEntry(msgspec.Struct, frozen=True):
    """One line of the log. Every string is safe to display."""

    at_us: int
    source: Source
    origin: str
    """Who wrote it: a domain, a member, or another process such as `gateway`."""
    level: Severity
    text: str
    member: str = ""
    """The member that wrote it or runs the domain, such as `s0` or `w0`."""
    domain: str = ""
    """The domain that wrote it, or that the event is about."""
    kind: str = ""
    """The kind of the event."""
    host: str = ""
    """Empty in a one-machine cell."""


@dataclass(frozen=True, slots=True)
class LogQuery:
    """Selects the newest `limit` entries that pass every filter. An empty filter passes all."""

    limit: int
    sources: frozenset[str] = frozenset()
    members: frozenset[str] = frozenset()
    domains: frozenset[str] = frozenset()
    level: Severity = "info"
    since_us: int = 0
    until_us: int | None = None
    text: str = ""
    """A part of the entry's text, in any case."""

    def matches(self, entry: LogEntry) -> bool:
        """Return whether `entry` passes every filter."""
        chosen = ((self.sources, entry.source), (self.members, entry.member), (self.domains, entry.domain))
        return (
            all(not wanted or value in wanted for wanted, value in chosen)
            and is_at_least(entry.level, self.level)
            and entry.at_us >= self.since_us
            and (self.until_us is None or entry.at_us <= self.until_us)
            and self.text.lower() in entry.text.lower()
        )


def line_text(line: bytes) -> str:
    """Return one line of untrusted output as visible text of bounded length, with credentials masked.

    Each line is masked alone, so that a value without an end cannot hide the following lines. The lines of a private
    key are therefore recognized by their form.
    """
    start = line[:LINE_BYTES_MAX].rstrip(b"\r")
    if len(start) < 200 and _PEM_LINE.fullmatch(start):
        return "[masked]"
    return safe_text(mask(start).replace(b"\t", b"    ")) + " [cut]" * (len(line) > LINE_BYTES_MAX)


def front_source(text: str) -> Source:
    """Return the source of a proxy's line. Its access log and its messages share one stream."""
    return "access" if _ACCESS_LINE.match(text) else "front"
