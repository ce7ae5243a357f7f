"""The types that describe a server's health. They import no server code, so that commands can use them."""

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

SERVES = ("serving", "degraded")
"""The states in which the server answers clients."""
WINDOW_OVERDUE_FACTOR = 2
"""Host recovery is overdue if a host has not been reinstalled for this many intervals."""
_UNITS = (("days", 2 * 86_400, 86_400), ("h", 2 * 3_600, 3_600), ("min", 120, 60))
"""The name of a unit, the number of seconds from which it is used, and its length in seconds."""


class Effect(enum.StrEnum):
    """How a condition affects clients."""

    NOT_SERVING = "not_serving"
    DEGRADED = "degraded"
    WARNING = "warning"


class Kind(enum.StrEnum):
    """The kind of a condition. The values appear in JSON, metrics and alarms."""

    LEFT_CELL = "left_cell"
    NO_QUORUM = "no_quorum"
    NO_LEADER = "no_leader"
    TOO_FEW_DOMAINS = "too_few_domains"
    REBOOT_PENDING = "reboot_pending"
    REQUEST_HELD = "request_held"
    REQUESTS_STALLED = "requests_stalled"
    INTAKE_FULL = "intake_full"
    INTAKE_PAUSED = "intake_paused"
    SERVER_MISSING = "server_missing"
    WITNESS_MISSING = "witness_missing"
    PLAIN_VOTES = "plain_votes"
    LINK_MISSING = "link_missing"
    REPLICA_MISSING = "replica_missing"
    REQUEST_UNDECIDED = "request_undecided"
    UPDATE_NOT_APPLIED = "update_not_applied"
    WARM_UP_FAILED = "warm_up_failed"
    REPLICA_DAMAGED = "replica_damaged"
    REPLICAS_SPLIT = "replicas_split"
    SCRUB_INCOMPLETE = "scrub_incomplete"
    REQUESTS_FAILING = "requests_failing"
    SERVICE_FAILING = "service_failing"
    DAEMON_FAILING = "daemon_failing"
    WRITES_LOST = "writes_lost"
    WRITES_REFUSED = "writes_refused"
    VERSION_HELD_BACK = "version_held_back"
    EMULATION = "emulation"
    HOST_WARNING = "host_warning"
    CLOCK_SKEW = "clock_skew"
    CLOCK_JUMPED = "clock_jumped"
    SERVICE_TIME_AHEAD = "service_time_ahead"
    NO_GATEWAY = "no_gateway"
    NO_RELAY = "no_relay"
    MAIL_DELAYED = "mail_delayed"
    MAIL_FAILED = "mail_failed"
    OUTBOX_FULL = "outbox_full"
    MAINTENANCE = "maintenance"
    STOPPING = "stopping"
    REQUEST_SLOW = "request_slow"
    NOT_SELECTIVE = "not_selective"
    NOT_TENTATIVE = "not_tentative"
    STORE_FILLING = "store_filling"
    STORE_FULL = "store_full"


OF_BACKGROUND_WORK = frozenset((Kind.SERVICE_FAILING, Kind.DAEMON_FAILING, Kind.WRITES_LOST, Kind.WRITES_REFUSED))
"""No command waits for these to end. They leave the redundancy whole, and their cure may need that very command."""
_CLIENTS_ONLY = frozenset((Kind.REQUEST_HELD, Kind.REQUESTS_STALLED, Kind.INTAKE_FULL, Kind.INTAKE_PAUSED))
"""Under these conditions the cell still orders entries, so an operator's command can take effect."""


class Condition(NamedTuple):
    """One problem that affects a server's health."""

    effect: Effect
    kind: Kind
    text: str
    """A sentence for the operator. All servers use the same text for the same fault of the cell."""


AWAITS_KEPT_SERVER = "does not run the kept server yet"
"""Follows a domain's name in a condition that every start and every recovery has for a while."""
UNAPPLIED_UPDATE = Condition(
    Effect.DEGRADED,
    Kind.UPDATE_NOT_APPLIED,
    "a replica could not apply an acknowledged update; save the data with `spare service dump`, and see"
    " `spare events -k update_not_applied`",
)


@dataclass(frozen=True, slots=True)
class Health:
    """The health of one server."""

    state: str
    """`starting`, `serving`, `degraded`, `not_serving`, or the value of another `MemberState`."""
    faults_tolerated_now: int = 0
    """A lower bound on the number of further simultaneous faults, of any kind, that the cell tolerates."""
    conditions: tuple[Condition, ...] = ()

    def with_effect(self, effect: Effect) -> list[Condition]:
        """Return the conditions that have `effect`."""
        return [condition for condition in self.conditions if condition.effect is effect]

    def with_warnings(self, warnings: Iterable[Condition]) -> Health:
        """Return this health with further conditions, which do not change the state."""
        return Health(self.state, self.faults_tolerated_now, (*self.conditions, *warnings))

    @property
    def takes_commands(self) -> bool:
        """Whether the server is a working member of the cell, even if its clients wait or are refused."""
        stops = {condition.kind for condition in self.with_effect(Effect.NOT_SERVING)}
        return self.state in SERVES or (self.state == "not_serving" and stops <= _CLIENTS_ONLY)


def offset_text(offset_us: int) -> str:
    """Return words such as `5 min ahead of` or `24 h behind`."""
    return f"{span_text(offset_us)} {'ahead of' if offset_us > 0 else 'behind'}"


def span_text(span_us: int) -> str:
    """Return the length of a period, rounded so that servers which measure the same one use the same words."""
    span_s = abs(span_us) / 1e6
    rounded = (f"{span_s / length_s:.0f} {unit}" for unit, from_s, length_s in _UNITS if span_s >= from_s)
    return next(rounded, f"{span_s:.0f} s" if span_s >= 10 else f"{span_s:.2g} s")


class ClockReading(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=76):
    """The sender's wall clock; used only for health. A server sends it every second from version 4 on; a witness
    replies. This message is not in `peer_messages`, because `pbft` and `rebft` need it and do not load that module.
    """

    wall_us: int
    lead_us: int
    """The receiver's clock is at least this far ahead of the sender's, according to its last reading."""
    is_steady: bool
    """Whether the sender knows that its clock has not stepped since it was last trusted."""

    def answered_at(self, wall_us: int) -> ClockReading:
        """Return a witness's reply. A witness does not watch its clock for steps, so it never claims a steady one."""
        return ClockReading(wall_us, self.wall_us - wall_us, is_steady=False)
