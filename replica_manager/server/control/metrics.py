"""The Prometheus metrics of one member, derived from its status at each scrape.

The request path only increments integers; names, labels and text cost nothing until a scrape. Each member has its own
registry, so that several can run in one process.

Source: Prometheus, "Metric and label naming".
"""

import datetime
import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import asdict
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from replica_manager.intake.certificate_status import CertificateStatus, certificate_metrics
from replica_manager.protocol.health import Kind
from replica_manager.protocol.standby_health import STATES as STANDBY_STATES
from replica_manager.protocol.status import Condition, Histogram, Status

SERVER_STATES = ("starting", "serving", "degraded", "not_serving", "returning", "restarting", "learning", "standby")
ROLES = ("starting", "passive", "active", "retired")
COUNTERS_MAX = 500
"""Bounds a scrape, in case counter names ever come from outside the code."""
_MEDIAN = "log_write_ms_p50"
"""This value is listed among the counters in the status, but it is a gauge."""

Snapshot = Callable[[], Status]
"""Returns the member's status, as the control socket's `status` does."""
Samples = Sequence[tuple[tuple[str, ...], Mapping[str, Any]]]
"""Pairs of label values and the JSON form of the status, or of its part, that contains the value."""


class _Measure(NamedTuple):
    """A metric that exposes one number of the status."""

    name: str
    help: str
    key: tuple[str, ...]
    """The path of keys to the number, in the status or in a domain row."""
    is_counter: bool = False
    scale: float = 1.0
    """The factor that converts the status's unit to the metric's."""


