"""The answer to `status`, of every kind of member.

A member sends only the keys that apply to it. A field without a key has its default.
That is None wherever a zero or an empty list would say something else.

No value has a bound here. Of a server that may lie, only what passes `byzantine.reports.Report` is believed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, Self

import msgspec
from msgspec import Struct, field

from agreement.identifiers import MemberId
from replica_manager.protocol.applying import Progress
from replica_manager.protocol.drills import DrillState
from replica_manager.protocol.following import StandbyStatus
from replica_manager.protocol.health import Kind
from replica_manager.protocol.modes import ByzantineMode


class Record(Struct, frozen=True, dict=True):
    """A struct that keeps its JSON form, so that it is passed on with the keys that it came with, and no others."""

    @classmethod
    def of[**FieldsP, RecordT: Record](
        cls: Callable[FieldsP, RecordT], *values: FieldsP.args, **fields: FieldsP.kwargs
    ) -> RecordT:
        """Return a record whose JSON form has only the given fields."""
        record = cls(*values, **fields)
        record.__dict__["document"] = record._encoded([*record.__struct_fields__[: len(values)], *dict(fields)])
        return record

    @classmethod
    def parse(cls, document: object) -> Self:
        """Return the record with this JSON form. Raises `msgspec.ValidationError`."""
        record = msgspec.convert(document, cls)
        _attach(record, document)
        return record

    @cached_property
    def document(self) -> dict[str, Any]:
        """The JSON form. It includes the keys of a newer release."""
        return self._encoded(self.__struct_fields__)

    def __or__(self, other: Self) -> Self:
        """Return this record with the keys of `other` added."""
        added = {name: getattr(other, name) for name, key in self._keys().items() if key in other.document}
        merged = msgspec.structs.replace(self, **added)
        merged.__dict__["document"] = self.document | other.document
        return merged

    def _keys(self) -> dict[str, str]:
        return dict(zip(self.__struct_fields__, self.__struct_encode_fields__, strict=True))

    def _encoded(self, names: Iterable[str]) -> dict[str, Any]:
        keys = self._keys()
        return {keys[name]: _json_form(getattr(self, name)) for name in names}


def _json_form(value: object) -> Any:
    if isinstance(value, list | tuple):
        return [_json_form(item) for item in value]
    return value.document if isinstance(value, Record) else msgspec.to_builtins(value)


def _attach(value: object, document: Any) -> None:
    """Give each record within `value` the JSON form from which it was converted."""
    if isinstance(value, list):
        for item, item_document in zip(value, document, strict=True):
            _attach(item, item_document)
    elif isinstance(value, Record):
        value.__dict__["document"] = document
        for name, key in value._keys().items():
            if key in document:
                _attach(getattr(value, name), document[key])


# -- the member ------------------------------------------------------------------------------------------------


class Condition(Record, frozen=True):
    """A `health.Condition`. A newer release may know other effects and kinds."""

    effect: str
    kind: str
    text: str


class Link(Struct, frozen=True):
    """The link to another member."""

    member: str
    up: bool


class Disk(Struct, frozen=True, kw_only=True):
    """The file system of one of the member's directories."""

    use: str
    path: str = ""
    free_bytes: int
    size_bytes: int


class Histogram(Struct, frozen=True):
    """The result of `DurationHistogram.report`."""

    bounds_ms: Sequence[float]
    counts: Sequence[int]
    sum_ms: float


class Certificate(Struct, frozen=True, kw_only=True):
    """The member's certificate or that of its authority, whichever expires first."""

    certificate: str = ""
    expires: str
    days_left: int | None = None
    warning: str | None = None
    """Empty unless it has expired or expires soon."""


class SiteCertificate(Struct, frozen=True):
    """The HTTPS certificate that clients get; see `CertificateStatus`."""

    starts_s: int
    expires_s: int
    error: str = ""


class Clock(Struct, frozen=True):
    """The server's wall clock, and how far the service's time is ahead of it."""

    now_us: int
    service_ahead_us: int


