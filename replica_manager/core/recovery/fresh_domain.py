"""Whether a server needs a fresh domain, and the record of the one in progress. `repair` has the transitions."""

from collections.abc import Mapping
from dataclasses import dataclass

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.recoveries import Renewal
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.clones import lasting_twins
from replica_manager.core.cell.transitions.recovery import in_order_of_renewal
from replica_manager.core.cell.transitions.restart import stays_without_domains
from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.transfer.deadlines import TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.roles import DomainRecord, Role


@dataclass(slots=True)
class FreshDomain:
    """A domain that has been started and has no active or passive role yet."""

    name: DomainId
    image: str
    """The image that was requested; empty: the one in the configuration."""
    is_spare: bool
    """Whether it was booted for a proactive recovery rather than for a repair."""
    is_told: bool = False
    """Whether this process has proposed an entry that announces the domain to the cell."""
    booted_ordered_ms: int = 0
    """When `NextBooted` was last proposed for it."""
    is_ordered: bool = False
    """Whether a `RepairPoint` has been proposed and not yet delivered."""
    ordered_ms: int = 0
    """When the last entry about it that may need repeating was proposed."""
    attempt: int = 0
    """Number of attempts that have failed."""
    vote: StateVote | None = None
    """The vote on the snapshot that it will load."""
    pace: TransferDeadline | None = None
    """The deadlines for the transfer of that snapshot."""
    filling: Filling | None = None
    is_ready_ordered: bool = False
    is_abort_ordered: bool = False
    """Whether `RecoveryAborted` has been proposed for its recovery."""
    failure: str = ""
    """Why it is being retired, while `Stopped` is not delivered yet; empty if it is not."""
    former: str = ""
    """The domain with whose disk it resumes (`resumption`); empty if it loads a snapshot."""
    clean_disk: CleanDisk | None = None
    """The clean disk of which it is a clone. It then loads no snapshot."""
    has_seen_join: bool = False
    """Whether another server has joined since it began to boot."""


