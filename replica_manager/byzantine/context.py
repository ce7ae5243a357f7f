"""What all parts of the core share."""

from collections.abc import Callable, Iterable
from typing import Any

from agreement.pbft.membership import client_name_of
from agreement.pbft.messages import Command, Request
from agreement.pbft.replica import Replica
from agreement.storage import Write
from replica_manager.byzantine.journal import Journal, Position
from replica_manager.byzantine.messages import PeerMessage
from replica_manager.byzantine.output import NamedEvent, Output
from replica_manager.byzantine.settings import Application, Settings

DELAYED_BYTES_MAX = 1024 * 1024
Scan = Callable[[bytes, bytes], Iterable[tuple[bytes, bytes]]]
"""`StableStorage.scan`."""


class Context:
    """The replica, the journal, the settings and the output."""

    def __init__(self, replica: Replica, settings: Settings, journal: Journal, now_ms: int) -> None:
        self.replica, self.agreement, self.own = replica, replica.context, replica.context.own
        self.settings, self.application = settings, Application.of(replica.context.epochs.first)
        self.heartbeat_ms, self.election_ms = settings.agreement.heartbeat_ms, settings.agreement.election_ms
        self.journal = journal
        self.restart_slot = self.agreement.delivered_slot
        """The slots up to this one were delivered by an earlier process, and come from the log."""
        self.now_ms = now_ms
        self.output = Output()
        self.to_self: list[PeerMessage] = []
        self._delayed: list[tuple[int, PeerMessage]] = []
        self._delayed_bytes = self._delayed_ms = 0

    @property
    def clock_offset_us(self) -> int:
        """The service's time minus the agreed time. It is constant from the first operation on."""
        wanted_us, ledger = self.application.clock_start_us, self.agreement.history.ledger
        if not wanted_us or not ledger.start_us:
            return 0
        return max(wanted_us, ledger.copied.time_us + 1 if ledger.copied else 0) - ledger.start_us

    def service_time_us(self, position: Position) -> int:
        """Return the service's time at a position of the journal; 0 before the first operation."""
        ledger, (_, sequence, time_us) = self.agreement.history.ledger, position
        if ledger.copied is not None and (sequence < ledger.copied_sequence or time_us == ledger.copied.time_us):
            return time_us
        return time_us and time_us + self.clock_offset_us

    def backlog(self, slot: int, slots_min: int = 1) -> float:
        """Return the size of the log after a slot, as a multiple of the history that a server keeps anyway."""
        limits, history = self.settings.agreement, self.agreement.history
        slots = history.ledger.slot - slot
        return max(history.bytes_after(slot) / limits.history_bytes, slots / max(limits.history_slots, slots_min))

    def report(self, kind: str, **data: Any) -> None:
        """Add an entry to the event log."""
        self.output.events.append(NamedEvent(kind, data))

    def blame(self, server: int, reason: str) -> None:
        """Report a message that no correct server sends."""
        self.output.offenders.append(server)
        self.report("server_misbehaved", server=server, reason=reason)

    def send(self, servers: Iterable[int], message: PeerMessage) -> None:
        """Send a message. This server may be among the receivers."""
        for server in servers:
            if server == self.own:
                self.to_self.append(message)
            else:
                self.output.sends.append((server, message))

    def send_later(self, servers: Iterable[int], message: PeerMessage, size: int, *, is_last: bool) -> None:
        """Send a message for which no client waits, together with others. `is_last` ends the wait."""
        if not self._delayed:
            # A passive server that waits for `stall_ms` fetches the batch instead.
            self._delayed_ms = self.now_ms + min(self.settings.update_delay_ms, self.settings.agreement.stall_ms // 4)
        self._delayed += [(server, message) for server in servers if server != self.own]
        self._delayed_bytes += size
        self.send_delayed(is_forced=is_last or self._delayed_bytes >= DELAYED_BYTES_MAX)

    def send_delayed(self, *, is_forced: bool = False) -> None:
        """Send the messages of `send_later`, if they are due."""
        if is_forced or self.now_ms >= self._delayed_ms:
            self.output.sends += self._delayed
            self._delayed, self._delayed_bytes = [], 0

    def write(self, write: Write, then: Callable[[], None] | None = None) -> None:
        """Store a record, in order with the agreement log. `then` is called once it is durable."""
        self.agreement.outbox.write(write)
        if then is not None:
            self.agreement.outbox.when_durable(then)

    def submit_command(self, session: int, command: Command, attachments: tuple[bytes, ...] = ()) -> Request | None:
        """Sign and submit a command of this server. Return None if it has no key that it may use."""
        agreement, name = self.agreement, client_name_of(self.own)
        key = agreement.membership.server_keys.get(self.own)
        if key is None or not agreement.signatures.signer.can_sign(key):
            return None
        used = [one.number for one in self.replica.pending if (one.client, one.session) == (name, session)]
        ledger = agreement.history.ledger
        if ledger.membership.server_keys.get(self.own) == key:  # The thief of a former key may have used every number.
            used.append(ledger.sessions.get((name, session), (0, b""))[0])
        number = max(agreement.wall_us(), max(used, default=0) + 1)
        request = Request(name, session, number, self.own, attachments, command)
        request = agreement.signatures.signed_request(agreement.membership, request)
        self.replica.submit(request, self.now_ms)
        return request
