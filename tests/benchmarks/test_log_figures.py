"""The plan, the samples and the figures of `spare bench agreement`, without any process."""

import random
import statistics
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.statistics import median_interval, paired_ratios
from benchmarks.replicated_logs import etcd_messages as wire
from benchmarks.replicated_logs.etcd_messages import put_request, varint
from benchmarks.replicated_logs.member_protocol import MESSAGE_BYTES_MAX, MessageReader, encode
from benchmarks.replicated_logs.plan import Plan, Sample, complete_samples, left_to_do, seconds_left
from benchmarks.replicated_logs.rows import TABLE_COLUMNS, etcd_figures, ratio_rows, system_rows, table_rows
from benchmarks.replicated_logs.systems import Durability, SystemName

SYSTEMS: dict[Durability, tuple[SystemName, ...]] = {"sync": ("spare", "etcd"), "none": ("spare", "pysyncobj")}


def make_plan(rounds: int = 3) -> Plan:
    return Plan.of(rounds, (1, 16), (64, 1024), SYSTEMS)


def sample(durability: Durability, system: SystemName, **fields: Any) -> Sample:
    values: dict[str, Any] = {
        "round": 0, "outstanding": 1, "payload_bytes": 64, "requests": 100, "throughput_rps": 50.0, "p50_ms": 1.0,
        "p99_ms": 2.0, "client_cpu_us": 10.0, "members_cpu_us": 90.0, "syncs": 2.0, "peer_bytes": 300.0,
        "load_average": 0.5, "steal_percent": 0.0,
    }  # fmt: skip
    return Sample(durability=durability, system=system, **{**values, **fields})


def all_samples(plan: Plan) -> list[Sample]:
    return [
        sample(c.durability, system, round=c.round, **c.point._asdict())
        for c in plan.comparisons()
        for system in c.systems
    ]


def test_every_point_is_compared_once_per_round_and_every_system_is_sometimes_first() -> None:
    comparisons = list(make_plan().comparisons())
    places = [(c.round, c.durability, c.point) for c in comparisons]
    assert len(places) == len(set(places)) == 3 * 2 * 4
    assert all(sorted(c.systems) == sorted(SYSTEMS[c.durability]) for c in comparisons)
    for durability, systems in SYSTEMS.items():
        assert {c.systems[0] for c in comparisons if c.durability == durability} == set(systems)
    assert make_plan().session_count() == 48


def test_only_incomplete_comparisons_are_measured_again() -> None:
    plan = make_plan()
    taken = all_samples(plan)
    assert left_to_do(plan, taken) == []
    kept = complete_samples(plan, taken[:-1])
    assert len(kept) == len(taken) - 2
    (left,) = left_to_do(plan, taken[:-1])
    assert left == list(plan.comparisons())[-1]


def test_samples_of_points_that_are_not_in_the_plan_are_dropped() -> None:
    assert complete_samples(make_plan(), [sample("sync", s, payload_bytes=77) for s in SYSTEMS["sync"]]) == []


def test_the_time_left_is_a_guess_until_something_is_measured() -> None:
    assert seconds_left(10, 0, 3.0, 5.0) == 50
    assert seconds_left(10, 2, 6.0, 5.0) == 30


@pytest.mark.slow
@given(st.lists(st.floats(0.1, 10), min_size=1, max_size=9))
def test_the_median_lies_in_its_interval_and_the_interval_within_the_values(values: list[float]) -> None:
    found = median_interval(values)
    assert min(values) <= found.low <= found.value <= found.high <= max(values)
    assert found.value == statistics.median(values)


@pytest.mark.slow
def test_nineteen_of_twenty_intervals_hold_the_true_median_also_of_seven_values() -> None:
    """The percentile bootstrap alone would hold it in 87 of 100 cases."""
    generator = random.Random(5)
    held = 0
    for _ in range(200):
        found = median_interval([generator.gauss(1.0, 0.2) for _ in range(7)])
        held += found.low <= 1.0 <= found.high
    assert 0.95 <= held / 200 <= 1.0


def test_ratios_are_of_the_same_round() -> None:
    assert paired_ratios([2.0, 9.0], [1.0, 3.0]) == [2.0, 3.0]
    with pytest.raises(ValueError, match="longer"):
        paired_ratios([1.0], [1.0, 2.0])


