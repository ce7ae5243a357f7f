"""The effects of applying an entry: what the rest of the replica manager has to react to."""

from typing import NamedTuple

from replica_manager.core.cell.entries import Settle, Void
from replica_manager.core.cell.entries.images import ReplyDisputed
from replica_manager.core.cell.state_points import StatePoint
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role


class ClientIssued(NamedTuple):
    """An `OpenClient` entry has issued a client id."""

    client: ClientId
    token: int


class RequestAccepted(NamedTuple):
    """A new request, which every active domain executes."""

    client: ClientId
    number: int
    timestamp_us: int
    seed: bytes
    payload: bytes


class RequestRepeated(NamedTuple):
    """A duplicate of the client's last request. It is not executed, and receives the reply of `first_sequence`."""

    client: ClientId
    number: int
    first_sequence: int


class RequestRefused(NamedTuple):
    """A request that is refused on all servers alike, and is not executed."""

    client: ClientId
    number: int
    outcome: Outcome


class RoleChanged(NamedTuple):
    """A domain has a new role from this position on."""

    domain: DomainId
    role: Role
    reason: str


class RaiseIgnored(NamedTuple):
    """A `VersionRaised` has had no effect, because a server is out of the cell."""

    seen: int


class VersionRaisedTo(NamedTuple):
    """The cell uses a higher protocol version from this position on."""

    version: int


class ServiceTimeReleased(NamedTuple):
    """The service's time was ahead of the clocks, and advances again from this position on."""

    set_back_us: int
    """How far it has stepped back; 0 in a cell with `clock_start_us`."""


class MembershipChanged(NamedTuple):
    """A server has left or joined. `f'` and `T` may have changed, so the votes on all open requests are recounted."""

    live_servers: tuple[int, ...]
    f_prime: int
    threshold: int
    left_server: int | None


class DomainSuspected(NamedTuple):
    """A domain is suspected from this position on."""

    domain: DomainId
    reason: str


class RoundOpened(NamedTuple):
    """More active domains are needed. Servers that have a passive domain offer it."""

    round_number: int
    activations: int
    """How many domains to activate."""
    sequence: int = 0
    """The stalled sequence number; 0 if the round was opened because fewer than `T` domains are active."""
    contributed: tuple[str, ...] = ()
    """The domains whose votes the server that reported the stall already has."""


class RequestKilled(NamedTuple):
    """A domain crashed while executing this request. Domains activated from now on wait for another one's vote
    on it.
    """

    sequence: int
    through: int
    """The last request that may have caused the crash instead, since a crashing domain loses its unsent answers."""
    server: int
    """The server of the crashed domain."""


class RequestHeld(NamedTuple):
    """More than `f'` domains crashed on this request. It is quarantined: no domain receives it until it is resolved."""

    sequence: int
    through: int
    server: int
    """`through` and `server` are as in `RequestKilled`."""


class ConsentWanted(NamedTuple):
    """Every server must answer whether this request may be skipped."""

    sequence: int
    token: int = 0
    """The token of the `Resolve`; 0 at protocol version 1."""
    is_automatic: bool = False
    """Whether a server, and not an operator, proposed the skip."""


class RequestResolved(NamedTuple):
    """The result of a command to skip or retry a request."""

    sequence: int
    action: str
    """`skip` or `retry`."""
    token: int
    objection: str
    """Why the command was refused; empty if it took effect."""
    set_aside: tuple[DomainId, ...] = ()
    """The domains that may have executed the skipped request. Their votes and snapshots no longer count."""


class ProgressMade(NamedTuple):
    """A server has reported progress. `stable_all` and `durable_all` may have grown, and its digest can be compared."""

    server: int
    stable_all: int
    durable_all: int
    digest_position: int
    digest: bytes


class RestartWanted(NamedTuple):
    """A cell restart has begun: every server boots its domains from their own disks."""

    token: int


class CellRestarted(NamedTuple):
    """A cell restart is complete: every domain is back or retired. Each one that is back continues from its cursor."""

    cursors: tuple[tuple[DomainId, int], ...]
    run_ids: tuple[tuple[DomainId, int], ...]
    """The process run that booted each of these domains."""
    settled_through: int
    """No vote is taken up to this sequence number, because domains that already have its effects cannot vote on it
    again. A later comparison of snapshots detects a domain that went wrong.
    """
    agreed_through: int
    """Before the restart, everything up to here was stable, or durable, on every server."""