class LinkVersion(Struct, frozen=True):
    """What is spoken with another member. Both values are None without a link."""

    member: str
    version: int | None
    release: str | None = None


class Versions(Struct, frozen=True):
    """Protocol versions. Only servers of the modes with a cell state report them."""

    cell: int = 1
    newest: int = 1
    """The newest that this server supports."""
    on_disk: int = 1
    members: Sequence[LinkVersion] = ()


class Outage(Struct, frozen=True):
    """Why the server cannot serve; see `core.health.outage`."""

    reason: str
    hint: str
    is_final: bool


# -- the cell and its domains ----------------------------------------------------------------------------------


class Domain(Record, frozen=True):
    """One domain. Only the server that hosts it knows the fields from `power` on."""

    domain: str
    server: int
    role: str
    reason: str = ""
    image: str = ""
    power: str = ""
    cursor: int | None = None
    confirmed: int | None = None
    synced_cursor: int | None = None
    waiting_updates: int | None = None
    hypervisor_state: str | None = None
    cpu_seconds: float | None = None
    memory_bytes: int | None = None
    written_bytes: int | None = None
    suspended_seconds: float | None = None
    memory: str = ""
    """Whether a passive replica has given memory back."""
    since: int = 0
    """The log position at which it was retired, if it is."""


class Server(Struct, frozen=True):
    """A server as the cell state has it."""

    server: int
    live: bool
    stable: int = 0
    durable: int = 0


class SilentServer(Struct, frozen=True):
    """A server that blocks a cell without witnesses until it is fenced."""

    server: int
    fenced: bool
    failures: int
    last_failure: str | None


class Members(Struct, frozen=True):
    """The membership of a cell with `pbft` or `rebft`, without its keys."""

    epoch: int
    digest: str
    mode: ByzantineMode
    f: int
    weights: tuple[tuple[int, int], ...]
    quorum_weight: int
    clients: tuple[str, ...]


class Accusation(Struct, frozen=True):
    """Why a domain is suspected, or was proven faulty."""

    domain: str
    reason: str


class StuckRequest(Struct, frozen=True):
    """The oldest open request, if it is held, contested or stalled."""

    sequence: int
    held: bool
    votes: Mapping[str, Sequence[str]]
    """The domains that have voted, by digest."""
    silent: Sequence[str]


class Buffer(Struct, frozen=True):
    """The updates that wait for the passive replica."""

    updates: int
    bytes: int
    disk_bytes: int | None = None


class Refresh(Struct):
    """The last refresh of the passive replica."""

    at_us: int
    updates: int
    duration_ms: float | None
    """None until it has ended."""


class CleanDisk(Struct, frozen=True):
    """A clean disk that the server has, or should have."""

    directory: int
    age_s: float | None
    """The time since its snapshot was ordered; None if the disk is missing."""
    due_in_s: float
    """The time until its rebuild is due; 0 if it is due now."""
    is_overdue: bool
    is_rebuilding: bool


class Store(Struct, frozen=True):
    """What the server's active domain says about its record store; see `wire.StoreReport`."""

    used_bytes: int
    quota_bytes: int


class Outbox(Struct, frozen=True):
    """What the server's active domain says about its outbox; see `wire.OutboxReport`."""

    waiting: int
    failed: int
    used_bytes: int
    bytes_max: int
    oldest_us: int


# -- work in progress ------------------------------------------------------------------------------------------


class Repair(Struct, frozen=True):
    """The progress of a state transfer into a fresh domain."""

    domain: str
    """With `pbft` and `rebft`, the server's name until that domain exists."""
    step: str
    parts: int | None = None
    parts_total: int | None = None


class Renewal(Struct, frozen=True):
    """One server's part in a recovery."""

    server: int
    next: str | None
    """The new domain, once it has a name."""
    step: str


class Recovery(Struct, frozen=True):
    """The proactive recovery in progress."""

    number: int
    kind: str
    stage: str
    point: int | None
    servers: Sequence[Renewal]
    renewed: Sequence[int]
    given_up: Mapping[str, str]
    """The reason, by server."""


