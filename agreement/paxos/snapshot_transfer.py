"""Snapshot transfer to a server that lags behind the retained log. The receiver pulls the snapshot in parts.

Part 0 is the log state at a slot boundary, and the other parts are the application state. The application state may be
ahead of that boundary, within the next batch. The receiver skips the entries that the application state covers, so it
delivers no entry twice.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from agreement.errors import MalformedMessage
from agreement.identifiers import MemberId
from agreement.output import LimitReached, SnapshotInstalled, SnapshotWanted
from agreement.paxos.context import Context
from agreement.paxos.log import LogState
from agreement.paxos.messages import SnapshotPart, SnapshotPull
from agreement.paxos.records import BaseRecord, put_gap

PARTS_IN_FLIGHT = 4
"""How many parts may be requested and outstanding: enough to keep a link busy, with little memory."""
PULLS_MAX = 8
"""How often the receiver repeats an unanswered request before it aborts and asks another server."""
OUTGOING_MS = 60_000
"""The sender drops a snapshot that has not been pulled for this long."""

_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(BaseRecord)


@dataclass(slots=True)
class _Outgoing:
    """A snapshot that is being sent to one member."""

    snapshot: int
    sequence: int
    position: tuple[int, int]
    """The position from which the receiver needs the log after the snapshot."""
    header: bytes
    application: bytes
    touched_ms: int


@dataclass(slots=True)
class _Incoming:
    """A snapshot that is being received."""

    sender: MemberId
    snapshot: int
    sequence: int
    state: LogState
    parts: int
    data: dict[int, bytes] = field(default_factory=dict)
    asked: int = 0
    """Parts `1 … asked` have been requested."""
    moved_ms: int = 0
    pulls: int = 0

    @property
    def is_complete(self) -> bool:
        return len(self.data) == self.parts - 1


class SnapshotSender:
    """Obtains snapshots from the application and sends them to lagging servers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._outgoing: dict[MemberId, _Outgoing] = {}
        self._wanted_ms: dict[MemberId, int] = {}

    def want(self, member: MemberId) -> None:
        """Offer `member` a snapshot: the one already prepared for it if still usable, or else request a new one."""
        context = self._context
        outgoing = self._outgoing.get(member)
        if outgoing is not None and outgoing.position >= context.log.start:
            self._send_part(member, outgoing, 0)
            return
        self._outgoing.pop(member, None)
        asked_ms = self._wanted_ms.get(member)
        if asked_ms is None or context.now_ms - asked_ms >= context.settings.crash_timeout_ms:
            self._wanted_ms[member] = context.now_ms
            context.outbox.report(SnapshotWanted(member, context.log.sequence_min))

    def on_timer(self) -> None:
        """Drop the snapshots that have not been pulled for `OUTGOING_MS`."""
        limit_ms = self._context.now_ms - OUTGOING_MS
        for member in [member for member, outgoing in self._outgoing.items() if outgoing.touched_ms < limit_ms]:
            del self._outgoing[member]

    def forget(self, member: MemberId) -> None:
        """Drop the snapshot for `member`, which no longer needs it."""
        self._outgoing.pop(member, None)

    def provide(self, member: MemberId, sequence: int, application: bytes) -> None:
        """Start sending `member` the application state that covers all entries up to `sequence`."""
        context = self._context
        state = context.log.state_at(sequence)
        if state is None:
            context.outbox.report(SnapshotWanted(member, context.log.sequence_min))
            return
        if len(application) > context.settings.snapshot_bytes_max:
            detail = f"{len(application)} bytes for {member}"
            context.outbox.report(LimitReached("snapshot_bytes_max", detail))
            return
        # The id is random so that a receiver cannot mistake it for one from an earlier process run.
        snapshot = context.rng.getrandbits(56)
        header = _encode(state.record())
        outgoing = _Outgoing(snapshot, sequence, state.position, header, application, context.now_ms)
        self._outgoing[member] = outgoing
        self._wanted_ms.pop(member, None)
        self._send_part(member, outgoing, 0)

    def on_pull(self, sender: MemberId, pull: SnapshotPull) -> None:
        """Send the requested part."""
        outgoing = self._outgoing.get(sender)
        if outgoing is not None and outgoing.snapshot == pull.snapshot:
            self._send_part(sender, outgoing, pull.part)

    def _send_part(self, member: MemberId, outgoing: _Outgoing, part: int) -> None:
        context = self._context
        size = context.settings.part_bytes_max
        parts = 1 + -(-len(outgoing.application) // size)
        if not 0 <= part < parts:
            return
        outgoing.touched_ms = context.now_ms
        data = outgoing.header if part == 0 else outgoing.application[(part - 1) * size : part * size]
        message = SnapshotPart(
            context.number,
            context.identity.incarnation,
            outgoing.snapshot,
            outgoing.sequence,
            part,
            parts,
            data,
        )
        context.outbox.send(member, message)


class SnapshotReceiver:
    """Receives a snapshot from another server and installs it."""

    def __init__(
        self,
        context: Context,
        is_needed: Callable[[], bool],
        on_installed: Callable[[bool], None],
        postpone: Callable[[], None],
    ) -> None:
        """Create the receiver.

        Args:
            context: the shared state of this server.
            is_needed: returns whether to accept a snapshot, because the missing log is not available.
            on_installed: called with `is_new_configuration` after a snapshot was installed.
            postpone: called during a transfer, to delay further requests for the log.
        """
        self._context = context
        self._is_needed = is_needed
        self._on_installed = on_installed
        self._postpone = postpone
        self._incoming: _Incoming | None = None

    def on_part(self, sender: MemberId, part: SnapshotPart) -> None:
        """Store a part, then request more parts or install the complete snapshot.

        Raises:
            MalformedMessage: part 0 cannot be decoded.
        """
        is_first = part.part == 0 and self._incoming is None
        if is_first:
            self._begin(sender, part)
        incoming = self._incoming
        if incoming is None or (incoming.sender, incoming.snapshot) != (sender, part.snapshot):
            return
        if 0 < part.part < incoming.parts and part.part not in incoming.data:
            incoming.data[part.part] = part.data
        elif not is_first:
            return  # If a repeated part restarted the timeout, a lost part might never be requested again.
        incoming.moved_ms = self._context.now_ms
        incoming.pulls = 0
        self._postpone()
        if incoming.is_complete:
            self._install(incoming)
        else:
            self._pull_more(incoming)

    def _begin(self, sender: MemberId, part: SnapshotPart) -> None:
        context = self._context
        if part.sequence < context.log.delivered or not self._is_needed():
            return
        try:
            state = LogState.of_record(_decoder.decode(part.data))
        except msgspec.DecodeError as error:
            raise MalformedMessage(f"a snapshot header cannot be decoded: {error}") from error
        if state.position <= context.log.state.position:
            return
        if part.parts * context.settings.part_bytes_max > context.settings.snapshot_bytes_max:
            context.outbox.report(LimitReached("snapshot_bytes_max", f"{part.parts} parts from {sender}"))
            return
        self._incoming = _Incoming(sender, part.snapshot, part.sequence, state, part.parts, moved_ms=context.now_ms)

    def _pull_more(self, incoming: _Incoming) -> None:
        while incoming.asked < min(len(incoming.data) + PARTS_IN_FLIGHT, incoming.parts - 1):
            incoming.asked += 1
            self._pull(incoming, incoming.asked)

    def _pull(self, incoming: _Incoming, part: int) -> None:
        context = self._context
        pull = SnapshotPull(context.number, context.identity.incarnation, incoming.snapshot, part)
        context.outbox.send(incoming.sender, pull)

    @property
    def next_timer_ms(self) -> int | None:
        """When `on_timer` is next due, or None."""
        incoming = self._incoming
        return None if incoming is None else incoming.moved_ms + self._context.settings.resend_ms

    def on_timer(self) -> None:
        """Request the missing parts again. Abort the transfer after `PULLS_MAX` unanswered attempts."""
        context, incoming = self._context, self._incoming
        if incoming is None or context.now_ms - incoming.moved_ms < context.settings.resend_ms:
            return
        incoming.moved_ms = context.now_ms
        incoming.pulls += 1
        if incoming.pulls > PULLS_MAX:
            self._incoming = None
            return
        self._postpone()
        for part in range(1, incoming.asked + 1):
            if part not in incoming.data:
                self._pull(incoming, part)

    def _install(self, incoming: _Incoming) -> None:
        """Install the snapshot and continue the log from it.

        The stored base does not move until the application has made the snapshot durable (`compact`). After a crash
        before that point, the server must find its old log unchanged, including its votes.
        """
        context = self._context
        self._incoming = None
        state = incoming.state
        if state.position <= context.log.state.position or incoming.sequence < context.log.delivered:
            return  # the log has caught up in the meantime
        if context.gap is None:
            context.gap = context.log.state.position
            context.outbox.write(put_gap(context.gap))
        context.gap_end = max(context.gap_end, state.position)
        application = b"".join(incoming.data[part] for part in range(1, incoming.parts))
        is_new_configuration = state.configuration.number != context.number
        context.log.install(state, incoming.sequence)
        context.outbox.replace_deliveries(incoming.sequence)
        context.outbox.report(SnapshotInstalled(incoming.sequence, application))
        if not is_new_configuration:
            context.acceptor.forget_through([slot for slot in context.acceptor.votes if slot < state.next_slot])
        self._on_installed(is_new_configuration)
