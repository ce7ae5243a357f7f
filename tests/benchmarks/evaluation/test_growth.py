"""How cost grows: the formula, the fit, and what is made of samples."""

import os
import random
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agreement.changes import Batch, Entry, encode_batch
from benchmarks.evaluation.figures import figures
from benchmarks.evaluation.growth_figures import (
    Undetermined,
    cpu_constants,
    fitted,
    growth_lines,
    growth_points,
    state_points,
)
from benchmarks.evaluation.growth_model import (
    Batching,
    Shape,
    accept_head_bytes,
    entry_bytes,
    frame_bytes,
    heartbeat_bytes_per_s,
    log_bytes,
    network_bytes,
    recovery_bytes_at_most,
    slot_message_bytes,
    slot_record_bytes,
    syncs_at_most,
    vote_bytes,
)
from benchmarks.evaluation.load_run import fill_state, measure_growth, measure_recovery
from benchmarks.evaluation.matrix import GrowthWork, StateWork, SystemKey, plan
from benchmarks.evaluation.plots import plot_all
from benchmarks.evaluation.profile import QUICK, Profile
from benchmarks.evaluation.samples import GrowthSample, StateSample
from benchmarks.evaluation.services import KeyValueService
from benchmarks.evaluation.systems import CellSystem, Place, running
from benchmarks.harness.load.framed import requests_of
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import RequestContext

PROFILE = replace(QUICK, parts=("growth",))
ROOT = Path(__file__).parents[3]
BATCHING = Batching(slots=0.1, frames=0.5)
KIB, MIB = 1 << 10, 1 << 20
CPU_US = (100.0, 20.0, 0.01, 0.005)
"""Per manager: a request, a vote of another server, a byte of request and reply, a byte of an update."""


# -- the formula -----------------------------------------------------------------------------------------------


def test_a_byte_more_of_a_request_crosses_the_network_for_every_copy_and_is_written_by_every_server() -> None:
    """f copies from the leader, and one to it from those who are connected elsewhere."""
    for f in (1, 2, 3):
        low, high = Shape(f, 8192), Shape(f, 16_384)
        more = network_bytes(high, BATCHING) - network_bytes(low, BATCHING)
        records = 8192 / 16_384 * 22
        assert more == pytest.approx((f + f / (f + 1)) * (8192 + records))
        assert log_bytes(high, BATCHING) - log_bytes(low, BATCHING) == pytest.approx((f + 1) * 8192)


def test_a_request_that_does_not_grow_costs_votes_of_every_pair_and_what_its_slot_and_frames_cost() -> None:
    shape = Shape(2, 64)
    alone = (2 + 2 / 3) * (entry_bytes(64) + 64 / 16_384 * 22) + 6 * vote_bytes()
    assert network_bytes(shape, Batching(0, 0)) == pytest.approx(alone)
    assert network_bytes(shape, Batching(1, 0)) == pytest.approx(
        alone + 2 * accept_head_bytes() + 6 * slot_message_bytes()
    )
    assert network_bytes(shape, Batching(0, 4)) == pytest.approx(alone + 4 * frame_bytes())
    assert network_bytes(shape, Batching(0, 0, 0.5)) == pytest.approx(alone + 0.5 * 2 * heartbeat_bytes_per_s())
    assert log_bytes(shape, Batching(1, 0)) == 3 * (entry_bytes(64) + slot_record_bytes())
    assert syncs_at_most(shape, Batching(0.5, 0)) == 1.5


def test_the_constants_are_lengths_of_what_is_sent() -> None:
    """A vote is a digest and a number of three bytes; a frame has its length, its array, and a record of TLS around."""
    assert vote_bytes() == 32 + 3
    assert frame_bytes() == 4 + 1 + 22
    assert entry_bytes(2000) - entry_bytes(1000) == 1000
    batch = Batch(tuple(Entry(0, 1, number, bytes(100)) for number in range(1000, 1010)))
    heads = len(encode_batch(batch)) - 10 * 100
    assert 0 < entry_bytes(0) < 100 > heads / 10


def test_a_recovery_sends_digests_and_no_state() -> None:
    one, other = (recovery_bytes_at_most(1, mib * MIB, 256 * KIB, 0.0) for mib in (16, 64))
    assert other == pytest.approx(one * 257 / 65)
    assert 2 * 256 * 32 < other < 0.001 * 64 * MIB
    assert recovery_bytes_at_most(2, 16 * MIB, 256 * KIB, 0.0) == 3 * one


def test_digests_are_repeated_while_their_snapshot_is_open() -> None:
    never, thrice = (recovery_bytes_at_most(1, 64 * MIB, 256 * KIB, seconds) for seconds in (0.0, 3.0))
    assert thrice - never == 2 * 257 * 3 * (32 + 2)


# -- the fit ---------------------------------------------------------------------------------------------------


def test_constants_of_exact_points_are_found_though_their_sizes_differ_by_far() -> None:
    generator = random.Random(7)
    wanted = [3.0, 0.25, 4e-6]
    rows = [[1.0, generator.uniform(1, 9), generator.uniform(0, 1e7)] for _ in range(12)]
    values = [sum(one * other for one, other in zip(wanted, row, strict=True)) for row in rows]
    assert fitted(rows, values) == pytest.approx(wanted)


