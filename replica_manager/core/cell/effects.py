"""What applying an entry means for the rest of the replica manager."""

from typing import NamedTuple

from replica_manager.core.cell.entries import Settle, Void
from replica_manager.core.cell.state_points import StatePoint
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role


class ClientIssued(NamedTuple):
    """`OpenClient` took effect."""

    client: ClientId
    token: int


class RequestAccepted(NamedTuple):
    """A new request: every active domain executes it."""

    client: ClientId
    number: int
    timestamp_us: int
    seed: bytes
    payload: bytes


class RequestRepeated(NamedTuple):
    """The client's last request again: answer it with the reply of `first_sequence`, do not execute."""

    client: ClientId
    number: int
    first_sequence: int


class RequestRefused(NamedTuple):
    """Not executed, by agreement of all servers."""

    client: ClientId
    number: int
    outcome: Outcome


class RoleChanged(NamedTuple):
    """A domain has a new role from this position on."""

    domain: DomainId
    role: Role
    reason: str


class VersionRaisedTo(NamedTuple):
    """From this position on the cell speaks a newer version."""

    version: int


class MembershipChanged(NamedTuple):
    """`f'` and `T` are new; votes of every open number are counted again."""

    live_servers: tuple[int, ...]
    f_prime: int
    threshold: int
    left_server: int | None


class DomainSuspected(NamedTuple):
    """A domain is suspected from this position on."""

    domain: DomainId
    reason: str


class RoundOpened(NamedTuple):
    """More active domains are needed: servers with a passive domain offer it."""

    round_number: int
    activations: int
    """Domains to be activated."""
    sequence: int = 0
    """The number that stalls; 0: any, since fewer than `T` domains are active."""
    contributed: tuple[str, ...] = ()
    """Domains whose vote on it is known where it stalls."""


class RequestKilled(NamedTuple):
    """A domain stopped while it executed this number: one that is activated from now on waits for somebody's vote."""

    sequence: int
    through: int
    """What it had been handed beyond it, at most: answers that had not left the domain are lost with it."""
    server: int
    """The domain's."""


class RequestHeld(NamedTuple):
    """More than `f'` domains stopped at this number: no domain is fed it until an operator decides."""

    sequence: int
    through: int
    server: int
    """Both as of `RequestKilled`."""


class ConsentWanted(NamedTuple):
    """Every server says whether it can do without this number."""

    sequence: int
    token: int = 0
    """Of the order; 0 at version 1."""
    is_automatic: bool = False
    """Whether no operator has ordered it."""


class RequestResolved(NamedTuple):
    """An operator decided about a number that was open."""

    sequence: int
    action: str
    """`skip` or `retry`."""
    token: int
    objection: str
    """Why it had no effect; empty: it had."""
    set_aside: tuple[DomainId, ...] = ()
    """Domains that executed what is skipped: from here on nothing counts that they say."""


class ProgressMade(NamedTuple):
    """`stable_all` and `durable_all` may have grown; a peer's digest can be compared."""

    server: int
    stable_all: int
    durable_all: int
    digest_position: int
    digest: bytes


class RestartWanted(NamedTuple):
    """Every server boots its domains from their own disks."""

    token: int


class CellRestarted(NamedTuple):
    """Every domain is back or given up: those that are back are active, each from its cursor."""

    cursors: tuple[tuple[DomainId, int], ...]
    lives: tuple[tuple[DomainId, int], ...]
    """Which process booted each of them."""
    settled_through: int
    """Fewer than `T` domains can execute a number up to this one, since the others hold its effects already: no vote
    decides about it; the comparison of states does."""
    agreed_through: int
    """Up to here everything was stable, or durable, on every server before."""


class StateWanted(NamedTuple):
    """Some domains give their state as of this position."""

    point: StatePoint


class StateEnded(NamedTuple):
    """Nobody needs the state at this point any more."""

    point: int


class StateRefused(NamedTuple):
    """A checkpoint or an export was asked for while another point is open, or gave way to a repair or recovery."""

    token: int
    open_point: int
    """Position of the point that is open instead."""


class DomainFilled(NamedTuple):
    """A fresh domain of a server that is about to join holds the agreed state; it has its role with `ServerJoined`."""

    domain: DomainId


class RepairRefused(NamedTuple):
    """A repair was asked for while another point is open, or with domains that cannot be the fresh ones."""

    domains: tuple[str, ...]


class RecoveryBegan(NamedTuple):
    """Servers boot their next generations."""

    number: int
    kind: str
    token: int
    image: str = ""
    """Of a step of a roll-out: what the fresh domain boots."""


class RecoveryRefused(NamedTuple):
    """A recovery was asked for while one is under way, or the cell restarts."""

    token: int


class RecoveryEnded(NamedTuple):
    """Every server is through, or was given up."""

    number: int
    kind: str
    token: int
    renewed: tuple[int, ...]
    """Servers whose oldest domain was replaced."""
    given_up: tuple[tuple[int, str], ...]
    """The others that are still there, and why."""
    image: str = ""
    """Of a step of a roll-out: what the fresh domain booted."""
    place: str = ""
    """Of a step of a roll-out: the role of the domain that was to be replaced."""


class ImageSettled(NamedTuple):
    """Fresh domains of a server boot this image from now on."""

    server: int
    image: str


class RollOutBegan(NamedTuple):
    """Servers change to other images."""

    number: int
    token: int
    images: tuple[tuple[int, str], ...]


class RollOutRefused(NamedTuple):
    """A roll-out was ordered in vain."""

    token: int
    reason: str


class ImageProved(NamedTuple):
    """A new image has given its votes on a server, whose fresh domains boot it from now on."""

    number: int
    server: int
    domain: DomainId
    image: str
    votes: int


class RollOutHalted(NamedTuple):
    """The former images come back."""

    number: int
    reason: str


class RollOutEnded(NamedTuple):
    """Every domain is on the image that it should be on, or its server was left out."""

    number: int
    token: int
    outcome: str
    halted: str
    """Why it went back; empty: it did not."""
    left_out: tuple[tuple[int, str], ...]


class StateFormatRaised(NamedTuple):
    """States are given in a newer format from now on."""

    state_format: int
    former: int


class StateCompared(NamedTuple):
    """The open point is closed: what every domain's state was."""

    point: int
    token: int
    digests: tuple[tuple[str, bytes], ...]


class RequestDecided(NamedTuple):
    """The order has settled or voided a request; earlier requests without a decision have no update."""

    decision: Settle | Void


Effect = (
    RequestDecided
    | ClientIssued
    | RequestAccepted
    | RequestRepeated
    | RequestRefused
    | RoleChanged
    | DomainSuspected
    | MembershipChanged
    | VersionRaisedTo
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
