"""The interface of the transport between members. Contract suite: `tests/contracts/`.

Delivery is not reliable. A frame is lost if the link is down, or breaks while the frame is queued. Senders retransmit:
agreement on its timers, and voting when a link comes up or `ResyncNeeded` is reported.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from agreement.identifiers import MemberId
from replica_manager.server.peers.errors import RefusalReason


@dataclass(frozen=True, slots=True)
class PeerRefused:
    """This member closed a connection; `reason` says why."""

    address: str
    """`address:port` of the peer, as reported by the kernel."""
    member: MemberId | None
    """The authenticated member; None if its certificate had not been verified."""
    reason: RefusalReason
    detail: str


@dataclass(frozen=True, slots=True)
class PeerUnreachable:
    """A member cannot be dialed. Reported again only after the link has been up."""

    member: MemberId
    detail: str


@dataclass(frozen=True, slots=True)
class PeerMoved:
    """A member has announced another address than the one that this member knew."""

    member: MemberId
    address: str


@dataclass(frozen=True, slots=True)
class ProcessorsDiffer:
    """The domains of another server see other features of the processor than those of this one."""

    member: MemberId
    features: str


@dataclass(frozen=True, slots=True)
class QueueOverflowed:
    """A member reads too slowly, so the oldest frames queued for it are being dropped."""

    member: MemberId
    queue_bytes_max: int


@dataclass(frozen=True, slots=True)
class ResyncNeeded:
    """A member whose frames were dropped is reading again. The lost messages must be sent again."""

    member: MemberId
    dropped_frame_count: int


PeerEvent = PeerRefused | PeerUnreachable | PeerMoved | ProcessorsDiffer | QueueOverflowed | ResyncNeeded


class PeerVersion(NamedTuple):
    """The protocol version of a link, and the peer's release."""

    version: int
    """The newest version that both ends support; see `protocol.version`."""
    release: str
    """Empty if the peer is too old to report it."""


@dataclass(frozen=True, slots=True)
class PeerHandler:
    """The callbacks of a transport. They run in the event loop and must not block or raise."""

    on_frames: Callable[[MemberId, list[bytes]], None]
    """Receives the frames of one member, in the order in which it sent them. Always preceded by `on_up`."""
    on_up: Callable[[MemberId], None]
    """The link is up: frames to this member are sent from now on."""
    on_down: Callable[[MemberId], None]
    """The link broke. Called at most once after each `on_up`, and before the next one."""
    on_event: Callable[[PeerEvent], None]


@dataclass(slots=True)
class PeerCounters:
    """Traffic on the private network, as totals over all members."""

    sent_frame_count: int = 0
    sent_byte_count: int = 0
    """Bytes written to the sockets, including TLS overhead."""
    received_frame_count: int = 0
    received_byte_count: int = 0
    dropped_frame_count: int = 0
    """Frames to members that were down or too slow."""
    write_count: int = 0
    """Writes to sockets. Each carries the frames that were queued for one member before a `flush`."""
    link_count: int = 0
    """Links that came up."""


# No slots: in Python 3.11, a frozen generic class with slots cannot be called as `ChannelHandler[X](…)`.
@dataclass(frozen=True)
class ChannelHandler[MessageT]:
    """The callbacks of a channel. They run in the event loop and must not block or raise."""

    on_messages: Callable[[MemberId, list[MessageT]], None]
    """Receives the messages of one member, in the order in which it sent them."""
    on_up: Callable[[MemberId], None]
    """As in `PeerHandler`."""
    on_down: Callable[[MemberId], None]
    """As in `PeerHandler`."""
    on_event: Callable[[PeerEvent], None]
    """As in `PeerHandler`."""


class PeerTransport(Protocol):
    """Carries frames between the members of one cell."""

    counters: PeerCounters

    async def open(self) -> None:
        """Start listening and dialing.

        Raises:
            TransportError: this member's address cannot be bound.
        """

    async def close(self) -> None:
        """Close all links, without calling `on_down`. Idempotent."""

    def send(self, member: MemberId, frame: bytes) -> None:
        """Queue one frame of 1 to `frame_bytes_max` bytes, until `flush`."""

    def flush(self) -> None:
        """Write all queued frames to the sockets, with one write per member."""

    def disconnect(self, member: MemberId, reason: RefusalReason, detail: str) -> None:
        """Close the link to a member that sent an invalid frame, and report `PeerRefused`. It may reconnect."""

    def disconnect_keys(self, revoked: Collection[str]) -> None:
        """Close the connections whose peers use a key with one of these ids, and report `PeerRefused`."""

    def is_up(self, member: MemberId) -> bool:
        """Return whether the link to this member is up."""

    def version_with(self, member: MemberId) -> PeerVersion | None:
        """Return the version of the link to a member; None if the link is down."""


def named(event: Any) -> tuple[str, Mapping[str, Any]]:
    """Return the kind and the data under which an event of the transport or of agreement is logged.

    For example, `PeerRefused` becomes `peer_refused`.
    """
    words = "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in type(event).__name__)
    return words.lstrip("_"), {name: str(getattr(event, name)) for name in type(event).__dataclass_fields__}
