"""Boots the fresh domain that a server needs, and assigns it to a repair or a proactive recovery once it is up."""

from replica_manager.core.cell.entries import NextBooted, RepairPoint, Stopped, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.state_points import REPAIR
from replica_manager.core.execution.feed import Feed, PowerAction
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.output import CoreOutput, FreshBoot, NamedEvent
from replica_manager.core.recovery.fresh_domain import FreshDomain
from replica_manager.core.recovery.fresh_need import FreshNeed
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.protocol.identifiers import DomainId, domain_id
from replica_manager.protocol.roles import Role

BACKOFF_MS_MIN, BACKOFF_MS_MAX = 1_000, 60_000
"""Bounds of the backoff after a fresh domain failed to boot or to load its snapshot."""


class Booting:
    """Boots one server's fresh domains, one at a time."""

    def __init__(
        self, server: int, settings: RepairSettings, cell: CellState, feeds: dict[DomainId, Feed], need: FreshNeed
    ) -> None:
        """Each fresh domain is added to `feeds`; the current one is stored in `need.fresh`."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._feeds = feeds
        self._need = need
        self.images: dict[DomainId, str] = {}
        """The image that each local domain booted. Domains that run a command without an image are not listed."""
        self._tried_generation = 0
        self._needed_since_ms: int | None = None
        self._backoff_ms = BACKOFF_MS_MIN
        self._not_before_ms = 0

    def on_success(self) -> None:
        """Reset the backoff, because a fresh domain has loaded its snapshot."""
        self._backoff_ms = BACKOFF_MS_MIN

    def on_failure(self, now_ms: int) -> None:
        """Delay the next boot and double the backoff, because a fresh domain has failed."""
        self._not_before_ms = now_ms + self._backoff_ms
        self._backoff_ms = min(BACKOFF_MS_MAX, 2 * self._backoff_ms)

    def image_of(self, fresh: FreshDomain) -> str:
        """Return the image name that is reported to the cell for a fresh domain.

        The requested image takes precedence over the booted one, so that a fault-injecting substitute stays hidden.
        """
        return fresh.image or self.images.get(fresh.name, "")

    def maybe_begin(self, now_ms: int, output: CoreOutput) -> None:
        """Boot a fresh domain if one is needed and none is in progress."""
        need = self._need
        is_expected = need.is_joining or need.renewal is not None
        is_wanted = self._settings.is_immediate or is_expected or need.is_urgent
        if need.fresh is not None or not is_wanted or now_ms < self._not_before_ms:
            return
        if not need.is_there:
            self._needed_since_ms = None
            return
        if self._needed_since_ms is None:
            self._needed_since_ms = now_ms
        if not is_expected and now_ms - self._needed_since_ms < self._settings.settle_ms:
            return
        generation = self._tried_generation = self._new_generation()
        fresh = need.fresh = FreshDomain(domain_id(self._server, generation), need.image, need.renewal is not None)
        refresh_updates = self._settings.feed.refresh_updates_max
        feed_class = TentativeFeed if self._cell.mode.is_best_effort else Feed
        self._feeds[fresh.name] = feed_class(fresh.name, Role.STARTING, self._settings.feed, refresh_updates)
        output.boots.append(FreshBoot(fresh.name, fresh.image))
        kind = "next_booting" if fresh.is_spare else "repair_began"
        output.events.append(NamedEvent(kind, {"domain": fresh.name}))

    def _new_generation(self) -> int:
        """Return a generation number that, as far as this server knows, none of its domains has had."""
        return max(self._cell.next_generation.get(self._server, 1), self._tried_generation + 1)

    def cancel_if_unwanted(self, fresh: FreshDomain, now_ms: int, output: CoreOutput) -> None:
        """Destroy a domain that is still booting the image of a halted roll-out, so that only one unproven
        image runs.
        """
        if is_reviving(self._cell) and fresh.is_spare and self._need.image not in (fresh.image, self.image_of(fresh)):
            self._discard(fresh, now_ms, output)

    def put_to_use(self, fresh: FreshDomain, now_ms: int, output: CoreOutput) -> None:
        """Assign a booted, empty domain: announce it to the recovery, or request a snapshot for a repair.

        A domain that is no longer needed, or that the cell cannot accept, is discarded.
        """
        need, recoveries = self._need, self._cell.recoveries
        if self.is_name_taken(fresh):
            self._discard(fresh, now_ms, output, "an earlier process run of its server has used its name")
            return
        if self._is_of_no_use(fresh):
            self._discard(fresh, now_ms, output, "the cell cannot accept it: its name or snapshot format is outdated")
            return
        if need.image not in (fresh.image, self.image_of(fresh)):
            # The server's image changed during the boot: a roll-out has reached this server, or was halted.
            self._discard(fresh, now_ms, output)
            return
        if need.renewal is not None:
            assert recoveries.current is not None
            is_due = now_ms - fresh.booted_ordered_ms >= self._settings.patience_ms or not fresh.booted_ordered_ms
            if not need.renewal.fresh and not recoveries.current.point and is_due:
                fresh.booted_ordered_ms, fresh.is_told = now_ms, True
                state_format = self._feeds[fresh.name].state_format
                entry = NextBooted(fresh.name, recoveries.current.number, self.image_of(fresh), state_format)
                output.proposals.append(encode_entry(entry))
            return
        fresh.booted_ordered_ms = 0
        current = self._cell.state_point
        if not fresh.is_spare or (self._settings.is_immediate and need.is_there):
            if current is None or current.is_preemptible or (current.kind, current.host) == (REPAIR, self._server):
                self.order_point(fresh, now_ms, output)
        elif not recoveries.debt:
            self._discard(fresh, now_ms, output)

    def is_name_taken(self, fresh: FreshDomain) -> bool:
        """Whether the cell knows the fresh domain's name from an earlier process run of this server.

        This happens when an entry of that run is delivered only after this run has chosen the name. The cell would
        confuse the two domains and their images, and further entries about the earlier one may still arrive.
        """
        record = self._cell.domains.get(fresh.name)
        return record is not None and not (fresh.is_told and record.image == self.image_of(fresh))

    def _is_of_no_use(self, fresh: FreshDomain) -> bool:
        """Whether the cell would ignore every entry that announces the fresh domain, now and later.

        Either the cell knows a later generation from an earlier process run of this server, or it has switched to a
        snapshot format that the domain, according to its `Hello`, cannot read.
        """
        is_outdated = 0 < self._feeds[fresh.name].state_format < self._cell.roll_outs.state_format
        return is_outdated or not self._cell.table.may_begin([fresh.name])

    def _discard(self, fresh: FreshDomain, now_ms: int, output: CoreOutput, reason: str = "no longer needed") -> None:
        if not self._cell.is_present(fresh.name):
            if fresh.is_told:
                # The announcement may still be in flight. Without `Stopped` the domain would stay `starting` forever.
                output.proposals.append(encode_entry(Stopped(fresh.name, reason, self._cell.sequence)))
            self._feeds[fresh.name].on_gone()
            output.power.append((fresh.name, PowerAction.DESTROY))
            self._need.fresh = None
        elif now_ms - fresh.ordered_ms >= self._settings.patience_ms:
            fresh.ordered_ms = now_ms
            output.proposals.append(encode_entry(Stopped(fresh.name, reason, self._cell.sequence)))

    def order_point(self, fresh: FreshDomain, now_ms: int, output: CoreOutput) -> None:
        """Propose the `RepairPoint` at which the donors send a snapshot for this domain."""
        fresh.is_ordered = fresh.is_told = True
        fresh.is_spare = False
        fresh.ordered_ms = now_ms
        fresh.vote = fresh.filling = None
        image, state_format = self.image_of(fresh), self._feeds[fresh.name].state_format
        entry = RepairPoint([fresh.name], fresh.attempt, self._cell.sequence, image, state_format)
        output.proposals.append(encode_entry(entry))