def test_a_ratio_compares_round_by_round_whatever_the_order_of_the_samples() -> None:
    """The machine was twice as slow in round 1: both systems were, so the ratio is the same."""
    plan = Plan.of(2, (1,), (64,), {"sync": ("spare", "etcd")})
    samples = [
        sample("sync", "etcd", round=1, throughput_rps=10.0),
        sample("sync", "spare", round=1, throughput_rps=30.0),
        sample("sync", "spare", round=0, throughput_rps=60.0),
        sample("sync", "etcd", round=0, throughput_rps=20.0),
    ]
    (row,) = ratio_rows(plan, samples)
    assert row["versus"] == "etcd"
    assert row["throughput_rps"] == {"median": 3.0, "low": 3.0, "high": 3.0, "by_round": [3.0, 3.0]}


def test_a_system_that_does_not_count_syncs_has_none() -> None:
    plan = Plan.of(1, (1,), (64,), {"none": ("spare", "pysyncobj")})
    samples = [sample("none", "spare", syncs=0.0), sample("none", "pysyncobj", syncs=None, peer_bytes=None)]
    rows = system_rows(plan, samples)
    assert [row["syncs"] for row in rows] == [{"median": 0, "low": 0, "high": 0}, None]
    lines = table_rows({"systems": rows, "ratios": ratio_rows(plan, samples)})
    assert [line[TABLE_COLUMNS.index("syncs")] for line in lines] == ["0.000", "-"]
    assert [bool(line[-1]) for line in lines] == [False, True]


def test_every_sample_of_a_plan_has_a_key_of_its_own() -> None:
    """The journal keeps one sample for each."""
    samples = all_samples(make_plan())
    assert len({sample.key for sample in samples}) == len(samples)


@given(st.lists(st.tuples(st.integers(0, 2**32 - 1), st.binary(max_size=50)), max_size=6), st.integers(1, 9))
def test_messages_come_out_as_they_went_in_however_the_bytes_arrive(
    messages: list[tuple[int, bytes]], step: int
) -> None:
    data = b"".join(encode(number, body) for number, body in messages)
    reader = MessageReader()
    found = [message for start in range(0, len(data), step) for message in reader.feed(data[start : start + step])]
    assert found == messages


@pytest.mark.parametrize("length", [0, 3, MESSAGE_BYTES_MAX + 1])
def test_a_length_that_no_message_has_is_refused(length: int) -> None:
    with pytest.raises(ValueError, match=f"{length} bytes"):
        MessageReader().feed(length.to_bytes(4, "big"))


def test_a_put_is_what_protobuf_says() -> None:
    """Source: protobuf, "Encoding": field 1 and 2 of wire type 2; 300 is the manual's own example of a varint."""
    assert varint(300) == b"\xac\x02"
    assert put_request(b"k", b"v" * 300) == b"\x0a\x01k\x12\xac\x02" + b"v" * 300


def test_the_ratio_to_etcd_and_the_clients_share_are_reported_without_a_verdict() -> None:
    rounds = [{"round": number, "outstanding": clients} for number in range(7) for clients in (1, 64)]
    samples = [sample("sync", "cell", **where, throughput_rps=40.0) for where in rounds]
    samples += [sample("sync", "etcd", **where, client_cpu_us=30.0) for where in rounds]
    found = {one.figure: (one.value, one.reached) for one in etcd_figures(samples)}
    assert found["1 clients, 64 bytes: throughput, cell / etcd"] == (0.8, None)
    assert found["64 clients, 64 bytes: throughput, cell / etcd"] == (0.8, None)
    assert found["64 clients, 64 bytes: clients' share of CPU time, etcd"] == (0.25, None)


def test_a_put_counts_only_with_a_response_message_however_the_bytes_arrive() -> None:
    connection = wire.PutConnection()
    first, second = connection.put(b"a", b"1"), connection.put(b"b", b"2")
    answer = wire.frame(wire.HEADERS, wire.END_HEADERS, first) + wire.frame(wire.DATA, 0, first, bytes(5))
    answer += wire.frame(wire.HEADERS, wire.END_HEADERS | wire.END_STREAM, first, b"status")
    assert [stream for byte in answer for stream in connection.feed(bytes([byte]))] == [first]
    with pytest.raises(LoadFailed, match="refused"):
        connection.feed(wire.frame(wire.HEADERS, wire.END_HEADERS | wire.END_STREAM, second, b"status"))


def test_a_large_put_waits_for_the_windows_of_the_connection_and_of_its_stream() -> None:
    connection, more = wire.PutConnection(), (50_000).to_bytes(4)
    stream = connection.put(b"a", b"\xee" * 100_000)
    sent = connection.take_output().count(0xEE)
    assert wire.WINDOW_BYTES - 20 < sent < wire.WINDOW_BYTES
    connection.feed(wire.frame(wire.WINDOW_UPDATE, 0, 0, more))
    assert connection.take_output() == b""
    connection.feed(wire.frame(wire.WINDOW_UPDATE, 0, stream, more))
    assert sent + connection.take_output().count(0xEE) == 100_000