_SERVER_MEASURES = (
    _Measure("spare_is_leader", "Whether this server is the leader.", ("is_leader",)),
    _Measure("spare_configuration", "Counts up with each change of the cell's members.", ("configuration",)),
    _Measure("spare_faults_tolerated", "Faults that the whole cell is configured to tolerate.", ("f",)),
    _Measure(
        "spare_faults_tolerated_now", "Additional faults that the cell can tolerate now.", ("faults_tolerated_now",)
    ),
    _Measure("spare_attesting", "With minbft and reminbft: whether the server uses its TPM.", ("is_attesting",)),
    _Measure("spare_protocol_version", "Protocol version that the cell uses.", ("version", "cell")),
    _Measure("spare_log_write_median_seconds", "Median duration of a log write.", ("counters", _MEDIAN), False, 1e-3),
    _Measure("spare_stability_threshold", "Matching votes that make a reply stable.", ("threshold",)),
    _Measure("spare_delivered_sequence", "Newest sequence number delivered by the agreement.", ("delivered",)),
    _Measure("spare_stable_sequence", "Sequence number up to which all requests are stable.", ("stable",)),
    _Measure("spare_execution_share", "With selective execution: executions per request.", ("execution_share",)),
    _Measure("spare_detached_reads", "Slow reads that are running beside writes.", ("reads", "detached")),
    _Measure("spare_clients", "Clients whose last request the cell remembers.", ("clients",)),
    _Measure("spare_update_buffer_updates", "Stable updates buffered for the passive replica.", ("buffer", "updates")),
    _Measure("spare_update_buffer_bytes", "Bytes of updates buffered for the passive replica.", ("buffer", "bytes")),
    _Measure("spare_update_buffer_disk_bytes", "Bytes of buffered updates that are on disk.", ("buffer", "disk_bytes")),
    _Measure("spare_refreshes", "Times the passive replica was resumed and brought up to date.", ("refreshes",), True),
    _Measure(
        "spare_last_refresh_updates", "Updates in the passive replica's last refresh.", ("last_refresh", "updates")
    ),
    _Measure(
        "spare_last_refresh_duration_seconds",
        "Duration of the passive replica's last refresh.",
        ("last_refresh", "duration_ms"),
        False,
        1e-3,
    ),
    _Measure(
        "spare_last_refresh_timestamp_seconds",
        "Unix time of the passive replica's last refresh.",
        ("last_refresh", "at_us"),
        False,
        1e-6,
    ),
    _Measure("spare_recoveries", "Proactive recoveries that the cell has started.", ("recoveries", "begun"), True),
    _Measure(
        "spare_recoveries_incomplete_in_a_row",
        "Consecutive recoveries, up to the latest, that did not renew every server.",
        ("recoveries", "incomplete_in_a_row"),
    ),
    _Measure("spare_roll_outs", "Image roll-outs that the cell has started.", ("rolling", "begun"), True),
    _Measure("spare_roll_out_under_way", "Whether an image roll-out is in progress.", ("rolling", "under_way")),
    _Measure("spare_roll_out_goes_back", "Whether a halted roll-out is rolling back.", ("rolling", "goes_back")),
    _Measure("spare_state_format", "Format in which domains send their snapshots.", ("state_format",)),
    _Measure("spare_planned_start", "Whether this process followed a planned stop.", ("is_planned_start",)),
    _Measure("spare_manager_cpu_seconds", "CPU time of the replica manager.", ("cpu_seconds",), True),
    _Measure("spare_manager_resident_bytes", "Resident memory of the replica manager.", ("rss_bytes",)),
    _Measure("spare_convictions", "Domains proven faulty, drills included.", ("incidents", "convictions"), True),
    _Measure("spare_suspicions", "Domains that the cell suspected as late or gone.", ("incidents", "suspicions"), True),
    _Measure("spare_stalls", "Requests that lacked equal votes in time.", ("incidents", "stalls"), True),
    _Measure("spare_disputed_requests", "Requests on which votes differed.", ("incidents", "disputes"), True),
    _Measure("spare_repairs", "Repairs finished on this server.", ("incidents", "repairs"), True),
    _Measure(
        "spare_last_recovery_duration_seconds",
        "Duration of the last recovery.",
        ("recoveries_ended", "last_duration_s"),
    ),
    _Measure(
        "spare_last_recovery_success_timestamp_seconds",
        "Unix time of the last complete recovery since this server started.",
        ("recoveries_ended", "last_complete_s"),
    ),
    _Measure("spare_clock_timestamp_seconds", "Unix time on the server's clock.", ("clock", "now_us"), False, 1e-6),
    _Measure(
        "spare_service_time_ahead_seconds",
        "How long the service's time will stand still, because it is ahead of the server's clock.",
        ("clock", "service_ahead_us"),
        False,
        1e-6,
    ),
    _Measure(
        "spare_last_scrub_timestamp_seconds", "Unix time of this server's last complete scrub.", ("last_scrub_s",)
    ),
    _Measure("spare_scrub_interval_seconds", "Configured time between scrubs; 0 if none.", ("scrub_interval_s",)),
    _Measure("spare_last_recovery_timestamp_seconds", "Unix time of the last complete recovery.", ("last_recovery_s",)),
    _Measure(
        "spare_recovery_interval_seconds", "Configured time between recoveries; 0 if none.", ("recovery_interval_s",)
    ),
    _Measure(
        "spare_schedule_start_timestamp_seconds",
        "Unix time from which this server's first scrub and recovery are scheduled.",
        ("scheduled_since_s",),
    ),
    _Measure(
        "spare_vulnerability_window_seconds",
        "With host recovery: time within which every host was reinstalled; absent if one was not.",
        ("window_s",),
    ),
    _Measure("spare_host_recovery_interval_seconds", "Configured `host_interval_s`; 0 if none.", ("host_interval_s",)),
    _Measure("spare_host_recovery_overdue", "Whether host recovery is overdue.", ("is_window_overdue",)),
    _Measure(
        "spare_last_backup_timestamp_seconds",
        "Unix time of the last backup that passed its checks.",
        ("last_backup_s",),
    ),
    _Measure("spare_backup_interval_seconds", "Configured time between backups; 0 if none.", ("backup_interval_s",)),
    _Measure(
        "spare_last_restore_test_timestamp_seconds",
        "Unix time when a fresh instance last loaded the newest backup.",
        ("last_restore_test_s",),
    ),
    _Measure(
        "spare_archive_interval_seconds",
        "Configured time between uploads of updates; 0 if they are not archived.",
        ("archive_interval_s",),
    ),
    _Measure(
        "spare_archive_pushed_timestamp_seconds",
        "Unix time up to which the repository has the cell's writes.",
        ("archive_pushed_s",),
    ),
    _Measure("spare_archive_gap_timestamp_seconds", "Unix time of the last gap in the archive.", ("archive_gap_s",)),
    _Measure("spare_archive_bytes", "Disk space of the updates that this server keeps to archive.", ("archive_bytes",)),
    _Measure("spare_is_standby", "Whether the cell is a standby that has not been promoted.", ("is_standby",)),
    _Measure("spare_standby_awaited", "Whether replies wait for the cell's standby.", ("awaits_standby",)),
    _Measure("spare_standby_lag_seconds", "Age of the oldest request that the standby lacks.", ("standby", "lag_s")),
    _Measure("spare_standby_lag_requests", "Ordered requests that the standby lacks.", ("standby", "behind")),
    _Measure("spare_follower_silent_seconds", "Time since the follower's last report.", ("standby", "report_age_s")),
    _Measure(
        "spare_drill_running", "Whether a drill is running; only if drills are enabled.", ("drills", "is_running")
    ),
    _Measure("spare_store_used_bytes", "Used bytes of the record store.", ("store", "used_bytes")),
    _Measure("spare_store_quota_bytes", "Quota of the record store.", ("store", "quota_bytes")),
    _Measure("spare_outbox_waiting", "Mails and webhooks that wait for delivery.", ("outbox", "waiting")),
    _Measure("spare_outbox_failed", "Mails and webhooks that have failed, and need an operator.", ("outbox", "failed")),
    _Measure("spare_outbox_bytes", "Size of the waiting and the failed items.", ("outbox", "used_bytes")),
    _Measure("spare_outbox_limit_bytes", "Size limit of the outbox; 0 until it is used.", ("outbox", "bytes_max")),
    _Measure(
        "spare_outbox_oldest_timestamp_seconds",
        "Unix time when the oldest waiting item was queued; 0 if none waits.",
        ("outbox", "oldest_us"),
        False,
        1e-6,
    ),
)
_LINK_UP = _Measure("spare_link_up", "Whether the link to another member is open.", ("up",))
_DISK_MEASURES = (
    _Measure("spare_disk_free_bytes", "Free space for `state_dir` or a `storage` directory.", ("free_bytes",)),
    _Measure("spare_disk_size_bytes", "File system size of `state_dir` or a `storage` directory.", ("size_bytes",)),
)
_CLEAN_DISK_MEASURES = (
    _Measure("spare_clean_disk_age_seconds", "Age of the snapshot from which a clean disk was built.", ("age_s",)),
    _Measure("spare_clean_disk_due_seconds", "Time until a clean disk's rebuild is due; 0 if it is.", ("due_in_s",)),
    _Measure("spare_clean_disk_overdue", "Whether a clean disk's rebuild is overdue.", ("is_overdue",)),
    _Measure("spare_clean_disk_rebuilding", "Whether a clean disk is being rebuilt.", ("is_rebuilding",)),
    _Measure("spare_clean_disk_missing", "Whether the server lacks a clean disk that it should have.", ("is_missing",)),
)
_DOMAIN_MEASURES = (
    _Measure("spare_domain_cpu_seconds", "CPU time of the domain's process.", ("cpu_seconds",), True),
    _Measure("spare_domain_memory_bytes", "Resident memory of the domain's process.", ("memory_bytes",)),
    _Measure("spare_domain_written_bytes", "Bytes that the domain has written to disk.", ("written_bytes",), True),
    _Measure("spare_domain_suspended_seconds", "Time the domain was suspended.", ("suspended_seconds",), True),
    _Measure("spare_domain_cursor", "First sequence number not yet sent to the domain.", ("cursor",)),
)
_NOT_IN_A_NAME = re.compile(r"[^a-z0-9_]")


