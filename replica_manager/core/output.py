"""The work that the core requests from its caller, which performs it in the order of the fields of `CoreOutput`."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from exec_wrapper.protocol.wire import StatePart, ToWrapper
from replica_manager.core.cell.effects import RequestResolved, StateCompared, StateRefused
from replica_manager.core.cell.entries import CellEntry
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.peer_messages import ManagerMessage
from replica_manager.protocol.requests import Outcome, ReplySink


class ClientReply(NamedTuple):
    """The outcome of a request, to be sent to the client through `sink`."""

    sink: ReplySink
    client: ClientId
    number: int
    outcome: Outcome
    reply: bytes


class ClientOpening(NamedTuple):
    """The answer to a request for a client id. `client` is None if no id can be issued now."""

    sink: ReplySink
    token: int
    client: ClientId | None


class PartWanted(NamedTuple):
    """A request to read a part of a local domain's snapshot from this server's disk."""

    point: int
    domain: DomainId
    part_index: int
    receiver: int | None
    """The server that requested the part; None for this server."""


class FreshBoot(NamedTuple):
    """A fresh domain to boot from a clean image."""

    domain: DomainId
    image: str
    """Empty if no image is settled for this server yet; the configured image is then used."""


class ExportFailed(NamedTuple):
    """The export on this server has failed."""

    reason: str
    is_displaced: bool = False
    """Whether another snapshot transfer took precedence. A later attempt may then succeed."""


class NamedEvent(NamedTuple):
    """An entry for the event log."""

    kind: str
    data: dict[str, Any]


class ReplayedEvent(NamedEvent):
    """An event from a log entry that was reported before: by an earlier process of this server, or by a peer."""

    __slots__ = ()


@dataclass(slots=True)
class CoreOutput:
    """The work that has accumulated since the last `take_output`."""

    proposals: list[bytes] = field(default_factory=list)
    """Encoded entries to propose to agreement."""
    broadcasts: list[ManagerMessage] = field(default_factory=list)
    """Messages for every other live server."""
    sends: list[tuple[int, ManagerMessage]] = field(default_factory=list)
    """Messages for one server each."""
    frames: list[tuple[DomainId, ToWrapper]] = field(default_factory=list)
    """Frames for local domains."""
    power: list[tuple[DomainId, PowerAction]] = field(default_factory=list)
    """Actions for the hypervisor. The caller reports each completion with `on_power_done`."""
    openings: list[ClientOpening] = field(default_factory=list)
    replies: list[ClientReply] = field(default_factory=list)
    events: list[NamedEvent] = field(default_factory=list)
    points: list[StateCompared | StateRefused] = field(default_factory=list)
    """Checkpoints that have finished, and requests for a snapshot that were refused."""
    parts: list[tuple[DomainId, StatePart]] = field(default_factory=list)
    """Snapshot parts from local domains. They stay on this server's disk until their position is in `points_ended`."""
    parts_wanted: list[PartWanted] = field(default_factory=list)
    """Stored parts to read. Each is passed to `on_part`, or sent as a `Part` to the server that requested it."""
    export: list[ToWrapper | ExportFailed] = field(default_factory=list)
    """Frames for the export file, the same that a fresh domain would receive. The file answers by `on_export_frame`."""
    points_ended: list[int] = field(default_factory=list)
    """Snapshot positions whose stored parts can be deleted."""
    boots: list[FreshBoot] = field(default_factory=list)
    """Domains with new names. `ManagerCore.former_of` says whether one takes over an existing disk."""
    boots_from_disk: list[DomainId] = field(default_factory=list)
    """Domains to boot from their own disks after a cell restart."""
    joins_with: tuple[DomainId, ...] | None = None
    """Set when this server is ready to join the cell: its domains, the active one first."""
    resolved: list[RequestResolved] = field(default_factory=list)
    """Results of commands to skip or retry a request, including refusals."""
    has_new_member_state: bool = False
    """Whether the member state (`ManagerCore.member_state`) has changed."""
    must_rejoin: bool = False
    """Whether the cell has continued without this server, which must rejoin without its persistent state."""
    departures: list[int] = field(default_factory=list)
    """Live servers to evict because they lag too far behind."""
    is_leaving: bool = False
    """Whether this server must leave the cell because none of its domains can vote any more."""
    must_restart: bool = False
    """Whether this server must restart from its log, together with all others, because too few domains are left."""
    large_proposals: list[CellEntry] = field(default_factory=list)
    """Entries with a large value, not yet encoded. `take_output` turns them into `proposals`."""

    @property
    def has_more(self) -> bool:
        """Whether there is any work besides proposals, messages, frames and answers. Usually there is none."""
        is_moving = (
            self.has_new_member_state or self.must_rejoin or self.is_leaving or self.must_restart or self.departures
        )
        transfers = self.points or self.parts or self.parts_wanted or self.export or self.points_ended
        domains = self.power or self.boots or self.boots_from_disk or self.joins_with is not None
        return bool(self.events or self.resolved or is_moving or transfers or domains)

    has_new_standing = property(lambda self: self.has_new_member_state)  # the name in release 0.2.0
