"""Rates, quantiles and the CPU saving, from made-up counters whose results can be computed by hand."""

import pytest

from agreement.identifiers import MemberId
from replica_manager.api.measurements import Meter, Reading
from replica_manager.protocol.status import Status

SERVERS = (MemberId.server(0), MemberId.server(1))


def reading(server: int, second: int, per_s: int = 50, uptime_s: int | None = None) -> Reading:
    """A server whose manager uses 0.1 cores, its active replica 0.4, and its passive replica 0.025."""
    age = second if uptime_s is None else uptime_s
    domains = [(f"s{server}.g1", "active", 0.4), (f"s{server}.g2", "passive", 0.025)]
    status = {
        "uptime_s": age,
        "cpu_seconds": 0.1 * age,
        "counters": {"answered": per_s * age},
        "latency": {"bounds_ms": [10, 20], "counts": [per_s * age * 4 // 5, per_s * age // 5, 0], "sum_ms": 0},
        "domains": [
            {"domain": name, "server": server, "role": role, "cpu_seconds": cores * age}
            for name, role, cores in domains
        ],
    }
    return Reading(second, Status.parse(status))


def metered(seconds: int, per_s: int = 50, servers: tuple[MemberId, ...] = SERVERS) -> Meter:
    meter = Meter(2)
    for second in range(seconds):
        meter.record(second, {one: reading(one.number, second, per_s) for one in servers})
    return meter


def test_rates_add_up_and_quantiles_are_interpolated() -> None:
    sample = metered(5).record(5, {one: reading(one.number, 5) for one in SERVERS})
    assert (sample.requests_per_s, sample.latency_p50_ms, sample.latency_p99_ms) == (100, 6.25, 19.5)


def test_the_saving_compares_everything_measured_with_three_active_servers() -> None:
    saving = metered(20).saving(1)
    assert saving is not None
    assert (saving.measured_cores, saving.estimated_cores, saving.share_saved) == (1.05, 1.5, 0.3)


@pytest.mark.parametrize("meter", [metered(8), metered(20, per_s=0), metered(20, servers=SERVERS[:1])])
def test_no_saving_is_claimed_without_traffic_on_all_servers(meter: Meter) -> None:
    assert meter.saving(1) is None


def test_without_an_answer_the_rate_is_unknown_and_not_zero() -> None:
    assert metered(5).record(5, {}).requests_per_s is None
    assert metered(5, per_s=0).record(5, {SERVERS[0]: reading(0, 5, per_s=0)}).requests_per_s == 0


def test_a_restart_gives_no_negative_rate() -> None:
    sample = metered(5).record(5, {SERVERS[0]: reading(0, 5), SERVERS[1]: reading(1, 5, uptime_s=1)})
    assert sample.requests_per_s == 50


def test_a_release_without_histograms_still_has_a_rate() -> None:
    meter = Meter(1)
    samples = [meter.record(at, {SERVERS[0]: Reading(at, Status.of(counters={"answered": 7 * at}))}) for at in range(2)]
    assert (samples[-1].requests_per_s, samples[-1].latency_p50_ms) == (7, None)


def test_errors_add_up_unless_servers_may_lie() -> None:
    def errors_per_s(meter: Meter, *per_s: int) -> float | None:
        for second in (0, 1):
            counts = [one * second for one in per_s]
            statuses = [
                {"delivered": 0, "requests": {"refused": one, "failed": one}, "counters": {"failed_operations": one}}
                for one in counts
            ]
            sample = meter.record(
                0, {MemberId.server(at): Reading(second, Status.parse(one)) for at, one in enumerate(statuses)}
            )
        return sample.errors_per_s

    assert errors_per_s(Meter(2), 1, 2) == 6
    assert errors_per_s(Meter(4, confirmations=2), 1000, 3, 3, 0) == 3


def test_an_overdue_request_is_one_error_however_many_servers_hold_it():
    meter, samples = Meter(2, deadline_s=45), []
    for second in range(20):
        readings = {}
        for server in SERVERS:
            overdue = {"old": 1} | ({"one": 1, "group": 4} if second >= 5 + 6 * server.number else {})
            readings[server] = Reading(second, reading(server.number, second, 0).status | Status.of(overdue=overdue))
        samples.append(meter.record(second, readings))
    assert sum(sample.errors_per_s or 0 for sample in samples) == pytest.approx(5, abs=0.05)
    assert [sample.latency_p50_ms for sample in samples[4:9]] == [None, 45_000, 45_000, 45_000, None]