def test_errors_count_relative_to_the_value() -> None:
    """Two contradicting points: the small one is missed by as great a share as the large one."""
    (constant,) = fitted([[1.0], [1.0]], [1.0, 3.0])
    assert constant == pytest.approx((1 + 1 / 3) / (1 + 1 / 9))


@pytest.mark.parametrize(
    ("rows", "values"),
    [([], []), ([[1.0, 2.0]], [1.0]), ([[1.0, 2.0], [2.0, 4.0]], [1.0, 2.0]), ([[0.0], [0.0]], [1.0, 1.0])],
)
def test_points_that_do_not_determine_the_constants_are_refused(rows: list[list[float]], values: list[float]) -> None:
    with pytest.raises(Undetermined):
        fitted(rows, values)


# -- which points ----------------------------------------------------------------------------------------------


def growth_works(profile: Profile) -> list[GrowthWork]:
    return [point.work for stage in plan(profile) for point in stage.points if isinstance(point.work, GrowthWork)]


def test_one_thing_grows_while_the_others_stay() -> None:
    shapes = {(work.system.f, work.payload_bytes, work.update_bytes) for work in growth_works(PROFILE)}
    assert shapes == {
        *((f, 1024, 0) for f in (1, 2, 3)),
        *((1, size, 0) for size in QUICK.growth_sizes),
        *((1, 64, size) for size in QUICK.growth_sizes),
    }


def test_every_round_begins_with_another_shape_and_every_state_has_a_cell_of_its_own() -> None:
    growth, states = plan(PROFILE)
    firsts = [next(w for w in growth_works(PROFILE) if w.round == number) for number in range(QUICK.growth_rounds)]
    assert len({(one.system, one.payload_bytes, one.update_bytes) for one in firsts}) == QUICK.growth_rounds
    assert [system.state_bytes for system in states.systems] == [4 * MIB, 16 * MIB, 64 * MIB]
    assert "growth/spare-key-value-f1-u100-16mib/recovery/round-1" in {point.key for point in states.points}
    done = [point.key for point in growth.points if "-f3-" in point.key]
    assert [system.f for system in growth.without(done).systems] == [1, 2]


def test_without_spare_nothing_grows() -> None:
    assert plan(replace(PROFILE, modes=("crash", "appbft"))) == []


# -- from samples to figures -----------------------------------------------------------------------------------


def sample_of(work: GrowthWork) -> GrowthSample:
    """A sample that is as the formula has it."""
    shape, requests, servers = Shape(work.system.f, work.payload_bytes), 10_000, work.system.f + 1
    terms = (1, work.system.f, work.payload_bytes, work.update_bytes)
    used = network_bytes(shape, BATCHING._replace(seconds=1.5 / requests))
    cpu_us = servers * sum(constant * term for constant, term in zip(CPU_US, terms, strict=True))
    return GrowthSample(
        f=shape.f, payload_bytes=work.payload_bytes, update_bytes=work.update_bytes, round=work.round,
        requests=requests, failed_requests=0, throughput_rps=1000.0, window_s=1.5, cpu_s=cpu_us * requests / 1e6,
        network_bytes=round(requests * used), frames=round(requests * BATCHING.frames),
        slots=round(requests * BATCHING.slots), log_bytes=round(requests * log_bytes(shape, BATCHING)),
        syncs=round(0.5 * requests * syncs_at_most(shape, BATCHING)), load_average=[1.0], steal_percent=0.0,
    )  # fmt: skip


def state_sample_of(work: StateWork) -> StateSample:
    size = work.system.state_bytes
    duration_s = 2.0 + size / MIB / 20
    return StateSample(
        f=1, state_bytes=size, part_bytes=256 * KIB, round=work.round, duration_s=duration_s, phases_s={},
        cpu_s=0.5 + size / MIB / 100, network_bytes=0.6 * recovery_bytes_at_most(1, size, 256 * KIB, duration_s),
        load_average=[1.0], steal_percent=0.0,
    )  # fmt: skip


def samples_of(profile: Profile = PROFILE) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for stage in plan(profile):
        for point in stage.points:
            if isinstance(point.work, GrowthWork):
                found[point.key] = msgspec.to_builtins(sample_of(point.work))
            elif isinstance(point.work, StateWork):
                found[point.key] = msgspec.to_builtins(state_sample_of(point.work))
    return found


