"""The work that `ByzantineCore` requests. The caller performs it in the order of the fields of `Output`."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from agreement.pbft.membership import Membership
from agreement.storage import Write
from exec_wrapper.protocol.wire import ToWrapper
from replica_manager.byzantine.client_messages import ToClient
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
