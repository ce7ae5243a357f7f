"""Metrics show the status of the server under stable names."""

from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from replica_manager.protocol.status import Status
from replica_manager.server.control.metrics import new_registry, render
from tests.replica_manager.server.control.sample_status import STATUS


def samples_of(status: dict[str, Any]) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Scrape `status` and parse it as a Prometheus server does."""
    text = render(new_registry(lambda: Status.parse(status))).decode()
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_numbers_of_the_status_are_metrics_with_units() -> None:
    """Counters end in `_total`, times are seconds."""
    samples = samples_of(STATUS)
    assert samples["spare_delivered_sequence", ()] == 120
    assert samples["spare_is_leader", ()] == 1
    assert samples["spare_refreshes_total", ()] == 9
    assert samples["spare_last_refresh_duration_seconds", ()] == 0.042
    assert samples["spare_last_refresh_timestamp_seconds", ()] == 1_700_000_000
    assert samples["spare_manager_cpu_seconds_total", ()] == 1.5
    assert samples["spare_server_state", (("state", "serving"),)] == 1
    assert samples["spare_server_state", (("state", "degraded"),)] == 0


def test_health_is_in_the_metrics() -> None:
    """The configured number of tolerated faults stays. The current number and its cause are separate metrics."""
    samples = samples_of(STATUS)
    assert (samples["spare_faults_tolerated", ()], samples["spare_faults_tolerated_now", ()]) == (1, 0)
    assert samples["spare_conditions", (("kind", "witness_missing"),)] == 1
    assert samples["spare_conditions", (("kind", "server_missing"),)] == 0
    assert samples["spare_emulation_fallback", (("reason", "/dev/kvm is missing"),)] == 1


def test_the_median_is_a_gauge() -> None:
    """Prometheus would take each fall of a counter for a reset."""
    text = render(new_registry(lambda: Status.parse(STATUS))).decode()
    assert "# TYPE spare_log_write_median_seconds gauge\nspare_log_write_median_seconds 0.002\n" in text


def test_histogram_buckets_are_cumulative_and_in_seconds() -> None:
    samples, name = samples_of(STATUS), "spare_request_duration_seconds"
    assert [samples[f"{name}_bucket", (("le", bound),)] for bound in ("0.001", "0.002", "+Inf")] == [5, 5, 7]
    assert (samples[f"{name}_count", ()], samples[f"{name}_sum", ()]) == (7, 1.5)


def test_a_witness_has_links_disks_and_a_certificate_but_no_server_state() -> None:
    samples = samples_of(
        {"witness": 0, "release": "1.0"} | {key: STATUS[key] for key in ("links", "disks", "certificate")}
    )
    assert samples == {
        ("spare_member_info", (("member", "w0"), ("release", "1.0"))): 1,
        ("spare_link_up", (("peer", "s1"),)): 1,
        ("spare_link_up", (("peer", "w0"),)): 0,
        ("spare_disk_free_bytes", (("use", "state_dir"),)): 10,
        ("spare_disk_size_bytes", (("use", "state_dir"),)): 100,
        ("spare_certificate_expiry_timestamp_seconds", ()): 1_699_999_980,
    }


def test_domains_are_labels() -> None:
    """One series per domain, its role as one of a fixed set."""
    samples = samples_of(STATUS)
    passive = (("domain", "s0.g2"), ("server", "0"))
    assert samples["spare_domain_suspended_seconds_total", passive] == 60.5
    assert samples["spare_domain_cursor", passive] == 101
    assert samples["spare_domain_role", (("domain", "s0.g2"), ("role", "passive"), ("server", "0"))] == 1
    assert samples["spare_domain_role", (("domain", "s0.g2"), ("role", "active"), ("server", "0"))] == 0


def test_plain_counters_become_metrics_whatever_they_are_called() -> None:
    """Names are converted to valid metric names that end in a single `_total`."""
    samples = samples_of(STATUS)
    assert samples["spare_votes_sent_total", ()] == 240
    assert samples["spare_fsyncs_total", ()] == 3
    assert samples["spare_requests_total", ()] == 11


def test_a_server_that_starts_has_fewer_metrics_and_no_error() -> None:
    """What is not measured yet is absent, not zero."""
    samples = samples_of({"state": "starting", "last_refresh": None})
    assert samples["spare_server_state", (("state", "starting"),)] == 1
    assert ("spare_delivered_sequence", ()) not in samples
    assert ("spare_last_refresh_updates", ()) not in samples
