"""The output of a member: a frozen value for the caller to carry out, and the buffer that collects it.

The caller must keep this order: queue `writes` for storage, send `sends`, deliver `deliveries`, handle `events`, set
the timer. Writes may run in a worker thread, and waiting batches may be merged in order. Messages that depend on
`writes` are not in `sends`; they appear in a later output, after `on_persisted(token)`.

Source: SPARE §4.2.4; docs/internals/rules.md, A4: store before sending.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from agreement.changes import Change
from agreement.changes import Delivery as Delivery
from agreement.identifiers import Identity, MemberId
from agreement.paxos.configuration import Configuration
from agreement.paxos.messages import Message
from agreement.storage import Write


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """This server's view of the leader has changed. `leader` may be this server itself, or None."""

    configuration: int
    leader: MemberId | None


@dataclass(frozen=True, slots=True)
class ConfigurationChanged:
    """A membership change was delivered. `configuration` applies from now on."""

    configuration: Configuration


@dataclass(frozen=True, slots=True)
class SnapshotWanted:
    """`member` lacks entries that this server no longer has.

    Call `provide_snapshot` with a state that covers at least `sequence_min`, and preferably everything delivered.
    """

    member: MemberId
    sequence_min: int


@dataclass(frozen=True, slots=True)
class SnapshotInstalled:
    """Replace the application's state with `application`, which covers everything up to `sequence`.

    Once that state is durable, call `compact(sequence)`. The deliveries of this output and of later ones are above
    `sequence`.
    """

    sequence: int
    application: bytes


@dataclass(frozen=True, slots=True)
class WitnessUsed:
    """The leader now includes the witnesses in its quorums, because the `silent` servers do not answer."""

    silent: tuple[MemberId, ...]


@dataclass(frozen=True, slots=True)
class ServerSuspected:
    """The leader has received nothing from `server` for `crash_timeout_ms`. Repeated at that interval."""

    server: int
    silent_ms: int


@dataclass(frozen=True, slots=True)
class ServerRestarted:
    """A server of the configuration has a new incarnation or says that it is starting, so its former process
    has ended.
    """

    server: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class Removed:
    """This incarnation is no longer in the configuration. The server must rejoin with a new one."""

    configuration: int
    latest_incarnation: int
    """The highest incarnation of this server in any configuration. The new one must be higher."""


@dataclass(frozen=True, slots=True)
class RejoinNeeded:
    """In a cell without witnesses, this server restarted while `peer` continued. It must rejoin with a new
    incarnation.
    """

    configuration: int
    peer: int


@dataclass(frozen=True, slots=True)
class ChangeRefused:
    """A proposed membership change is impossible or not justified yet. `reason` explains why."""

    change: Change
    reason: str


@dataclass(frozen=True, slots=True)
class LimitReached:
    """Something was refused because it would exceed a limit in `AgreementSettings`."""

    limit: str
    detail: str


Event = (
    LeaderChanged
    | ConfigurationChanged
    | SnapshotWanted
    | SnapshotInstalled
    | WitnessUsed
    | ServerSuspected
    | ServerRestarted
    | Removed
    | RejoinNeeded
    | ChangeRefused
    | LimitReached
)


@dataclass(frozen=True, slots=True)
class Output:
    """Everything that a member has produced since its previous output."""

    sends: tuple[tuple[MemberId, Message], ...] = ()
    """Messages that may be sent at once."""
    writes: tuple[Write, ...] = ()
    """One atomic batch."""
    token: int | None = None
    """Pass this to `on_persisted` once `writes` is durable; None if there are no writes. Tokens increase, and
    confirming one confirms all lower ones.
    """
    deliveries: tuple[Delivery, ...] = ()
    events: tuple[Event, ...] = ()


NOTHING: Final = Output()


class Outbox:
    """Collects a member's output, and holds back messages that depend on writes that are not durable yet."""

    def __init__(self, own: Identity) -> None:
        self._own = own.member
        self._sends: list[tuple[MemberId, Message]] = []
        self._writes: list[Write] = []
        self._deliveries: list[Delivery] = []
        self._events: list[Event] = []
        self._held: deque[tuple[int, MemberId, Message]] = deque()
        self._token = 0
        self._persisted = 0
        self.local: deque[Message] = deque()
        """The member's messages to itself. It processes them before it returns to the caller."""

    def send(self, to: MemberId, message: Message) -> None:
        """Send a message with the next output."""
        if to == self._own:
            self.local.append(message)
        else:
            self._sends.append((to, message))

    def send_when_durable(self, to: MemberId, message: Message) -> None:
        """Send a message once all writes so far are durable."""
        token = self.pending_token
        if token <= self._persisted:
            self.send(to, message)
        else:
            self._held.append((token, to, message))

    @property
    def pending_token(self) -> int:
        """The token that will cover all writes so far."""
        return self._token + 1 if self._writes else self._token

    def is_durable(self, token: int) -> bool:
        """Return whether all writes up to `token` are durable."""
        return token <= self._persisted

    def write(self, write: Write) -> None:
        """Add a write to the batch of the next output."""
        self._writes.append(write)

    def deliver(self, deliveries: list[Delivery]) -> None:
        """Add entries for the application, in order."""
        self._deliveries += deliveries

    def report(self, event: Event) -> None:
        """Add an event to the next output."""
        self._events.append(event)

    def replace_deliveries(self, sequence: int) -> None:
        """Drop the pending deliveries, because a snapshot covers everything up to `sequence`."""
        assert not self._deliveries or self._deliveries[-1].sequence <= sequence, (
            "a snapshot must cover all pending deliveries"
        )
        self._deliveries.clear()

    def persisted(self, token: int) -> None:
        """Note that all writes up to `token` are durable, and release the messages that waited for them."""
        assert token <= self._token, f"token {token} was never issued"
        self._persisted = max(self._persisted, token)
        held = self._held
        while held and held[0][0] <= self._persisted:
            _, to, message = held.popleft()
            self.send(to, message)

    def take(self) -> Output:
        """Return everything that was collected as one output, and clear the buffer."""
        if not (self._sends or self._writes or self._deliveries or self._events):
            return NOTHING
        token = None
        if self._writes:
            self._token += 1
            token = self._token
        output = Output(tuple(self._sends), tuple(self._writes), token, tuple(self._deliveries), tuple(self._events))
        self._sends, self._writes, self._deliveries, self._events = [], [], [], []
        return output
