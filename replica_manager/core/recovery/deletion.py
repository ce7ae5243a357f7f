"""The one rule that guards the deletion of a domain's disk and of a former agreement log.  Pure.

In:     the cell state, and whether this server's view of it is current.
Out:    why a disk or a log has to be kept; an empty text if it may be deleted.
Never:  allows the deletion of what may be needed to get the service's state back (`cell/copies.py`).
Source: `docs/decisions/0030-keeping-state.md`.
"""

from collections.abc import Callable, Mapping

from replica_manager.core.cell.copies import copies, copies_needed, has_enough_copies
from replica_manager.core.cell.ended_domains import FIRST_VERSION_OF_REVIVAL
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed
from replica_manager.protocol.identifiers import DomainId


class DeletionRule:
    """Decides for one server."""

    def __init__(self, cell: CellState, feeds: Mapping[DomainId, Feed], is_current: Callable[[], bool]) -> None:
        """Decide by `cell`; `is_current` says whether this server has read the order up to the present."""
        self._cell = cell
        self._feeds = feeds
        self._is_current = is_current
        self._empty: set[DomainId] = set()
        self.destroyed_count = 0

    def on_destroyed(self, feed: Feed) -> None:
        """A domain has been destroyed.  One that was never filled holds no copy, however few there are."""
        self.destroyed_count += 1
        if not feed.is_filled:
            self._empty.add(feed.domain)

    def on_deleted(self, domain: DomainId) -> None:
        """The disk of a domain is gone."""
        self._empty.discard(domain)

    def objection(self, domain: DomainId | None, *, is_forced: bool = False) -> str:
        """Return why something must not be deleted now; empty: it may be.

        Args:
            domain: whose disk it is; None: it is a disk or a log from before this server rejoined.
            is_forced: the operator accepts that only `T` copies remain.
        """
        cell = self._cell
        if domain is not None and (domain in self._feeds or cell.is_present(domain)):
            return "its domain is in use"
        if domain in self._empty:
            return ""
        if not self._is_current() or cell.restarting is not None or cell.revival.wanted_at:
            return "this server does not know yet which domains hold the state"
        count = len(copies(cell))
        if is_forced:
            return "" if count >= cell.threshold else f"only {count} domains hold the state, and the cell cannot answer"
        if cell.version < FIRST_VERSION_OF_REVIVAL and all(one.domain not in self._feeds for one in copies(cell)):
            return "all other copies may be on servers of an older release, which delete a disk when its domain ends"
        if not has_enough_copies(cell):
            return f"{count} other domains hold the state, and {copies_needed(cell)} are needed"
        return "its domain may be booted again" if domain in cell.revival.ended else ""
