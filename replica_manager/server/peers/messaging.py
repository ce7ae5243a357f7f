"""Routes incoming peer messages to agreement, the core or the health monitor, and sends the core's messages."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, cast

from agreement.errors import MalformedMessage
from agreement.identifiers import MemberId
from agreement.interface import Message
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.health import ClockReading
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.peer_messages import (
    FetchPart,
    FetchResult,
    FetchUpdates,
    Links,
    ManagerMessage,
    Overloaded,
    Part,
    PeerMessage,
    Position,
    Reads,
    ReadVotes,
    Relay,
    Result,
    ResultPart,
    ResultReceived,
    Returned,
    StableNotice,
    StateDigests,
    StatusMessage,
    Updates,
    UpdatesDropped,
    Votes,
)
from replica_manager.server.health_monitor import HealthMonitor
from replica_manager.server.peers.channel import PeerChannel
from replica_manager.server.peers.errors import RefusalReason
from replica_manager.server.peers.interface import PeerEvent, named
from replica_manager.system.clock import monotonic_ms

MANAGER_MESSAGES = (
    Votes, StableNotice, FetchResult, Result, StateDigests, Position, FetchPart, Part, StatusMessage, Relay, Returned,
    ResultPart, ResultReceived, Overloaded, Reads, ReadVotes, FetchUpdates, Updates, UpdatesDropped,
)  # fmt: skip
_FOR_CORE: Final = frozenset(MANAGER_MESSAGES)
_ABOUT_READS: Final = (Reads, ReadVotes)
_member: Final = lru_cache(MemberId.server)


class PeerMessaging:
    """The part of a server that exchanges messages with the other members."""

    def __init__(
        self,
        core: ManagerCore,
        channel: PeerChannel[PeerMessage],
        monitor: HealthMonitor,
        *,
        on_clock_reading: Callable[[MemberId, ClockReading], None],
        on_maintenance: Callable[[MemberId, Maintenance], None],
        receive: Callable[[MemberId, Message], None],
        record: Callable[..., None],
        touch: Callable[[], None],
    ) -> None:
        """`receive` passes a message to agreement; `record` logs an event; `touch` schedules a flush of the core."""
        self._core, self._channel, self._monitor = core, channel, monitor
        self._receive, self._record, self._touch = receive, record, touch
        self._on_clock_reading, self._on_maintenance = on_clock_reading, on_maintenance
        self._sent_positions: dict[int, Position] = {}
        self.vote_count = 0

    def on_tick(self) -> None:
        """Send this server's position to every peer that does not have the current one."""
        for server in self._core.followers():
            self._maybe_queue_position(server)
        self._channel.flush()

    def on_messages(self, member: MemberId, messages: Sequence[PeerMessage]) -> None:
        """Route the messages of one member, in the order in which it sent them."""
        now_ms = monotonic_ms()
        try:
            for message in messages:
                # Not `isinstance`, which calls a struct's metaclass for each type that does not match.
                kind = type(message)
                if kind in _FOR_CORE:
                    if not member.is_server:
                        raise MalformedMessage(f"{kind.__name__} from a witness, but only servers may send it")
                    self._core.on_peer_message(member.number, cast(ManagerMessage, message), now_ms)
                    self._touch()
                elif type(message) is Links:
                    self._monitor.on_links(member, message)
                elif type(message) is ClockReading:
                    self._on_clock_reading(member, message)
                elif type(message) is Maintenance:
                    self._on_maintenance(member, message)
                else:
                    self._receive(member, cast(Message, message))
        except MalformedMessage as error:
            # The remaining messages are dropped with the connection. The sender repeats them on a new one.
            self._channel.transport.disconnect(member, RefusalReason.MESSAGE, str(error))

    def on_up(self, member: MemberId) -> None:
        """Handle a new or restored link to a member."""
        spoken = self._channel.transport.version_with(member)
        assert spoken is not None, "a link that is up has exchanged greetings"
        self._record("peer_up", member=str(member), version=spoken.version, release=spoken.release)
        self._core.on_member_version(member, spoken.version)
        self._monitor.on_up(member)
        if member.is_server:
            self._sent_positions.pop(member.number, None)
            self._core.on_peer_up(member.number)
            self._touch()

    def on_down(self, member: MemberId) -> None:
        """Handle a broken link."""
        self._record("peer_down", member=str(member))
        self._core.on_member_version(member, None)
        self._monitor.on_down(member)
        if member.is_server:
            self._core.on_peer_down(member.number)
            self._touch()

    def on_event(self, event: PeerEvent) -> None:
        """Log an event of the transport."""
        kind, data = named(event)
        self._record(kind, **data)

    def send(self, output: CoreOutput) -> None:
        """Queue the core's messages. The caller must flush the channel.

        A changed position is sent first, unless they only concern unordered reads.
        """
        if output.broadcasts or not all(type(message) in _ABOUT_READS for _, message in output.sends):
            for message in output.broadcasts:
                if isinstance(message, Votes):
                    self.vote_count += len(message.sequences)
            for server in self._core.followers():
                self._maybe_queue_position(server)
                for message in output.broadcasts:
                    self._channel.queue(_member(server), message)
        for server, message in output.sends:
            self._channel.queue(_member(server), message)

    def post(self, server: int, message: ManagerMessage) -> None:
        """Send one message to a server, after this iteration of the event loop."""
        self._channel.post(_member(server), message)

    def _maybe_queue_position(self, server: int) -> None:
        position = self._core.position
        if self._sent_positions.get(server) != position:
            self._sent_positions[server] = position
            self._channel.queue(_member(server), position)
