"""The events in the core's output. They are apart from `output`, because mypyc cannot compile a tuple's subclass."""

from typing import Any, NamedTuple


class NamedEvent(NamedTuple):
    """An entry for the event log."""

    kind: str
    data: dict[str, Any]


class ReplayedEvent(NamedEvent):
    """An event from a log entry that was reported before: by an earlier process of this server, or by a peer."""

    __slots__ = ()