class StatusCollector(Collector):
    """Converts the status to metric families at each scrape."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def describe(self) -> Iterable[Metric]:
        """Describe no metrics, so that registration does not read the status."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Read the status once and yield its metrics."""
        status = self._snapshot()
        yield from _of_every_member(status)
        if status.witness is not None:
            return
        own: Samples = [((), status.document)]
        for measure in _SERVER_MEASURES:
            yield _family(measure, (), own)
        yield _one_of("spare_server_state", "1 for the current state.", ("state",), SERVER_STATES, own, "state")
        text = "1 for the state of the cell's standby, if it has one."
        yield _one_of("spare_standby_state", text, ("state",), STANDBY_STATES, own, "standby_state")
        yield from _tallies(status)
        yield _conditions(status.conditions)
        site = status.site_certificate
        yield from certificate_metrics(CertificateStatus(site.starts_s, site.expires_s, site.error) if site else None)
        yield _emulation(status.emulation_reason)
        clean = [((str(one.directory),), asdict(one) | {"is_missing": one.age_s is None}) for one in status.clean_disks]
        for measure in _CLEAN_DISK_MEASURES:
            yield _family(measure, ("directory",), clean)
        domains = [((domain.domain, str(domain.server)), domain.document) for domain in status.domains]
        labels = ("domain", "server")
        for measure in _DOMAIN_MEASURES:
            yield _family(measure, labels, domains)
        yield _one_of("spare_domain_role", "1 for the domain's role.", (*labels, "role"), ROLES, domains, "role")
        yield from _counters(status.counts)


