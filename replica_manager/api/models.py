"""The documents of the REST API. Their docstrings become the OpenAPI description.

Within `/api/v1`, fields and values of `str` fields may be added; nothing is removed or changes its meaning.
"""

from typing import Literal

from pydantic import BaseModel, ConfigDict, Field

from replica_manager.admin.disputes.collection import Dispute
from replica_manager.api.tokens import Role

Level = Literal["ok", "warning", "critical", "unknown"]


class Model(BaseModel):
    """An immutable document, so that threads can share it."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)


class Problem(Model):
    """Why a request was refused."""

    message: str
    hint: str
    """The next step; may be empty."""


class Session(Model):
    """What the token allows."""

    role: Role
    limit: str
    """Why the role is not `admin`; empty if it is."""


class Guarantee(Model):
    """What clients can rely on now, in plain words."""

    level: Level
    headline: str
    detail: str


class Condition(Model):
    """A problem of the cell, or a member that the dashboard cannot reach."""

    effect: str
    """`not_serving`, `degraded`, `warning` or `unknown`."""
    text: str


class Domain(Model):
    """A replica of the service. Measurements are null if its server does not report them."""

    name: str
    role: str
    """`starting`, `passive`, `active` or `retired`."""
    reason: str
    """Why it has this role."""
    suspicion: str
    """Why it is suspected; empty if it is not."""
    is_proven_faulty: bool
    is_drill: bool
    """Whether a drill has made it faulty."""
    image: str
    cpu_cores: float | None
    memory_bytes: int | None
    waiting_updates: int | None


class Disk(Model):
    """The file system of one of a member's directories."""

    use: str
    """`state_dir`, or `storage_N` for a directory in `storage`."""
    free_bytes: int
    size_bytes: int


class Witness(Model):
    """A member that votes in the agreement only while a server is silent."""

    id: int
    host: str
    state: str
    """As in `spare status`."""
    problem: str
    """Why it did not respond; empty if it did."""
    own_state: str = ""
    """Like `state`, but `serving` if only other members degrade the cell, and `maintenance` during planned work."""
    disks: list[Disk] = []


class Server(Witness):
    """A member that runs a replica manager and domains."""

    is_leader: bool
    release: str
    cpu_cores: float | None
    """Of the replica manager alone."""
    domains: list[Domain]
    """Its current domains, and its most recently retired one if that was proven faulty."""


class Step(Model):
    """What one part of a task is doing."""

    text: str
    done: int = 0
    total: int = 0
    """0 if the step has no measurable length."""


class Task(Model):
    """A repair, recovery, roll-out, export or drill in progress, also one started elsewhere."""

    title: str
    steps: list[Step]


class CpuSaving(Model):
    """The cell's CPU use in the last minute, compared with a cell in which 2f+1 replicas are active."""

    measured_cores: float
    estimated_cores: float
    share_saved: float
    """Negative if the cell used more, as it may while a domain boots."""
    replicas_compared: int
    method: str


class Confirmed(Model):
    """What f+1 servers confirm in the modes `pbft` and `rebft`. Null means that too few agree."""

    epoch: int
    view: int | None
    leader: str | None
    active: list[int] | None
    passive: list[int] | None
    delivered: int
    """The last ordered sequence number."""
    stable: int
    """The last executed sequence number."""
    checkpoint_slot: int
    faults_tolerated: dict[str, int]
    """Now, for `safety` and for `liveness`."""


class Outbox(Model):
    """The mails and webhooks that have not been delivered."""

    waiting: int
    failed: int
    """These stay until an operator retries or deletes them."""
    used_bytes: int
    bytes_max: int


class Standby(Model):
    """The cell's role in a pair. Only a primary knows the fields from `name` on."""

    role: Literal["primary", "standby", "former_primary"]
    text: str
    copied: int | None
    """The primary's last sequence number that the standby has."""
    name: str | None
    state: str | None
    """`following`, `lagging`, `silent`, `creating`, `refused` or `taken_over`."""
    waits: bool | None
    behind: int | None
    """Ordered requests that the standby lacks."""
    lag_s: float | None
    report_age_s: float | None
    """The time since the follower's last report."""


class Backup(Model):
    """The ages of the cell's backups, in seconds. Null means that the servers know of none."""

    interval_s: int
    """0 if the cell file schedules no backups."""
    age_s: float | None
    is_overdue: bool
    restore_test_age_s: float | None
    archive_interval_s: int
    """0 if updates are not archived."""
    archive_age_s: float | None
    """The repository has every write that is older than this."""


