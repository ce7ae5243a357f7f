"""The work that the core requests from its caller, which performs it in the order of the fields of `CoreOutput`."""

from dataclasses import dataclass
from typing import Any, NamedTuple

from exec_wrapper.protocol.wire import StatePart, ToWrapper
from replica_manager.core.cell.effects import RequestResolved, StateCompared, StateRefused
from replica_manager.core.cell.entries import CellEntry
from replica_manager.core.clean_disk_records import Job
from replica_manager.core.execution.power import PowerAction
from replica_manager.core.execution.update_buffer import Batch
from replica_manager.core.named_events import NamedEvent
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


@dataclass(slots=True, init=False)
class CoreOutput:
    """The work that has accumulated since the last `take_output`."""

    proposals: list[bytes]
    """Encoded entries to propose to agreement."""
    broadcasts: list[ManagerMessage]
    """Messages for every other live server."""
    sends: list[tuple[int, ManagerMessage]]
    """Messages for one server each."""
    frames: list[tuple[DomainId, ToWrapper]]
    """Frames for local domains."""
    power: list[tuple[DomainId, PowerAction]]
    """Actions for the hypervisor. The caller reports each completion with `on_power_done`."""
    openings: list[ClientOpening]
    replies: list[ClientReply]
    events: list[NamedEvent]
    points: list[StateCompared | StateRefused]
    """Checkpoints that have finished, and requests for a snapshot that were refused."""
    parts: list[tuple[DomainId, StatePart]]
    """Snapshot parts from local domains. They stay on this server's disk until their position is in `points_ended`."""
    parts_wanted: list[PartWanted]
    """Stored parts to read. Each is passed to `on_part`, or sent as a `Part` to the server that requested it."""
    export: list[ToWrapper | ExportFailed]
    """Frames for the export file, the same that a fresh domain would receive. The file answers by `on_export_frame`."""
    rebuild: list[ToWrapper | ExportFailed]
    """The same for the snapshot from which clean disks are built. The shell answers by `on_rebuild_frame`."""
    clean_disks: list[Job]
    fetched: list[tuple[int, Batch]]
    """Stable updates that this server has missed, each batch with its first position. Its clean disks need them."""
    points_ended: list[int]
    """Snapshot positions whose stored parts can be deleted."""
    boots: list[FreshBoot]
    """Domains with new names. `ManagerCore.former_of` says whether one takes over an existing disk."""
    boots_from_disk: list[DomainId]
    """Domains to boot from their own disks after a cell restart."""
    joins_with: tuple[DomainId, ...] | None
    """Set when this server is ready to join the cell: its domains, the active one first."""
    resolved: list[RequestResolved]
    """Results of commands to skip or retry a request, including refusals."""
    has_new_member_state: bool
    """Whether the member state (`ManagerCore.member_state`) has changed."""
    must_rejoin: bool
    """Whether the cell has continued without this server, which must rejoin without its persistent state."""
    departures: list[int]
    """Live servers to evict because they lag too far behind."""
    is_leaving: bool
    """Whether this server must leave the cell because none of its domains can vote any more."""
    must_restart: bool
    """Whether this server must restart from its log, together with all others, because too few domains are left."""
    large_proposals: list[CellEntry]
    """Entries with a large value, not yet encoded. `take_output` turns them into `proposals`."""

    def __init__(self, **work: Any) -> None:
        """Start with the given fields, and no other work. A generated constructor would not be compiled."""
        self.proposals = []
        self.broadcasts = []
        self.sends = []
        self.frames = []
        self.power = []
        self.openings = []
        self.replies = []
        self.events = []
        self.points = []
        self.parts = []
        self.parts_wanted = []
        self.export = []
        self.rebuild = []
        self.clean_disks = []
        self.fetched = []
        self.points_ended = []
        self.boots = []
        self.boots_from_disk = []
        self.joins_with = None
        self.resolved = []
        self.has_new_member_state = False
        self.must_rejoin = False
        self.departures = []
        self.is_leaving = False
        self.must_restart = False
        self.large_proposals = []
        for name, value in work.items():
            setattr(self, name, value)

    @property
    def has_more(self) -> bool:
        """Whether there is any work besides proposals, messages, frames and answers. Usually there is none."""
        is_moving = (
            self.has_new_member_state or self.must_rejoin or self.is_leaving or self.must_restart or self.departures
        )
        transfers = self.points or self.parts or self.parts_wanted or self.export or self.points_ended
        domains = self.power or self.boots or self.boots_from_disk or self.joins_with is not None
        disks = self.rebuild or self.clean_disks or self.fetched
        return bool(self.events or self.resolved or is_moving or transfers or domains or disks)