def test_samples_that_follow_the_formula_have_no_error_and_yield_its_constants() -> None:
    found = {one.figure: one for one in figures(PROFILE, samples_of())}
    for name in ("private network bytes", "log bytes"):
        one = found[f"formula of {name} per request, greatest relative error"]
        assert (one.value, one.rounds) == (pytest.approx(0, abs=1e-4), QUICK.growth_rounds)
    assert found["syncs per request / their bound in the formula, greatest"].value == 0.5
    assert found["private network per request, updates of 32 KiB / of 64 B"].value == 1
    fits = [one.value for name, one in found.items() if name.startswith("CPU of managers, fitted")]
    assert fits == pytest.approx([CPU_US[0], CPU_US[1], CPU_US[2] * KIB, CPU_US[3] * KIB], rel=1e-3)
    assert found["CPU of managers per request, greatest relative error of the fit"].value == pytest.approx(0, abs=1e-6)
    assert found["duration of a recovery, fitted: without a state, s"].value == 2
    assert found["duration of a recovery, fitted: per MiB of state, ms"].value == 50
    assert found["recovery: private network bytes / their bound in the formula, greatest"].value == 0.6
    assert found["failed or lost requests in any of this"].value == 0


def test_the_greatest_error_is_reported() -> None:
    samples = samples_of()
    key = "growth/spare-key-value-f1-u100/request-64-update-0/round-{}"
    for number in range(QUICK.growth_rounds):
        samples[key.format(number)]["network_bytes"] *= 2
    found = {one.figure: one for one in figures(PROFILE, samples)}
    assert found["formula of private network bytes per request, greatest relative error"].value == 0.5


def test_an_interrupted_run_has_figures_for_its_samples() -> None:
    samples = samples_of()
    assert not any(one.value is not None for one in figures(PROFILE, {}))
    one = dict(list(samples.items())[:1])
    names = {figure.figure for figure in figures(PROFILE, one)}
    assert "formula of log bytes per request, greatest relative error" in names
    assert not any("fit" in name for name in names)
    assert cpu_constants(growth_points(one)) == []
    lone = {key: sample for key, sample in samples.items() if "-4mib" in key}
    assert [point.state_bytes for point in state_points(lone)] == [4 * MIB]
    assert figures(PROFILE, lone)


def test_the_table_has_measured_and_computed_side_by_side() -> None:
    text = "\n".join(growth_lines(samples_of()))
    for words in ("cost per request: measured", "32 KiB", "recovery by state size", "  64 MiB   5.20 / 5.20 s"):
        assert words in text
    assert list(growth_lines({})) == []


@pytest.mark.parametrize("part", ["", "recovery"])
@pytest.mark.slow
@pytest.mark.long
def test_all_growth_series_are_in_one_plot(tmp_path: Path, part: str) -> None:
    """Also if only recoveries were measured so far."""
    samples = {key: sample for key, sample in samples_of().items() if part in key}
    (file,) = plot_all(PROFILE, samples, tmp_path)
    assert file.name == "growth.png"
    assert file.read_bytes().startswith(b"\x89PNG")


# -- requests and cells ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", QUICK.growth_sizes)
def test_a_request_of_a_size_has_such_a_reply_or_such_an_update(size: int) -> None:
    context = RequestContext(1, 0, bytes(32))
    plain, nothing = requests_of(size, 0)
    assert (len(plain), nothing) == (size, b"")
    outcome = KeyValueAdapter().execute(plain, context)
    assert (len(outcome.reply), outcome.update) == (size, b"")
    request, preparation = requests_of(64, size)
    store = KeyValueAdapter()
    store.execute(preparation, context)
    outcome = store.execute(request, RequestContext(2, 0, bytes(32)))
    assert (len(request), len(outcome.reply)) == (64, 13)
    assert size < len(outcome.update) < size + 100


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory on a disk: in memory, writes would cost nothing."""
    place = ROOT / "var" / "tests" / f"growth-{os.getpid()}"
    place.mkdir(parents=True)
    yield place
    subprocess.run(["rm", "-rf", str(place)], check=True)


@pytest.mark.slow
@pytest.mark.long
def test_a_real_cell_is_near_the_formula(directory: Path) -> None:
    """Requests of 8 KiB, an update of it, and a recovery: bytes are what is computed, within what time adds."""
    key = SystemKey("spare", "key-value", "", 1, 100, state_bytes=1 * MIB)
    with running(
        key, KeyValueService(), Place(directory, directory, has_networks=False, orders_reads=True), lambda _: None
    ) as system:
        assert isinstance(system, CellSystem)
        samples = [measure_growth(system, GrowthWork(key, *sizes, 16, 1.0, 0)) for sizes in ((8192, 0), (64, 8192))]
        fill_state(system, lambda _: None)
        recovered = measure_recovery(system, 0, lambda _: None)
    for sample in samples:
        assert sample.failed_requests == 0 < sample.requests
        requests, shape = sample.requests, Shape(1, sample.payload_bytes)
        batching = Batching(sample.slots / requests, sample.frames / requests, sample.window_s / requests)
        assert sample.network_bytes == pytest.approx(requests * network_bytes(shape, batching), rel=0.25)
        assert sample.log_bytes == pytest.approx(requests * log_bytes(shape, batching), rel=0.25)
        assert 0 < sample.syncs <= 1.1 * requests * syncs_at_most(shape, batching)
        assert sample.cpu_s > 0
    assert recovered.duration_s > 0 < recovered.cpu_s
    assert abs(recovered.network_bytes) < 0.1 * recovered.state_bytes