def new_registry(snapshot: Snapshot) -> CollectorRegistry:
    """Return a registry that exposes the status from `snapshot`."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(StatusCollector(snapshot))
    return registry


def render(registry: CollectorRegistry) -> bytes:
    """Return a scrape of `registry` in the text format."""
    return generate_latest(registry)


def _of_every_member(status: Status) -> Iterator[Metric]:
    """Yield the metrics that witnesses have too."""
    member = f"s{status.server}" if status.witness is None else f"w{status.witness}"
    info = GaugeMetricFamily("spare_member_info", "Always 1; names the member.", labels=("member", "release"))
    info.add_metric((member, status.release), 1)
    yield info
    yield _family(_LINK_UP, ("peer",), [((link.member,), asdict(link)) for link in status.links])
    for measure in _DISK_MEASURES:
        yield _family(measure, ("use",), [((disk.use,), asdict(disk)) for disk in status.disks])
    expiry = GaugeMetricFamily(
        "spare_certificate_expiry_timestamp_seconds",
        "Unix time when the member's or the authority's certificate expires.",
    )
    if certificate := status.certificate:
        expires = datetime.datetime.strptime(certificate.expires, "%Y-%m-%d %H:%M UTC").replace(tzinfo=datetime.UTC)
        expiry.add_metric((), expires.timestamp())
    yield expiry
    yield _histogram("spare_log_write_duration_seconds", "Duration of a log write.", status.log_write_latency)
    text = "Time since this member last raised each alarm, even if it has restarted since; drills excluded."
    ages = GaugeMetricFamily("spare_last_alarm_age_seconds", text, labels=("alarm",))
    for alarm, age_s in status.alarm_ages_s.items():
        ages.add_metric((alarm,), age_s)
    yield ages
    text = "1 for each member that this one knows to be away for planned work."
    planned = GaugeMetricFamily("spare_maintenance", text, labels=("member",))
    for absent in status.maintenance or ():
        planned.add_metric((absent,), 1)
    yield planned


def _tallies(status: Status) -> Iterator[Metric]:
    latency = status.latency
    yield _histogram("spare_request_duration_seconds", "Time from arrival to reply, of answered requests.", latency)
    text = "Requests to this server: answered, refused before ordering, or failed."
    yield _counts("spare_client_requests", text, "outcome", status.requests)
    reads = {key: n for key, n in status.reads.items() if key in ("answered", "ordered")}
    yield _counts("spare_reads", "Attempted unordered reads, by whether they had to be ordered.", "outcome", reads)
    ended = {key: n or 0 for key, n in status.recoveries_ended.items() if key in ("complete", "incomplete")}
    yield _counts("spare_recoveries_ended", "Proactive recoveries, complete or incomplete.", "outcome", ended)
    text = "Events that raised each alarm while this server was serving, drills excluded."
    yield _counts("spare_alarms", text, "alarm", status.alarms)


def _counts(name: str, text: str, label: str, counts: Mapping[str, float]) -> Metric:
    family = CounterMetricFamily(name, text, labels=(label,))
    for value, count in counts.items():
        family.add_metric((value,), count)
    return family


def _histogram(name: str, text: str, report: Histogram | None) -> Metric:
    family = HistogramMetricFamily(name, text)
    if report is not None:
        bounds = [*(str(bound_ms / 1000) for bound_ms in report.bounds_ms), "+Inf"]
        family.add_metric((), list(zip(bounds, itertools.accumulate(report.counts), strict=True)), report.sum_ms / 1000)
    return family


def _family(measure: _Measure, labels: tuple[str, ...], samples: Samples) -> Metric:
    kind = CounterMetricFamily if measure.is_counter else GaugeMetricFamily
    family = kind(measure.name, measure.help, labels=labels)
    for label_values, source in samples:
        value = _look_up(source, measure.key)
        if value is not None:
            family.add_metric(label_values, value * measure.scale)
    return family


def _look_up(source: Mapping[str, Any], key: tuple[str, ...]) -> float | None:
    """Return the number at `key`; None if it is missing, as some are while a server starts."""
    value: Any = source
    for part in key:
        if not isinstance(value, Mapping):
            return None
        value = value.get(part)
    return float(value) if isinstance(value, int | float) else None


def _one_of(
    name: str,
    text: str,
    labels: tuple[str, ...],
    choices: tuple[str, ...],
    samples: Samples,
    key: str,
) -> Metric:
    """Return a gauge with one series per choice: 1 for the current choice and 0 for the others."""
    family = GaugeMetricFamily(name, text, labels=labels)
    for label_values, source in samples:
        for choice in choices:
            family.add_metric((*label_values, choice), float(source.get(key) == choice))
    return family


def _conditions(conditions: Sequence[Condition]) -> Metric:
    family = GaugeMetricFamily("spare_conditions", "Current health conditions, by kind.", labels=("kind",))
    for kind in Kind:
        family.add_metric((kind.value,), sum(condition.kind == kind for condition in conditions))
    return family


def _emulation(reason: str | None) -> Metric:
    family = GaugeMetricFamily(
        "spare_emulation_fallback", "Whether VMs are emulated because KVM is unusable, and why.", labels=("reason",)
    )
    family.add_metric((reason or "",), bool(reason))
    return family


def _counters(counters: Mapping[str, float]) -> Iterator[Metric]:
    for name in sorted(counters)[:COUNTERS_MAX]:
        if name != _MEDIAN:
            metric_name = "spare_" + _NOT_IN_A_NAME.sub("_", name.lower()).removesuffix("_total")
            yield CounterMetricFamily(metric_name, f"Count of {name.replace('_', ' ')}.", value=counters[name])