class EndedRecovery(Record, frozen=True):
    """The result of a proactive recovery."""

    number: int
    recovery: str
    """Its kind."""
    renewed: Sequence[int]
    given_up: Mapping[str, str]


class RollOut(Record, frozen=True, kw_only=True):
    """A roll-out. The mappings are by server, and the fields from `step` on exist only while it is in progress."""

    number: int = 0
    """0 with `pbft` and `rebft`, where a command carries out the roll-out."""
    began_at: int = 0
    ended_at: int | None = None
    images: Mapping[str, str] = {}
    former: Mapping[str, str] = {}
    proved: Sequence[int] = ()
    halted: str = ""
    """The reason; empty unless it was halted."""
    left_out: Mapping[str, str] = {}
    outcome: str
    step: str = ""
    votes: int | None = None
    """Only the server whose domain is proving the image counts them."""
    votes_wanted: int = 0


class Export(Struct, frozen=True):
    """The progress of an export."""

    file: str
    point: int | None
    parts: int
    parts_agreed: int | None
    bytes: int


class Import(Struct, frozen=True):
    """The progress of the domain that is loading an imported state."""

    domain: str
    parts: int
    parts_total: int


class Drills(Struct, frozen=True):
    """The drills since the server started."""

    latest: DrillState | None
    domains: Sequence[str]
    is_running: bool | None = None


# -- the status ------------------------------------------------------------------------------------------------