class FreshNeed:
    """The domains that one server lacks, according to the cell state."""

    def __init__(
        self,
        server: int,
        settings: RepairSettings,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        buffer: UpdateBuffer,
    ) -> None:
        """`buffer` shows how many updates the domains of `server` have yet to apply."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._feeds = feeds
        self._buffer = buffer
        self.keeps_server = False
        """Whether the service has a kept server, so that no active domain becomes passive again (J1)."""
        self.is_joining = False
        """Whether this server is a learner, which needs fresh domains (normally two) before it can join."""
        self.earlier_runs_through: int | None = None
        """Log position up to which entries may come from earlier process runs of this joining server; None: unknown."""
        self.fresh: FreshDomain | None = None
        """The domain that is booting or loading a snapshot."""

    def reconfigure(self, settings: RepairSettings) -> None:
        """Use these settings from now on."""
        self._settings = settings

    @property
    def is_there(self) -> bool:
        """Whether the server needs another fresh domain."""
        own = self._cell.domains_of(self._server)
        if self.is_joining:
            # Domain names are never reused, so the server first reads which names its earlier process runs have used
            # (docs/internals/rules.md, L9: a server joins only with domains that can vote).
            return self.has_read_departure and len(self.filled()) < self._settings.domains_to_join
        renewal = self.renewal
        if renewal is not None:
            current = self._cell.recoveries.current
            assert current is not None
            has_passive = any(record.is_clean_passive for record in own)
            # In a recovery, a server boots at its turn, or at once if it lacks a passive replica.
            return not current.point and not renewal.fresh and (current.turn == self._server or not has_passive)
        member = self._cell.members.get(self._server)
        if member is None or not member.is_live:
            return False
        if any(record.is_clean_passive for record in own):
            lacks_one = bool(self._cell.roll_outs.settled) and lacks_image(self._cell, self._server)
            return lacks_one or bool(lasting_twins(self._cell, self._server))
        lasting = self._cell.lasting
        healthy = [record for record in lasting if record.server == self._server and not record.suspicion]
        if self.keeps_server and any(record.suspicion and record.role is Role.PASSIVE for record in own):
            return True  # Only a fresh one retires it.
        if len(healthy) > 1 and len(lasting) > self._cell.threshold + self._settings.extra_active:
            return False  # one of its active domains is about to become passive
        # A server without any domain normally leaves the cell instead, and rejoins with two fresh domains.
        return any(record.role in (Role.ACTIVE, Role.PASSIVE) for record in own) or self.is_urgent

    def active_twin(self) -> DomainId | None:
        """Return the newer of two active twins that would both stay active. Only a suspicion replaces it (D6)."""
        twins = lasting_twins(self._cell, self._server)
        if not twins or any(record.role is Role.PASSIVE for record in twins):
            return None
        is_surplus = len(self._cell.lasting) > self._cell.threshold + self._settings.extra_active
        return None if is_surplus and not self.keeps_server else twins[-1].domain

    @property
    def is_immediate(self) -> bool:
        """Whether the server would boot a fresh domain now, if it needed one."""
        return self._settings.is_immediate or self.is_joining or self.renewal is not None or self.is_urgent

    @property
    def stable(self) -> int:
        """The stable prefix of the server."""
        return self._buffer.prefix

    @property
    def has_read_departure(self) -> bool:
        """Whether a joining server has read the entries of its earlier runs, up to its removal from the cell."""
        former = self.earlier_runs_through
        return former is not None and self._cell.sequence >= former and self._server not in self._cell.live_servers

    @property
    def is_urgent(self) -> bool:
        """Whether this server has no domain left but stays in the cell. It then repairs even without `is_immediate`."""
        return stays_without_domains(self._cell, self._server)

    @property
    def renewal(self) -> Renewal | None:
        """This server's part in the current recovery; None once its fresh domain has a role, or if it has no part."""
        current = self._cell.recoveries.current
        renewal = None if current is None or self.is_joining else current.of_server(self._server)
        return None if renewal is None or renewal.switched_at else renewal

    @property
    def image(self) -> str:
        """The image that a fresh domain of this server should boot now; empty if the cell has recorded none.

        Of two images, it is the one that the domains which stay do not run (docs/internals/rules.md, S13).
        """
        images = self._images
        if len(images) < 2:
            return "".join(images)
        if self.fresh is not None and self.fresh.image in images:
            return self.fresh.image
        staying = self.filled() if self.is_joining else domains_that_stay(self._cell, self._server)
        here = [self._cell.domains[domain].image for domain in staying]
        everywhere = [record.image for record in copies(self._cell)]
        return min(images, key=lambda image: (here.count(image), everywhere.count(image)))

    @property
    def _images(self) -> list[str]:
        current = self._cell.recoveries.current
        if current is not None and current.place and self.renewal is not None:
            return [current.image]
        return images_in(self._cell.roll_outs.settled.get(self._server, ""))

    def filled(self) -> list[DomainId]:
        """Return this server's fresh domains that have loaded a snapshot and have no role yet, oldest first."""
        return [record.domain for record in self._all_filled() if not self._is_outdated(record)]

    def outdated(self) -> list[DomainId]:
        """Return the loaded fresh domains whose image has been rolled back. The server must not join with them."""
        return [record.domain for record in self._all_filled() if self._is_outdated(record)]

    def _all_filled(self) -> list[DomainRecord]:
        starting = [record for record in self._cell.domains_of(self._server) if record.role is Role.STARTING]
        under_way = None if self.fresh is None else self.fresh.name
        return [record for record in starting if record.domain != under_way and self._is_filled(record.domain)]

    def _is_outdated(self, record: DomainRecord) -> bool:
        return bool(record.image and self._images) and record.image not in self._images

    def _is_filled(self, name: DomainId) -> bool:
        feed = self._feeds.get(name)
        return feed is not None and feed.is_filled and feed.power is not Power.GONE

    def has(self, domain: DomainId) -> bool:
        """Whether the domain was started by the current process run of this server."""
        return domain in self._feeds

    @property
    def holds_the_log(self) -> bool:
        """Whether a local domain needs the agreed log to be kept from its cursor on."""
        return any(feed.holds_the_log for feed in self._feeds.values())

    def domains_to_join(self) -> tuple[DomainId, ...] | None:
        """Return the domains with which this server can join; None until enough are loaded and nearly up to date."""
        filled = self.filled()
        if not self.is_joining or len(filled) < self._settings.domains_to_join:
            return None
        behind = (self._buffer.waiting_count(self._feeds[name].cursor) for name in filled)
        is_near = all(count <= self._settings.feed.refresh_updates_max for count in behind)
        return tuple(filled[: self._settings.domains_to_join]) if is_near else None


def lacks_image(cell: CellState, server: int) -> bool:
    """Whether no domain of a server runs one of its two images, and no recovery or roll-out is about to change that."""
    images = images_in(cell.roll_outs.settled.get(server, ""))
    if len(images) < 2 or cell.recoveries.current is not None or cell.roll_outs.current is not None:
        return False
    return not {record.image for record in copies(cell) if record.server == server}.issuperset(images)


def domains_that_stay(cell: CellState, server: int) -> frozenset[DomainId]:
    """Return the domains of `server` that will remain when a fresh domain that boots now has its role.

    In a repair, the unsuspected domains remain, but only the oldest of several active ones: the planner makes the
    others passive, and they are then replaced. In a recovery, the passive replica remains and becomes active. If there
    is no clean passive replica, the suspected or else the oldest domain is replaced.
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
