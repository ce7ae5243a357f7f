"""Starts what a stage needs, and dispatches each of its points to the module that measures it."""

import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.evaluation.load_run import fill_state, measure, measure_growth, measure_recovery
from benchmarks.evaluation.matrix import (
    CrashWork,
    GrowthWork,
    LatencyWork,
    LoadWork,
    Point,
    RecoveryWork,
    Stage,
    StateWork,
    SystemKey,
    UpdateWork,
)
from benchmarks.evaluation.profile import Load, Profile
from benchmarks.evaluation.services import Service, prepared
from benchmarks.evaluation.systems import CellSystem, Place, System, remove_all_systems, remove_system, running
from benchmarks.evaluation.update_cost import UpdateCost, update_cost
from benchmarks.faults.run import FaultBenchmark, FaultSettings
from benchmarks.faults.throughput import ThroughputSettings
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.native_rubis import native_rubis
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import databases_of
from benchmarks.recovery.run import RecoveryBenchmark, RecoverySettings
from benchmarks.recovery.session import SessionSettings
from rubis_adapter.tiers.service_processes import DatabaseKind

WARM_UP_LOAD = Load(16, 0.0)


class StageBench:
    """The running systems of one stage. Implements `Bench`."""

    def __init__(self, profile: Profile, place: Place, report: Report, updates: UpdateCost | None = None) -> None:
        """Create a bench without systems; `open_bench` starts them. An update stage needs `updates`."""
        self._profile = profile
        self._place = place
        self._report = report
        self.systems: dict[SystemKey, System] = {}
        self._updates = updates
        self._filled: set[SystemKey] = set()

    def measure(self, point: Point) -> Any:
        match point.work:
            case LoadWork() as work:
                for system in self.systems.values():
                    system.wait_until_ready()  # A repair in one system must not slow down the measured one.
                # The seed omits the system's name: all systems get the same requests in a round, and each load and
                # round gets different ones.
                seed = zlib.crc32(point.key.partition("/")[2].encode())
                return msgspec.to_builtins(measure(self.systems[work.system], work, self._profile, seed))
            case GrowthWork() as work:
                return msgspec.to_builtins(measure_growth(self._cell_system(work.system), work))
            case StateWork() as work:
                system = self._cell_system(work.system)
                if work.system.state_bytes and work.system not in self._filled:
                    fill_state(system, self._report)
                    self._filled.add(work.system)
                return msgspec.to_builtins(measure_recovery(system, work.round, self._report))
            case UpdateWork() as work:
                assert self._updates is not None, "open_bench starts two replicas for an update stage"
                return self._updates.round(work.batch, work.batches)
            case LatencyWork() | CrashWork() | RecoveryWork() as work:
                directory = self._place.directory / point.key.replace("/", "-")
                sample = measure_part(work, self._profile, directory, self._place.images, self._report)
                # The sample contains the whole report, so the directory is no longer needed.
                remove_system(directory)
                return sample

    def warm_up(self, key: SystemKey) -> None:
        """Fill the caches of a fresh auction site with one saturating session, which is not recorded.

        Raises:
            LoadFailed: requests failed. Failures count even during the warm-up.
        """
        self._report(f"warming up {key.key}")
        work = LoadWork(key, WARM_UP_LOAD, self._profile.session_s, round=0)
        if failed := measure(self.systems[key], work, self._profile, seed=0).failed_requests:
            raise LoadFailed(f"{failed} requests failed while {key.key} warmed up")

    def _cell_system(self, key: SystemKey) -> CellSystem:
        system = self.systems[key]
        assert isinstance(system, CellSystem), key
        return system


@contextmanager
def open_bench(stage: Stage, profile: Profile, place: Place, report: Report) -> Iterator[StageBench]:
    """Start the systems that the points of a stage need, and remove them when the block ends.

    Args:
        stage: must have at least one point.
        profile: the settings that all points share.
        place: where and how the systems run.

    Raises:
        ControlError, NotInTime, ServiceFailed: a system did not start. A retry may succeed.
        ImageError, NetworkError, MissingProgram: a system cannot start on this machine.
    """
    # A failed attempt may have left a system that it could not remove.
    remove_all_systems(place.directory)
    first, databases = stage.points[0].work, databases_of(place.directory)
    with ExitStack() as stack:
        updates = None
        if isinstance(first, UpdateWork):
            report("starting two replicas")
            rubis = stack.enter_context(native_rubis(DatabaseKind.MARIADB, first.data_set, databases))
            updates = stack.enter_context(update_cost(rubis))
        bench = StageBench(profile, place, report, updates)
        services: dict[tuple[str, str], Service] = {}
        for key in stage.systems:
            kind = (key.service, key.data_set)
            if kind not in services:
                services[kind] = stack.enter_context(prepared(*kind, place.driver, place.images, report, databases))
            # The key-value service is here to isolate agreement and voting, which its echoes would otherwise bypass.
            own_place = replace(place, orders_reads=key.service == "key-value")
            bench.systems[key] = stack.enter_context(running(key, services[kind], own_place, report))
            if key.service == "rubis":
                bench.warm_up(key)
        yield bench


# -- points of the fault and recovery benchmarks ---------------------------------------------------------------

CRASH = ThroughputSettings(saturation_s=2.0, before_s=2, after_s=3)


def measure_part(
    work: LatencyWork | CrashWork | RecoveryWork, profile: Profile, directory: Path, images: Path, report: Report
) -> dict[str, Any]:
    """Measure one point, and return the benchmark's report.

    Raises:
        ControlError, ImageError, NetworkError: a cell cannot be started.
        NotInTime, LoadFailed, RequestFailed: the measurement failed.
    """
    match work:
        case LatencyWork(series):
            settings = FaultSettings(
                directory,
                images,
                profile.driver,
                parts=("latency",),
                services=(profile.fault_service,),
                sizes=(series.updates_max,),
                modes=(series.passive_mode,),
                faults=(series.fault,),
                samples=series.samples,
            )
            return FaultBenchmark(settings, report).run()
        case CrashWork(rounds):
            throughput = replace(CRASH, rounds=rounds)
            settings = FaultSettings(
                directory, images, profile.driver, parts=("throughput",), services=("key-value",), throughput=throughput
            )
            return FaultBenchmark(settings, report).run()
        case RecoveryWork():
            session = SessionSettings(
                profile.recoveries,
                profile.recovery_interval_s,
                profile.recovery_users,
                profile.recovery_saturation_s,
                profile.recovers_at_saturation,
            )
            recovery = RecoverySettings(directory, images, profile.driver, ("load",), session)
            return RecoveryBenchmark(recovery, report).run(is_fresh=True)
