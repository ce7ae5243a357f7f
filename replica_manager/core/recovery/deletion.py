"""The only rule that decides when a domain's disk, or a server's former agreement log, may be deleted. Pure.

In: the cell state, and whether this server's view of it is current.
Out: why a disk or a log must be kept; an empty string if it may be deleted.
Never: allows deleting anything that may be needed to restore the service's state.

The state of the service exists only on the disks of the domains and in the log above them. Answering a request or
loading a fresh domain takes `T` correct copies, and up to `f'` copies may be faulty without being detected. A disk that
may hold state is therefore deleted only when all of the following are true:

1. Its domain neither runs here nor has a role in the cell.
2. This server has read the agreed log up to the present, and no cell restart is pending or in progress. Otherwise it
   could count copies that no longer exist, or disks that will not boot.
3. `T + f'` other domains hold the state, less one for each fault that is already proven (`core.cell.copies`).
4. The cell does not list the domain as one that a restart may boot again (`core.cell.transitions.restart`), and this
   server is not about to resume with its disk (`resumption`).

An operator who forces the deletion replaces conditions 3 and 4 by "`T` other domains hold the state". The disk of a
domain that never finished loading a snapshot holds no copy, and needs only condition 1.

See docs/internals/decisions.md, 0030.
"""

from collections.abc import Callable, Mapping

from replica_manager.core.cell.copies import copies_needed, sound_count
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed
from replica_manager.protocol.identifiers import DomainId


class DeletionRule:
    """Applies the rule to the disks and logs of one server."""

    def __init__(
        self,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        is_current: Callable[[], bool],
        may_resume: Callable[[DomainId], bool],
    ) -> None:
        """The hooks return whether this server has read the log up to the present, and may resume with a disk."""
        self._may_resume = may_resume
        self._cell = cell
        self._feeds = feeds
        self._is_current = is_current
        self._empty: set[DomainId] = set()
        self.destroyed_count = 0

    def on_destroyed(self, feed: Feed) -> None:
        """Record a destroyed domain. If it never finished loading a snapshot, its disk can always be deleted."""
        self.destroyed_count += 1
        if not feed.is_filled and not feed.has_former_disk:
            self._empty.add(feed.domain)

    def on_deleted(self, domain: DomainId) -> None:
        """Forget a domain whose disk has been deleted."""
        self._empty.discard(domain)

    def objection(self, domain: DomainId | None, *, is_forced: bool = False) -> str:
        """Return why a disk or log must not be deleted now, or an empty string if it may be.

        Args:
            domain: the owner of the disk; None for a disk or log from before this server rejoined.
            is_forced: the operator accepts that only `T` copies remain.
        """
        cell = self._cell
        if domain is not None and (domain in self._feeds or cell.is_present(domain)):
            return "its domain is in use"
        if domain in self._empty:
            return ""
        if not self._is_current() or cell.restarting is not None or cell.revival.wanted_at:
            return "this server does not know yet which domains hold the state"
        count = sound_count(cell)
        if is_forced:
            return "" if count >= cell.threshold else f"only {count} domains hold the state, and the cell cannot answer"
        if count < copies_needed(cell):
            return f"{count} other domains hold the state, and {copies_needed(cell)} are needed"
        if domain is not None and self._may_resume(domain):
            return "this server may resume with it"
        return "its domain may be booted again" if domain in cell.revival.ended else ""