class Routine(Model):
    """A task that every server repeats: the scrub, or the proactive recovery."""

    interval_s: int
    """0 if it is not scheduled."""
    age_s: float | None
    """Seconds since it was completed, on the server where that is longest ago. Null if one has never completed it."""
    is_overdue: bool


class Window(Model):
    """The window of vulnerability: the time within which at most `f` hosts may be taken over."""

    interval_s: int
    """0 if host recovery is not scheduled."""
    age_s: float | None
    """Null unless every host's last turn has reinstalled it."""
    is_overdue: bool
    reason: str


class CleanDisk(Model):
    """A disk on a copy of which a server starts its fresh domains."""

    server: int
    directory: int
    age_s: float | None
    """Seconds since the snapshot from which it was built. Null if the disk is missing."""
    due_in_s: float
    """Seconds until its rebuild is due; 0 if it is due now."""
    is_overdue: bool
    is_rebuilding: bool


class Upkeep(Model):
    """The last scrub, the last recovery and the clean disks."""

    scrub: Routine
    recovery: Routine
    not_covered: list[str]
    """What the last scrubs have left out."""
    window: Window | None = None
    """Null without host recovery."""
    clean_disks: list[CleanDisk] = []
    """Empty in a cell that needs none."""


class Cell(Model):
    """The cell at one moment."""

    name: str
    mode: str
    f: int
    observed_at_us: int
    """Microseconds since 1970, as are all times."""
    age_s: float
    """Time since the observation; normally about one second."""
    state: str
    """As in `spare status`."""
    faults_tolerated_now: int | None
    votes_needed: int | None
    guarantee: Guarantee
    conditions: list[Condition]
    servers: list[Server]
    witnesses: list[Witness]
    progress: list[Task]
    cpu: CpuSaving | None
    """Null without traffic, and in every mode but `spare`."""
    confirmed: Confirmed | None = None
    """Null in other modes. In these, everything in `servers` but `state` and `is_leader` is that server's claim."""
    outbox: Outbox | None = None
    """Null if the service does not use it, or too few servers report it."""
    maintenance: list[str] = []
    """The planned absences of members, each as a sentence. The cell is `degraded` meanwhile."""
    backup: Backup | None = None
    """Null if too few servers respond."""
    upkeep: Upkeep | None = None
    """Null if no server responds."""
    standby: Standby | None = None
    """Null unless the cell has a standby, or is one."""
    history_since_us: int = 0
    """When the dashboard found a new cell in place of the one that it had observed, and forgot that one's history."""


class Sample(Model):
    """The traffic of the servers that responded, over about three seconds. Null means not measured."""

    at_us: int
    requests_per_s: float | None
    latency_p50_ms: float | None
    """From arrival at a server to the reply, interpolated within a histogram bucket."""
    latency_p99_ms: float | None
    errors_per_s: float | None = None
    """Requests that were refused, failed, or outlasted the proxy's deadline. A service's error page is a reply."""


class Event(Model):
    """A line of `spare events`."""

    key: str
    """Identifies the event between requests."""
    at_us: int
    severity: str
    kind: str
    text: str
    members: list[str]
    """The members that reported it."""
    sequence: int | None
    """The request that it concerns."""
    is_drill: bool


class Line(Model):
    """One side of a row of a diff."""

    number: int | None
    before: str
    changed: str
    after: str


class Row(Model):
    """A row of a side-by-side diff. A `gap` stands for lines that are left out."""

    kind: Literal["same", "changed", "gap"]
    left: Line | None = None
    right: Line | None = None
    note: str = ""


class Diff(Model):
    """One part of a result, on the right, compared with that of the first result."""

    part: str
    result: int
    """Index into the results."""
    rows: list[Row]


class DisputedVote(Model):
    """The evidence of a disputed vote. Credentials are masked, but every text may be hostile: never parse it."""

    sequence: int
    evidence: Dispute
    diffs: list[Diff]


class RecoveryRequest(Model):
    """Starts a proactive recovery."""

    kind: Literal["lightweight", "resilient"]


class DrillRequest(Model):
    """Starts a drill."""

    kind: Literal["lie", "hang", "crash"]
    domain: str | None = Field(None, pattern=r"^s[0-9]{1,4}\.g[0-9]{1,9}$")
    """An active domain; by default the drill chooses one."""


class Finding(Model):
    """One line of an operation's result."""

    label: str
    text: str


class Operation(Model):
    """A recovery or drill that was started through this dashboard."""

    id: int
    title: str
    started_at_us: int
    state: Literal["running", "succeeded", "failed", "refused", "interrupted"]
    """`refused` means that the cell was not changed, and `interrupted` that it has stopped meanwhile."""
    progress: list[str]
    result: list[Finding]
    """The outcome, or the reason and the next step; empty while it runs."""
