"""What `ByzantineCore` returns: the work that it requests, and its status.

The caller performs the work in the order of the fields of `Output`. A status is plain values, and only one server's
claim.
"""

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import msgspec

from agreement.pbft.membership import Copied, Membership
from agreement.pbft.output import UseTpm
from agreement.storage import Write
from exec_wrapper.protocol.wire import ToWrapper
from replica_manager.byzantine.client_messages import Confirmed, ReadOffer, ToClient
from replica_manager.byzantine.messages import PeerMessage
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import DomainId


class Boot(NamedTuple):
    """A domain to boot. `on_domain_linked` or `on_domain_gone` must follow, unless it is destroyed meanwhile."""

    domain: DomainId
    image: str
    """Empty for the configured image."""
    is_fresh: bool
    """Whether it starts from a clean image. A disk that has its name already must then be set aside."""
    is_background: bool = False
    """Whether another domain serves meanwhile, so that a low CPU share suffices until `PowerAction.SERVE`."""


class Discard(NamedTuple):
    """The disk of a domain that has been destroyed and is no longer needed. It may be missing."""

    domain: DomainId
    is_kept: bool
    """Whether to set it aside instead of deleting it, because its state may differ from the one that replaced it."""


class NamedEvent(NamedTuple):
    """An entry for the event log."""

    kind: str
    data: dict[str, Any]


@dataclass(slots=True)
class Output:
    """Everything that a core has produced since its previous output."""

    writes: list[Write] = field(default_factory=list)
    """One atomic batch."""
    token: int | None = None
    """Pass this to `on_persisted` once `writes` is durable. Nothing else in this output waits for that."""
    sends: list[tuple[int, PeerMessage]] = field(default_factory=list)
    """A message for several servers is the same object in consecutive items."""
    membership: Membership | None = None
    """Set when an epoch has begun. Links are judged by it from now on."""
    offenders: list[int] = field(default_factory=list)
    """Servers that sent what no correct server sends. The caller closes their links for a while."""
    replies: list[tuple[str, ToClient]] = field(default_factory=list)
    """By client name. A message for a client without a link is dropped."""
    frames: list[tuple[DomainId, ToWrapper]] = field(default_factory=list)
    power: list[tuple[DomainId, PowerAction]] = field(default_factory=list)
    """The caller reports each completion with `on_power_done`. `DESTROY` keeps the disk, and may name a domain that
    does not run."""
    boots: list[Boot] = field(default_factory=list)
    discards: list[Discard] = field(default_factory=list)
    events: list[NamedEvent] = field(default_factory=list)
    offer: ReadOffer | None = None
    """For every client, including those that connect later. It is sent before `replies`."""
    confirmed: Confirmed | None = None
    """Likewise."""
    tpm: UseTpm | None = None
    """The caller reports the result with `on_tpm`."""


class DomainStatus(msgspec.Struct, frozen=True):
    """One local domain."""

    domain: str
    role: Literal["active", "passive", "starting"]
    power: str
    cursor: int
    """The first sequence number that it has not confirmed."""
    synced_cursor: int
    image: str
    """As its wrapper reports it."""


class RecoveryStatus(msgspec.Struct, frozen=True):
    """The replacement of the server's domain."""

    reason: str
    """Why one is under way; empty if none is."""
    parts_done: int
    parts_total: int
    completed: int
    abandoned: int
    """How many have ended in either way since this process started."""
    last_failure: str


class PeerStatus(msgspec.Struct, frozen=True):
    """What a peer has claimed in its last heartbeat, and how long ago that was."""

    epoch: int
    executed_slot: int
    silent_ms: int
    is_plain: bool = False
    """With `minbft` and `reminbft`: whether it cannot use its TPM."""


class SelectionStatus(msgspec.Struct, frozen=True):
    """The state of selective execution on one server."""

    is_unsupported: bool
    """Whether the domain has said that it cannot try operations."""
    absent: tuple[int, ...]
    """The peers that vouch for nothing at present."""


class EarlyStatus(msgspec.Struct, frozen=True):
    """The state of tentative execution on one server."""

    is_unsupported: bool
    """Whether the domain cannot try operations."""
    sent_count: int
    """The results in its early replies since this process started."""


class CoreStatus(msgspec.Struct, frozen=True):
    """The position of a server in agreement and execution."""

    member: Literal["voter", "follower", "joining", "leaving", "removed"]
    """A follower has weight 0, or may not sign with its key. A server that has left may be stopped once `removed`."""
    epoch: int
    view: int
    leader: int
    stable_slot: int
    delivered_slot: int
    executed_slot: int
    delivered_sequence: int
    executed_sequence: int
    has_state: bool
    passive: tuple[int, ...]
    """The passive set of the last delivered slot."""
    domains: tuple[DomainStatus, ...]
    recovery: RecoveryStatus
    stuck_sequence: int | None
    """The operation that keeps stopping the domain."""
    contradictions: int
    """How often other servers have contradicted its results since this process started."""
    has_view_begun: bool
    """False during a view change."""
    has_pending: bool
    """Whether a request waits for delivery."""
    checkpoint: tuple[int, bytes]
    """The slot and digest of the last stable checkpoint of this epoch; slot 0 if there is none."""
    time_us: int
    """The agreed time of the last delivered operation."""
    operator_number: int
    """The highest number of a delivered request of the operator."""
    peers: dict[int, PeerStatus]
    wrong_clocks: dict[int, str]
    """The servers whose clocks are wrong, each with a sentence that says so."""
    reads_answered: int = 0
    reads_declined: int = 0
    """The unordered reads for which it has sent a result since this process started, and the others."""
    reads_detached: int = 0
    """The reads that its domain is executing beside ordered operations."""
    operations: int = 0
    executions: int = 0
    """See `Journal.operation_count`."""
    selection: SelectionStatus | None = None
    copied: Copied | None = None
    """What it has confirmed as the server of a standby; after the promotion, the cut."""
    early: EarlyStatus | None = None
    plain_reason: str = ""
    """With `minbft` and `reminbft`: why it casts only plain votes; empty if it attests them."""


class Explanation(msgspec.Struct, frozen=True):
    """One operation that the log still holds."""

    sequence: int
    slot: int
    client: str
    time_us: int
    passive: tuple[int, ...]
    payload: bytes | None
    """None if this server was passive."""
    outcome: str
    """The name of its `Outcome` in lower case; empty if this server has no result yet."""
    reply_digest: bytes
    may_be_answered: bool = False
    """Whether an earlier process of this server may have had a result."""
