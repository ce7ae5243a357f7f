"""Whether a server needs a fresh domain, which image that boots, and with which ones the server can join its cell.

Source: design "Repair", "Proactive recovery", "Server crash, leave, join".
"""

from collections.abc import Mapping

from replica_manager.core.cell.recoveries import Renewal
from replica_manager.core.cell.revival import stays_without_domains
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.recovery import in_order_of_renewal
from replica_manager.core.execution.feed import Feed, Power
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.recovery.fresh_domain import FreshDomain
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import DomainRecord, Role


class FreshNeed:
    """What one server lacks, as the cell state has it."""

    def __init__(
        self,
        server: int,
        settings: RepairSettings,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        buffer: UpdateBuffer,
    ) -> None:
        """See what `server` needs, and which updates of `buffer` its domains lack."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._feeds = feeds
        self._buffer = buffer
        self.is_joining = False
        """Whether this server is in no quorum yet, and needs two fresh domains to join."""
        self.former_lives_through: int | None = None
        """Position up to which the order may tell of former lives of a server that is to join; None: not known yet."""
        self.fresh: FreshDomain | None = None
        """The domain that boots or is being filled."""

    @property
    def is_there(self) -> bool:
        """Whether one more domain is needed."""
        own = self._cell.domains_of(self._server)
        if self.is_joining:
            # Names of domains are never used again, so it reads first which ones its former lives have used (`L9`).
            return self.has_read_departure and len(self.filled()) < self._settings.domains_to_join
        renewal = self.renewal
        if renewal is not None:
            current = self._cell.recoveries.current
            assert current is not None
            has_sleeper = any(record.is_clean_passive for record in own)
            return not current.point and not renewal.fresh and (current.turn == self._server or not has_sleeper)
        member = self._cell.members.get(self._server)
        if member is None or not member.is_live or any(record.is_clean_passive for record in own):
            return False
        lasting = self._cell.lasting
        healthy = [record for record in lasting if record.server == self._server and not record.suspicion]
        if len(healthy) > 1 and len(lasting) > self._cell.threshold + self._settings.extra_active:
            return False  # one of them is about to be sent to sleep
        # With nothing left the server leaves the cell instead, and comes back with two fresh domains.
        return any(record.role in (Role.ACTIVE, Role.PASSIVE) for record in own) or self.is_urgent

    @property
    def has_read_departure(self) -> bool:
        """Whether a joining server has read the entries of its earlier runs, up to its removal from the cell."""
        former = self.former_lives_through
        return former is not None and self._cell.sequence >= former and self._server not in self._cell.live_servers

    @property
    def is_urgent(self) -> bool:
        """Whether this server has no domain left and stays in the cell: it repairs at once, whatever is configured."""
        return stays_without_domains(self._cell, self._server)

    @property
    def renewal(self) -> Renewal | None:
        """This server's part in the recovery that is under way, until its next generation has its role."""
        current = self._cell.recoveries.current
        renewal = None if current is None or self.is_joining else current.of_server(self._server)
        return None if renewal is None or renewal.switched_at else renewal

    @property
    def image(self) -> str:
        """The image that a fresh domain of this server should boot now; empty: none is settled."""
        current = self._cell.recoveries.current
        if current is not None and current.place and self.renewal is not None:
            return current.image
        return self._cell.roll_outs.settled.get(self._server, "")

    def filled(self) -> list[DomainId]:
        """Return the fresh domains of this server that hold a state and have no role yet, oldest first."""
        return [record.domain for record in self._all_filled() if not self._is_outdated(record)]

    def outdated(self) -> list[DomainId]:
        """Return those of them whose image was rolled back since they booted: nobody is to join with them."""
        return [record.domain for record in self._all_filled() if self._is_outdated(record)]

    def _all_filled(self) -> list[DomainRecord]:
        starting = [record for record in self._cell.domains_of(self._server) if record.role is Role.STARTING]
        under_way = None if self.fresh is None else self.fresh.name
        return [record for record in starting if record.domain != under_way and self._is_filled(record.domain)]

    def _is_outdated(self, record: DomainRecord) -> bool:
        return bool(record.image) and self.image not in ("", record.image)

    def _is_filled(self, name: DomainId) -> bool:
        feed = self._feeds.get(name)
        return feed is not None and feed.is_filled and feed.power is not Power.GONE

    def has(self, domain: DomainId) -> bool:
        """Whether a domain runs here, in this life of the server."""
        return domain in self._feeds

    @property
    def holds_the_log(self) -> bool:
        """Whether the order is kept for a domain here, from its cursor on."""
        return any(feed.holds_the_log for feed in self._feeds.values())

    def domains_to_join(self) -> tuple[DomainId, ...] | None:
        """Return the domains with which this server can join the cell: filled, and nearly as far as everybody."""
        filled = self.filled()
        if not self.is_joining or len(filled) < self._settings.domains_to_join:
            return None
        behind = (self._buffer.waiting_count(self._feeds[name].cursor) for name in filled)
        is_near = all(count <= self._settings.feed.refresh_updates_max for count in behind)
        return tuple(filled[: self._settings.domains_to_join]) if is_near else None


def domains_that_stay(cell: CellState, server: int) -> frozenset[DomainId]:
    """Return who of a server is still there when a fresh domain that boots now has its role.

    In a repair that is who is not suspected, and of several active domains the oldest: the planner sends the others to
    sleep, and they are replaced then.  In a recovery it is the sleeper, which takes over; without a clean one the
    domain that is suspected or oldest goes.
    """
    own = [record for record in cell.domains_of(server) if record.role is not Role.RETIRED]
    active = in_order_of_renewal(own)
    current = cell.recoveries.current
    renewal = None if current is None else current.of_server(server)
    if current is None or renewal is None or renewal.switched_at:
        reliable = [record for record in active if not record.suspicion]
        leaving = [record for record in own if record.suspicion or record in reliable[1:]]
    elif current.place is Role.PASSIVE:
        leaving = [record for record in own if record.role is Role.PASSIVE]
    elif current.place is Role.ACTIVE:
        leaving = [record for record in active if record.image != current.image]
    else:
        leaving = active if any(record.is_clean_passive for record in own) else active[:-1]
    return frozenset(record.domain for record in own if record not in leaving)
