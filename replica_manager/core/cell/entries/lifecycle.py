"""Entries that restart the whole cell or raise its protocol version."""

from replica_manager.core.cell.entries.requests import BaseEntry


class RestartBegun(BaseEntry, frozen=True, tag=17):
    """All live servers have started again together: each boots its domains from their own disks.

    Source: design "Cell restart".
    """

    token: int
    """Higher than that of every restart before, also of one that was itself interrupted."""


class Restarted(BaseEntry, frozen=True, tag=18):
    """A domain is back from its own disk."""

    domain: str
    cursor: int
    """First number that is not in its state."""
    token: int
    """Of the `RestartBegun` that it answers."""
    life: int
    """Of the process that booted it; any number that no former process of the server had."""


class RebootWanted(BaseEntry, frozen=True, tag=42):
    """Too few domains are left: all live servers are to restart, and to boot those that have merely ended."""

    seen: int
    attempt: int
    """Restarts in a row that have not helped."""


class Paused(BaseEntry, frozen=True, tag=43):
    """A server's answer to `RebootWanted`: it answers no client until it has restarted."""

    wanted_at: int
    """Position of the `RebootWanted`."""
    answered_through: int
    """No client was told the result of a higher number by this process."""


class VersionRaised(BaseEntry, frozen=True, tag=27):
    """Every member speaks a newer version: from here on the cell does.

    Ordered by the lowest live server, and never before every member was heard to know this very entry.
    """

    version: int
    """Of `protocol_version`'s list."""
    seen: int