class StateWanted(NamedTuple):
    """The donors must send a snapshot at this position."""

    point: StatePoint


class StateEnded(NamedTuple):
    """The snapshots at this position are no longer needed."""

    point: int


class StateRefused(NamedTuple):
    """A checkpoint or export was refused because a snapshot position is open, or a repair or recovery preempted it."""

    token: int
    open_point: int
    """The snapshot position that is open instead."""


class DomainFilled(NamedTuple):
    """A fresh domain has loaded the agreed state. It receives its role later, from `ServerJoined` or `Switch`."""

    domain: DomainId


class RepairRefused(NamedTuple):
    """A repair was refused: another snapshot position is open, or the domains are not valid fresh domains."""

    domains: tuple[str, ...]


class RecoveryBegan(NamedTuple):
    """A recovery has begun, and the servers boot their next generations."""

    number: int
    kind: str
    token: int
    image: str = ""
    """For a roll-out step: the image that the fresh domain boots."""


class RecoveryRefused(NamedTuple):
    """A recovery was refused, for example because another one, a roll-out or a cell restart is in progress."""

    token: int


class RecoveryEnded(NamedTuple):
    """A recovery is over: every server has finished or was left out."""

    number: int
    kind: str
    token: int
    renewed: tuple[int, ...]
    """The servers whose oldest domain was replaced."""
    given_up: tuple[tuple[int, str], ...]
    """The live servers that were left out, each with the reason."""
    image: str = ""
    """For a roll-out step: the image that the fresh domain booted."""
    place: str = ""
    """For a roll-out step: the role of the domain that was to be replaced."""


class ImageSettled(NamedTuple):
    """Fresh domains of a server boot this image from now on."""

    server: int
    image: str


class RollOutBegan(NamedTuple):
    """A roll-out has begun: these servers change to new images."""

    number: int
    token: int
    images: tuple[tuple[int, str], ...]


class RollOutRefused(NamedTuple):
    """A roll-out was refused."""

    token: int
    reason: str


class ImageProved(NamedTuple):
    """A new image has cast enough stable votes on a server, whose fresh domains boot it from now on."""

    number: int
    server: int
    domain: DomainId
    image: str
    votes: int


class RollOutHalted(NamedTuple):
    """A roll-out was halted, and returns to the previous images."""

    number: int
    reason: str


class RollOutEnded(NamedTuple):
    """A roll-out is over: every domain runs its intended image, except on servers that were left out."""

    number: int
    token: int
    outcome: str
    halted: str
    """Why it was rolled back; empty if it was not."""
    left_out: tuple[tuple[int, str], ...]


class StateFormatRaised(NamedTuple):
    """Snapshots use a higher state format from now on."""

    state_format: int
    former: int


class StateCompared(NamedTuple):
    """A checkpoint or scrub is closed. `digests` has the content digest of each domain's snapshot."""

    point: int
    token: int
    digests: tuple[tuple[str, bytes], ...]
    is_scrub: bool = False
    is_of_all: bool = True
    """Whether the active replicas were asked too."""
    missing: tuple[DomainId, ...] = ()
    """The donors without a digest."""

    @property
    def is_equal(self) -> bool:
        """Whether no two digests differ."""
        return len({digest for _, digest in self.digests}) <= 1


class RequestDecided(NamedTuple):
    """The log has settled or voided a request. Earlier requests without a decision have no update."""

    decision: Settle | Void


Effect = (
    RequestDecided
    | ReplyDisputed
    | ClientIssued
    | RequestAccepted
    | RequestRepeated
    | RequestRefused
    | RoleChanged
    | DomainSuspected
    | MembershipChanged
    | VersionRaisedTo
    | RaiseIgnored
    | ServiceTimeReleased
    | RoundOpened
    | RequestKilled
    | RequestHeld
    | ConsentWanted
    | RequestResolved
    | ProgressMade
    | RestartWanted
    | CellRestarted
    | StateWanted
    | StateEnded
    | StateRefused
    | RepairRefused
    | DomainFilled
    | RecoveryBegan
    | RecoveryRefused
    | RecoveryEnded
    | ImageSettled
    | RollOutBegan
    | RollOutRefused
    | ImageProved
    | RollOutHalted
    | RollOutEnded
    | StateFormatRaised
    | StateCompared
)
