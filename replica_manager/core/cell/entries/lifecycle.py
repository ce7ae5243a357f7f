"""Entries that restart the whole cell or raise its protocol version."""

from replica_manager.core.cell.entries.requests import BaseEntry


class RestartBegun(BaseEntry, frozen=True, tag=17):
    """All live servers have restarted together. Each one boots its domains from their own disks.

    Source: docs/internals/rules.md, L4: cell restart from disks and log.
    """

    token: int
    """Higher than the token of every earlier restart, including interrupted ones."""


class Restarted(BaseEntry, frozen=True, tag=18):
    """A domain has booted from its own disk."""

    domain: str
    cursor: int
    """The first sequence number that is not in its state."""
    token: int
    """The token of the `RestartBegun` that this entry answers."""
    life: int
    """Identifies the process run that booted it: a number that no earlier process of that server has used."""


class RebootWanted(BaseEntry, frozen=True, tag=42):
    """Too few domains are left. All live servers must restart, and boot the crashed domains again."""

    seen: int
    attempt: int
    """How many consecutive restarts have not helped."""


class Paused(BaseEntry, frozen=True, tag=43):
    """A server's answer to `RebootWanted`: it sends no more replies to clients until it has restarted."""

    wanted_at: int
    """Position of the `RebootWanted`."""
    answered_through: int
    """This process has sent no reply for a higher sequence number."""


class VersionRaised(BaseEntry, frozen=True, tag=27):
    """Raises the cell's protocol version from this position on.

    The lowest live server proposes it: for `FLOOR_VERSION` at once, and for a higher one only after every member has
    announced that it supports the version.
    """

    version: int
    """One of the versions in `protocol.version`."""
    seen: int
    """Has no effect on the cell state. The proposer recognizes its own entry by it."""


class VersionForced(BaseEntry, frozen=True, tag=120):
    """Like `VersionRaised`, but also while a server is out. Proposed only in a cell below `FLOOR_VERSION` (V4)."""

    version: int
