"""The part of a `Status` that is read from a server which may lie. Every value has a type and a bound."""

from collections.abc import Collection
from typing import Annotated, Literal

from msgspec import Meta, Struct

from agreement.pbft.membership import CLIENTS_MAX, SERVERS_MAX, Membership, Name, Number, ServerNumber
from agreement.pbft.messages import ServerSet
from replica_manager.protocol.control_results import DomainName, Hex, Text
from replica_manager.protocol.following import StandbyStatus
from replica_manager.protocol.modes import TPM_MODES, ByzantineMode

Amount = Annotated[float, Meta(ge=0, le=1e18)]


class Members(Struct, frozen=True):
    """A membership without its keys."""

    epoch: Number
    digest: Hex
    mode: ByzantineMode
    f: Annotated[int, Meta(ge=0, le=SERVERS_MAX)]
    weights: Annotated[tuple[tuple[ServerNumber, Number], ...], Meta(min_length=1, max_length=SERVERS_MAX)]
    quorum_weight: Number
    clients: Annotated[tuple[Name, ...], Meta(max_length=CLIENTS_MAX)]

    @property
    def progress_weight(self) -> int:
        """See `Membership.progress_weight`."""
        return self.quorum_weight // 2 + 1 if self.mode in TPM_MODES else self.quorum_weight


def can_order(members: Members | Membership, servers: Collection[int], plain: Collection[int]) -> bool:
    """Return whether these servers can order requests. Those that cast `plain` votes count only if all servers vote."""
    weights = {server: weight for server, weight in dict(members.weights).items() if server in servers}
    attested = sum(weight for server, weight in weights.items() if server not in plain)
    return attested >= members.progress_weight or sum(weights.values()) >= members.quorum_weight


def plain_text(server: int, reason: str = "") -> str:
    """Return the text of the condition `plain_votes`."""
    return f"server {server} casts plain votes{reason and ', because '}{reason}; run `spare keys refresh`"


class Domain(Struct, frozen=True):
    """One of the server's own domains."""

    domain: DomainName
    server: ServerNumber
    role: Literal["starting", "passive", "active"]
    image: Text = ""
    power: Text = ""
    cursor: Number = 0
    hypervisor_state: Text | None = None
    cpu_seconds: Amount | None = None
    memory_bytes: Number | None = None
    written_bytes: Number | None = None
    suspended_seconds: Amount | None = None


class Repair(Struct, frozen=True):
    """The progress of a state transfer into a fresh domain."""

    domain: Annotated[str, Meta(pattern=r"^s[0-9]{1,3}(\.g[0-9]{1,9})?\Z")]
    """The server's name until that domain exists."""
    step: Text
    parts: Number | None = None
    parts_total: Number | None = None


class Condition(Struct, frozen=True):
    """A `protocol.health.Condition`."""

    effect: Literal["not_serving", "degraded", "warning"]
    kind: Text
    text: Text


class Certificate(Struct, frozen=True):
    """The expiry of the server's TLS certificate."""

    expires: Text
    warning: Text | None = None


class Clock(Struct, frozen=True):
    """The server's wall clock, and how far the service's time is ahead of it."""

    now_us: Annotated[int, Meta(ge=0, le=2**53)]
    service_ahead_us: Annotated[int, Meta(ge=0, le=2**53)]


class Store(Struct, frozen=True):
    """What the server's active domain says about its record store; see `wire.StoreReport`."""

    used_bytes: Number
    quota_bytes: Number


class Outbox(Struct, frozen=True):
    """What the server's active domain says about its outbox; see `wire.OutboxReport`."""

    waiting: Number
    failed: Number
    used_bytes: Number
    bytes_max: Number
    oldest_us: Number


class Disk(Struct, frozen=True):
    """The file system of one of the server's directories."""

    use: Name
    free_bytes: Number
    size_bytes: Number


class Report(Struct, frozen=True, kw_only=True):
    """The answer to `status`. Keys that a SPARE server has too mean the same here."""

    server: ServerNumber
    state: Literal["starting", "learning", "serving", "degraded", "not_serving"]
    """`learning`: it is no member yet, must not vote with its key, or lacks the service's state."""
    conditions: Annotated[tuple[Condition, ...], Meta(max_length=2 * SERVERS_MAX + 5)] = ()
    stop_obstacles: Annotated[tuple[Text, ...], Meta(max_length=2 * SERVERS_MAX + 10)] = ()
    maintenance: Annotated[tuple[Name, ...], Meta(max_length=SERVERS_MAX)] = ()
    members: Members
    needs_key: bool = False
    """Whether it cannot vote until a new epoch names a new key for it."""
    view: Number = 0
    leader: Name | None = None
    """None during a view change."""
    passive: ServerSet = ()
    following: ServerSet = ()
    """This server, and those whose heartbeats show that they keep up with it."""
    wrong_clocks: ServerSet = ()
    """The servers whose clocks it finds wrong. It may be among them."""
    plain: ServerSet = ()
    """With `minbft` and `reminbft`: those of `following` that say that they cannot use their TPMs."""
    plain_reason: Text = ""
    """Why it is among them."""
    is_attesting: bool | None = None
    """None in a cell without TPMs."""
    clock: Clock | None = None
    delivered: Number = 0
    """The last ordered sequence number."""
    stable: Number = 0
    """The last sequence number whose effect it has, by execution or by a verified update."""
    slot: Number = 0
    checkpoint: tuple[Number, Hex] = (0, "")
    """The slot and digest of its last stable checkpoint."""
    domains: Annotated[tuple[Domain, ...], Meta(max_length=8)] = ()
    repair: Repair | None = None
    clients: Number = 0
    """How many are connected."""
    replacements: Number = 0
    """How many state transfers it has completed since it started."""
    last_failure: Text = ""
    """Why the last one was abandoned."""
    operator_number: Number = 0
    """The highest number of a delivered request of the operator."""
    release: Text = ""
    certificate: Certificate | None = None
    cpu_seconds: Amount = 0
    rss_bytes: Number = 0
    uptime_s: Amount = 0
    counters: Annotated[dict[Name, Amount], Meta(max_length=100)] = {}
    outbox: Outbox | None = None
    disks: Annotated[tuple[Disk, ...], Meta(max_length=64)] = ()
    last_backup_s: Amount | None = None
    last_restore_test_s: Amount | None = None
    archive_pushed_s: Amount | None = None
    archive_gap_s: Amount | None = None
    last_scrub_s: Amount | None = None
    last_recovery_s: Amount | None = None
    scheduled_since_s: Amount | None = None
    scrub_interval_s: Number = 0
    recovery_interval_s: Number = 0
    is_scrubbing: bool = False
    scrub_not_covered: Text = ""
    is_selective: bool = False
    execution_share: Amount | None = None
    """With selective execution: its executions per ordered operation since it started."""
    standby: StandbyStatus | None = None
    awaits_standby: bool = False
    is_standby: bool = False
    copied: Number | None = None
    """In a cell that began as a standby: the primary's last sequence number that it has."""
    store: Store | None = None
    plans_restarts: bool = False
    """Whether its domain asks for `RESTART_JOB` before a planned stop."""
    host_interval_s: Number | None = None
    """None unless it runs with a `host_command`."""
    window_s: Annotated[float, Meta(ge=0, le=1e13)] | None = None
    """The window of vulnerability, by the workstation's last report."""
    is_window_overdue: bool = False