class Status(Record, frozen=True, kw_only=True):
    """What one member says about itself and its cell. A point in time is a Unix time."""

    # Every member. Either `server` or `witness` is set.
    server: int | None = None
    witness: int | None = None
    cell: str = ""
    release: str = ""
    state: str = ""
    """See `Health.state`. An applier has the state `standby`."""
    maintenance: Sequence[str] | None = None
    """The members that are away for planned work. Appliers do not say."""
    is_planned_start: bool = False
    links: Sequence[Link] = ()
    disks: Sequence[Disk] = ()
    log_write_latency: Histogram | None = None
    alarm_ages_s: Mapping[str, float] = {}
    certificate: Certificate | None = None
    uptime_s: float = 0
    incarnation: int | None = None
    """Of a witness."""

    # Every server.
    conditions: Sequence[Condition] = ()
    faults_tolerated_now: int | None = None
    takes_commands: bool = False
    stop_obstacles: Sequence[str] = ()
    """Why no member of the cell may be stopped now. This server has no objection if there is none."""
    domains: Sequence[Domain] = ()
    importing: Import | None = field(default=None, name="import")
    is_standby: bool = False
    copied: int | None = None
    """In a cell that began as a standby: the primary's last sequence number that it has."""
    applier: Progress | None = None
    cpu_seconds: float | None = None
    rss_bytes: int | None = None

    # Every server except an applier.
    mode: str = ""
    f: int | None = None
    threshold: int | None = None
    configuration: int | None = None
    leader: str | None = None
    is_leader: bool = False
    delivered: int | None = None
    stable: int | None = None
    clients: int | None = None
    clock: Clock | None = None
    repair: Repair | None = None
    store: Store | None = None
    outbox: Outbox | None = None
    plans_restarts: bool = False
    """Whether its domain asks for `RESTART_JOB` before a planned stop."""
    reads: Mapping[str, int] = {}
    counters: Mapping[str, float | None] = {}
    """None is a median latency beyond the histogram's last bound, because JSON cannot express infinity."""
    standby: StandbyStatus | None = None
    standby_state: str | None = None
    awaits_standby: bool = False
    last_backup_s: float | None = None
    last_restore_test_s: float | None = None
    backup_interval_s: int = 0
    archive_interval_s: int = 0
    archive_bytes: int | None = None
    archive_pushed_s: float | None = None
    archive_gap_s: float | None = None
    last_scrub_s: float | None = None
    last_recovery_s: float | None = None
    scheduled_since_s: float | None = None
    """When the schedule of scrubs and recoveries began."""
    scrub_interval_s: int = 0
    recovery_interval_s: int = 0
    is_scrubbing: bool = False
    scrub_not_covered: str = ""

    # Servers of the modes with a cell state: `spare`, `crash` and `appbft`.
    is_compiled: bool = False
    keeps_server: bool = False
    """Whether the images of its domains have a kept server."""
    standing: str = ""
    """The `MemberState`."""
    version: Versions = Versions()
    servers: Sequence[Server] = ()
    absent: Sequence[str] = ()
    """The members that no server hears, and those in maintenance."""
    silent_servers: Sequence[SilentServer] = ()
    waits_for: Sequence[int] = ()
    outage: Outage | None = None
    f_prime: int | None = None
    stable_all: int | None = None
    open_requests: int | None = None
    stuck_request: StuckRequest | None = None
    buffer: Buffer | None = None
    refreshes: int | None = None
    last_refresh: Refresh | None = None
    clean_disks: Sequence[CleanDisk] = ()
    suspected: Sequence[Accusation] = ()
    convicted: Sequence[Accusation] = ()
    snapshot_for: str | None = None
    export: Export | None = None
    recovery: Recovery | None = None
    last_recovery: EndedRecovery | None = None
    images: Mapping[str, str] = {}
    """What fresh domains boot, by server."""
    state_format: int | None = None
    roll_out: RollOut | None = None
    roll_outs: Sequence[RollOut] = ()
    drills: Drills | None = None
    emulation_reason: str | None = None
    site_certificate: SiteCertificate | None = None
    latency: Histogram | None = None
    requests: Mapping[str, int] = {}
    overdue: Mapping[str, int] = {}
    """The requests that have waited past the proxy's deadline: by a name that all servers share, their number."""
    incidents: Mapping[str, int] = {}
    alarms: Mapping[str, int] = {}
    rolling: Mapping[str, int] = {}
    recoveries: Mapping[str, int] = {}
    recoveries_ended: Mapping[str, float | None] = {}

    # Servers of `pbft` and `rebft`. `byzantine.reports.Report` describes these fields.
    members: Members | None = None
    is_member: bool | None = None
    needs_key: bool = False
    view: int | None = None
    slot: int | None = None
    checkpoint: tuple[int, str] | None = None
    passive: Sequence[int] = ()
    following: Sequence[int] = ()
    wrong_clocks: Sequence[int] = ()
    plain: Sequence[int] = ()
    plain_reason: str = ""
    is_attesting: bool | None = None
    operator_number: int = 0
    replacements: int = 0
    last_failure: str = ""
    is_selective: bool = False
    execution_share: float | None = None
    host_interval_s: int | None = None
    window_s: float | None = None
    is_window_overdue: bool = False

    @property
    def counts(self) -> dict[str, float]:
        """The `counters` that have a value."""
        return {name: value for name, value in self.counters.items() if value is not None}

    @property
    def own_domains(self) -> list[Domain]:
        """The domains that this server hosts."""
        return [domain for domain in self.domains if domain.server == self.server]

    @property
    def is_retired(self) -> bool:
        """Whether the server refuses clients because the cell's standby takes over."""
        return self.standby is not None and self.standby.is_retired

    def is_linked(self, member: MemberId) -> bool:
        """Return whether a server of a mode with a cell state has a link to `member`."""
        return any(link.member == str(member) and link.version is not None for link in self.version.members)

    def reports_away(self, member: MemberId) -> bool:
        """Return whether the server has a condition for the maintenance of `member`."""
        return self.has_condition(Kind.MAINTENANCE) and str(member) in (self.maintenance or ())

    def has_condition(self, kind: str) -> bool:
        """Return whether the server reports a condition of this kind."""
        return any(condition.kind == kind for condition in self.conditions)


NO_STATUS = Status.of()
"""Stands for a member that has not answered. It has no key, so every field has its default."""
